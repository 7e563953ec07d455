"""If no layout fits: single changes to the request with which one does."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from rehearsal.simulator.analyses.search.evaluation import LayoutEvaluator, step_time
from rehearsal.simulator.analyses.search.formatting import format_gpu_count
from rehearsal.simulator.analyses.search.layout import LAYOUT_KEYS
from rehearsal.simulator.analyses.search.optimizer import (
    MAX_WORK,
    LayoutOptimizer,
    SearchLimit,
    SearchState,
)
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES
from rehearsal.simulator.prediction.sweeping.evaluation import PointEvaluator
from rehearsal.topologies.units import Seconds, format_quantity

_MAX_NODE_DOUBLINGS = 5
_RELAXATION_WORK = MAX_WORK / 50  # for each change


def iter_relaxations(
    request: SearchRequest, predictions: PointEvaluator, deadline: Seconds
) -> Iterator[str]:
    """Yield a sentence for each change to the request that makes a layout fit."""

    def try_relaxation(relaxed: SearchRequest, change: str) -> list[str]:
        for nodes in relaxed.nodes if time.monotonic() < deadline else ():
            evaluator = LayoutEvaluator(relaxed, predictions)
            optimizer = LayoutOptimizer(relaxed, nodes, evaluator, SearchState())
            if point := optimizer.find_any(SearchLimit(deadline, _RELAXATION_WORK)):
                time_text = format_quantity(step_time(point), "s")
                return [f"with {change}, a layout fits ({time_text} per step)"]
        return []

    without_margin = replace(request, margin=0.0)
    if without_margin.safe_memory_limit > request.safe_memory_limit:
        yield from try_relaxation(without_margin, "--margin 0")
    if request.library:
        yield from try_relaxation(replace(request, library=None), "--any-library")
    for name in sorted(request.pinned):
        yield from try_relaxation(
            replace(request, pinned=request.pinned - {name}), f"any {LAYOUT_KEYS[name]}"
        )
    for doubling in range(1, _MAX_NODE_DOUBLINGS + 1):
        nodes = max(request.nodes) * 2**doubling
        num_gpus = nodes * request.plan.cluster.devices_per_node
        if num_gpus > MAX_DEVICES:
            return
        if lines := try_relaxation(
            replace(request, nodes=(nodes,)), f"{nodes} nodes ({format_gpu_count(num_gpus)})"
        ):
            yield from lines
            return
