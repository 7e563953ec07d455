"""Which constraint stands in the way where a search finds nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from rehearsal.simulator.analyses.search.pricing import BUDGET, most_promising
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import KEYS
from rehearsal.simulator.prediction.sweeping.points import counted
from rehearsal.simulator.prediction.sweeping.predicting import Predictions
from rehearsal.topologies.units import format_quantity

_DOUBLINGS = 5
_SHARE = 0.1  # of a search's budget, for each constraint


def relaxations(request: Request, predictions: Predictions) -> Iterator[str]:
    """Single changes of the request under which there is a plan, in words."""
    if request.margin:
        yield from _found(predictions, replace(request, margin=0.0), "a margin of 0")
    for name in sorted(request.kept):
        kept = request.kept - {name}
        yield from _found(predictions, replace(request, kept=kept), f"any {KEYS[name]}")
    most = max(request.nodes)
    for doubling in range(1, _DOUBLINGS + 1):
        nodes = most * 2**doubling
        said = (
            f"{nodes} nodes, {counted(nodes * request.plan.cluster.devices_per_node)}"
        )
        if found := list(_found(predictions, replace(request, nodes=(nodes,)), said)):
            yield from found
            return


def _found(predictions: Predictions, request: Request, change: str) -> Iterator[str]:
    """A sentence, if there is a plan under a relaxed request."""
    for nodes in request.nodes:
        budget = _SHARE * BUDGET
        for _, point in most_promising(
            request, nodes, Counter(), predictions, budget=budget
        ):
            assert point.measures
            time = format_quantity(point.measures.step_time_s, "s")
            yield f"with {change}, a step can take {time}"
            return
