"""If no layout fits: single changes to the request with which one does."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from rehearsal.simulator.analyses.search.evaluation import Evaluator, step_time
from rehearsal.simulator.analyses.search.layout import KEYS
from rehearsal.simulator.analyses.search.optimizer import MAX_WORK, Limit, Optimizer, Outcome
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.wording import gpus
from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES
from rehearsal.simulator.prediction.sweeping.predicting import Predictions
from rehearsal.topologies.units import Seconds, format_quantity

_DOUBLINGS = 5
_WORK = MAX_WORK / 50  # for each change


def relaxations(request: Request, predictions: Predictions, deadline: Seconds) -> Iterator[str]:
    """One sentence for each change that helps."""

    def found(relaxed: Request, change: str) -> list[str]:
        for nodes in relaxed.nodes if time.monotonic() < deadline else ():
            evaluator = Evaluator(relaxed, predictions)
            optimizer = Optimizer(relaxed, nodes, evaluator, Outcome())
            if point := optimizer.first(Limit(deadline, _WORK)):
                step = format_quantity(step_time(point), "s")
                return [f"with {change}, a layout fits ({step} per step)"]
        return []

    without_margin = replace(request, margin=0.0)
    if without_margin.safe_memory > request.safe_memory:
        yield from found(without_margin, "--margin 0")
    if request.library:
        yield from found(replace(request, library=None), "--any-library")
    for name in sorted(request.kept):
        yield from found(replace(request, kept=request.kept - {name}), f"any {KEYS[name]}")
    for doubling in range(1, _DOUBLINGS + 1):
        nodes = max(request.nodes) * 2**doubling
        count = nodes * request.plan.cluster.devices_per_node
        if count > MAX_DEVICES:
            return
        if lines := found(replace(request, nodes=(nodes,)), f"{nodes} nodes ({gpus(count)})"):
            yield from lines
            return
