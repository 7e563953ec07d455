"""Every way to divide a model, its samples and experts over some devices."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from rehearsal.models.model import Model
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import split_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import has_flash, num_experts
from rehearsal.simulator.prediction.batch.all_splits import all_splits, divisors

MAX_CHUNKS = 8
COLUMNS = ("tensor", "pipeline", "context", "data", "expert", "micro", "chunks")
_Column = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class Ways:
    """Arrays with one entry a way; fields as of a `Split`."""

    tensor: _Column
    pipeline: _Column
    context: _Column
    data: _Column
    expert: _Column
    micro: _Column
    chunks: _Column

    def __len__(self) -> int:
        """Number of ways."""
        return len(self.tensor)


def all_ways(request: Request, nodes: int) -> Ways:
    """Ways over the devices of `nodes` nodes, with what is to be kept."""
    plan = request.plan
    model, devices = plan.build_model(), nodes * plan.cluster.devices_per_node
    parts = [
        _with_experts(plan, model, context, devices)
        for context in _contexts(model, devices)
    ]
    table = np.concatenate(parts, axis=1)
    kept = np.ones(table.shape[1], bool)
    own = split_of(plan)
    if not model.can_split_tensors:
        kept &= table[COLUMNS.index("tensor")] == 1
    for name in request.kept & set(COLUMNS):
        kept &= table[COLUMNS.index(name)] == getattr(own, name)
    if "schedule" in request.kept:
        is_interleaved = own.schedule == "interleaved"
        kept &= (table[COLUMNS.index("chunks")] > 1) == is_interleaved
    return Ways(*table[:, kept])


def _contexts(model: Model, devices: int) -> list[int]:
    """Degrees that divide the tokens of a sample, from either end."""
    if not has_flash(model):
        return [1]
    tokens = model.tokens_per_sample
    return [c for c in divisors(devices) if c == 1 or tokens % (2 * c) == 0]


def _with_experts(plan: Plan, model: Model, context: int, devices: int) -> _Column:
    """Rows of `COLUMNS` for one context degree and every expert degree."""
    if devices % context:
        return np.empty((len(COLUMNS), 0), np.int64)
    splits = all_splits(plan, max_chunks=MAX_CHUNKS, devices=devices // context)
    tensor, pipeline, data, micro, chunks = (
        np.asarray(column, np.int64)
        for column in (
            *(splits.tensor, splits.pipeline, splits.data),
            *(splits.micro, splits.chunks),
        )
    )
    is_whole = plan.parallelism.expert_tensor == 1
    holders = data * context * (tensor if is_whole else 1)
    parts = []
    for expert in divisors(num_experts(model) or 1):
        same = np.full_like(data, 1)
        rows = [tensor, pipeline, same * context, data, same * expert, micro, chunks]
        parts.append(np.stack(rows)[:, holders % expert == 0])
    return np.concatenate(parts, axis=1)


def way_at(ways: Ways, index: int) -> dict[str, int]:
    """One of the ways, as fields of a `Split`."""
    return {name: int(getattr(ways, name)[index]) for name in COLUMNS}
