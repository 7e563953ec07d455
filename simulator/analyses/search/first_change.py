"""The one setting of the best layout that helps the user's own layout most."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

from rehearsal.simulator.analyses.search.evaluation import (
    Evaluator,
    is_estimate,
    is_safe,
    merit,
    step_time,
)
from rehearsal.simulator.analyses.search.layout import KEYS, Layout
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Predictions
from rehearsal.topologies.units import Count, Ratio

_DERIVED = frozenset({"data", "shard", "stages"})  # follow from the other settings
_ENABLING = frozenset({"zero", "micro"})
_LARGE: Ratio = 0.25  # of the best layout's gain
_MAX_WORK: Count = 8_000  # for this hint; see `Evaluator.work`


def first_change(
    request: Request, own: Point, best: Point, predictions: Predictions
) -> Point | None:
    """The user's plan with the setting of the best layout that gains most.

    If no single setting gains a quarter of the total, pairs are tried as well: with the
    ZeRO stage, which frees memory, or with the micro-batch size. None if nothing gains.
    """
    given, target = Layout.of(own), Layout.of(best)
    names = [
        name
        for name in KEYS
        if name not in _DERIVED and getattr(given, name) != getattr(target, name)
    ]
    evaluator = Evaluator(request, predictions)

    def is_gain(point: Point) -> bool:
        return is_safe(point, request) and (
            not is_safe(own, request) or merit(point, request) < merit(own, request)
        )

    def gains(choices: Sequence[tuple[str, ...]]) -> list[tuple[Point, dict[str, Any]]]:
        points = []
        for choice in choices:
            has_modules = "recompute" in choice and target.recompute_modules
            taken = (*choice, "recompute_modules") if has_modules else choice
            layout = _mixed(given, target, taken)
            if layout is None or evaluator.work + evaluator.work_of(layout) > _MAX_WORK:
                continue
            if evaluator.check(layout).memory > request.safe_memory:
                continue
            point = evaluator.predict(layout)
            if is_gain(point):
                settings = {KEYS[name]: getattr(target, name) for name in taken}
                points.append((point, settings))
        return points

    found = gains([(name,) for name in names])
    enough = step_time(own) - _LARGE * (step_time(own) - step_time(best))
    if not any(step_time(point) < enough for point, _ in found):
        found += gains([p for p in combinations(names, 2) if not _ENABLING.isdisjoint(p)])
    if not found:
        return None
    point, settings = min(found, key=lambda each: merit(each[0], request))
    if is_estimate(point):
        point = evaluator.simulate(Layout.of(point))
    return replace(point, settings=settings) if is_gain(point) else None


def _mixed(given: Layout, target: Layout, names: Sequence[str]) -> Layout | None:
    """`given` with some settings of `target`; None if its degrees are invalid."""
    layout = given._replace(**{name: getattr(target, name) for name in names})
    gpus = given.tensor * given.pipeline * given.context * given.data
    gpus = gpus // given.nodes * layout.nodes
    data, rest = divmod(gpus, layout.tensor * layout.pipeline * layout.context)
    if rest:
        return None
    is_full = given.shard in {None, given.data * given.context}
    shard = data * layout.context if is_full else given.shard
    return layout._replace(data=data, shard=shard if layout.zero else None)
