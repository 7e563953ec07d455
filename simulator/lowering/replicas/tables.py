"""Embedding tables of which a step reads a few rows, as in recommendation models.

Replicas divide them, each whole on one device. That looks up for the samples of all
replicas; an all-to-all brings the vectors to their samples, and another the gradients
back, so that tables are neither copied nor summed. By size, tables are dealt out in
turns; the device that gets the first is the fullest, and has as many as any.

Gradients are sparse: a row for each look-up. The update reads them, and reads and
writes the rows of the table that were looked up, with their states.

Limits: no table is divided itself. The larger a batch is beside a table, the more of
its look-ups meet the same row; here they do only where there are more than rows.

Source: Naumov et al., arXiv:1906.00091, section 4 (from memory);
    NVIDIA/DeepLearningExamples @729963d, PyTorch/Recommendation/DLRM,
    `get_device_mapping` and `BottomToTop`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache

from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import EmbeddingBag, VectorExchange
from rehearsal.models.work import Work, memory_work
from rehearsal.simulator.lowering.formats import optimizer_bytes
from rehearsal.simulator.lowering.replicas.states import States
from rehearsal.simulator.lowering.stages import Stage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes

_ELEMENT, _INDEX = 4, 8


def divide_tables(model: Model, replicas: int) -> Model:
    """A model with the tables of the fullest of its replicas.

    Args:
        model: of which replicas divide the tables, if it has any.
        replicas: n, that do [1].
    """
    has_tables = any(_tables(layer) for layer in set(model.layers))
    if replicas == 1 or not has_tables:
        return model
    layers = tuple(_divided(layer, replicas) for layer in model.layers)
    return replace(model, layers=layers)


def _divided(layer: Layer, replicas: int) -> Layer:
    by_size = sorted(_tables(layer), key=lambda table: -table.parameters)
    if not by_size:
        return layer
    held = [replace(table, replicas=replicas) for table in by_size[::replicas]]
    others = [each for each in layer.operators if not isinstance(each, EmbeddingBag)]
    elements = replicas * sum(table.width for table in held)
    exchange = VectorExchange("vectors", elements)
    return replace(layer, operators=(*held, exchange, *others))


@lru_cache(maxsize=1024)
def _tables(layer: Layer) -> tuple[EmbeddingBag, ...]:
    return tuple(each for each in layer.operators if isinstance(each, EmbeddingBag))


def table_states(plan: Plan, stages: Iterable[Stage]) -> States:
    """What a device keeps of its tables, in fp32: rows of gradients, and states [B]."""
    tables = list(_held(stages))
    if not tables:
        return States(0, 0, 0)
    numbers = sum(table.parameters for table in tables)
    gradients = sum(_looked_up(plan, table) * (_ELEMENT * table.width + _INDEX) for table in tables)
    states = sum(table.entries * _state_bytes(plan, table) for table in tables)
    return States(_ELEMENT * numbers, gradients, states)


def table_updates(plan: Plan, stages: Iterable[Stage]) -> Iterator[Work]:
    """Updates of the rows that a step has looked up, a kernel for each table.

    Bytes = look-ups · row + 2 min(look-ups, entries) · (row + its states)
    """
    for table in _held(stages):
        looked_up, row = _looked_up(plan, table), _ELEMENT * table.width
        written = min(looked_up, table.entries) * (row + _state_bytes(plan, table))
        yield memory_work(f"{table.name} update", looked_up * row + 2.0 * written)


def _held(stages: Iterable[Stage]) -> Iterator[EmbeddingBag]:
    """Tables on a device, whose stages have been divided."""
    for stage in stages:
        if any(map(_tables, set(stage.layers))):
            for layer, count in stage.runs():
                yield from _tables(layer) * count


def _looked_up(plan: Plan, table: EmbeddingBag) -> int:
    """Look-ups of a step: of all samples, as no other device has the table [1]."""
    return plan.batch.global_ * table.rows


def _state_bytes(plan: Plan, table: EmbeddingBag) -> Bytes:
    """What the optimizer keeps of a row; Adagrad, one number for all of it [B]."""
    training = plan.training
    if training.optimizer == "adagrad":
        return _ELEMENT
    return table.width * optimizer_bytes(training.optimizer, "fp32", training.history)
