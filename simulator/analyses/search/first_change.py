"""Find the setting of the best layout that improves the user's layout most."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

from rehearsal.simulator.analyses.search.evaluation import (
    LayoutEvaluator,
    fits_safely,
    is_estimate,
    objective_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.prediction.sweeping.evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import Count, Ratio

_DERIVED_FIELDS = frozenset({"data", "shard", "stages"})  # follow from the other settings
_ENABLING_FIELDS = frozenset({"zero", "micro"})
_MIN_GAIN_FRACTION: Ratio = 0.25  # of the best layout's gain
_MAX_WORK: Count = 8_000  # budget for this hint; see `LayoutEvaluator.work_done`


def find_first_change(
    request: SearchRequest, user_point: SweepPoint, best: SweepPoint, predictions: PointEvaluator
) -> SweepPoint | None:
    """Return the user's plan with the most valuable setting of the best layout.

    If no single setting yields a quarter of the total gain, each is also paired with the ZeRO
    stage, which frees memory, and with the micro-batch size. Returns None if nothing helps.
    """
    user_layout, target = Layout.from_point(user_point), Layout.from_point(best)
    names = [
        name
        for name in LAYOUT_KEYS
        if name not in _DERIVED_FIELDS and getattr(user_layout, name) != getattr(target, name)
    ]
    evaluator = LayoutEvaluator(request, predictions)

    def is_improvement(point: SweepPoint) -> bool:
        return fits_safely(point, request) and (
            not fits_safely(user_point, request)
            or objective_key(point, request) < objective_key(user_point, request)
        )

    def find_improvements(
        choices: Sequence[tuple[str, ...]],
    ) -> list[tuple[SweepPoint, dict[str, Any]]]:
        points = []
        for choice in choices:
            has_modules = "recompute" in choice and target.recompute_modules
            field_names = (*choice, "recompute_modules") if has_modules else choice
            layout = _copy_settings(user_layout, target, field_names)
            if layout is None or evaluator.work_done + evaluator.estimate_work(layout) > _MAX_WORK:
                continue
            if evaluator.check(layout).memory > request.safe_memory_limit:
                continue
            point = evaluator.predict(layout)
            if is_improvement(point):
                settings = {LAYOUT_KEYS[name]: getattr(target, name) for name in field_names}
                points.append((point, settings))
        return points

    improvements = find_improvements([(name,) for name in names])
    target_time = step_time(user_point) - _MIN_GAIN_FRACTION * (
        step_time(user_point) - step_time(best)
    )
    if not any(step_time(point) < target_time for point, _ in improvements):
        improvements += find_improvements(
            [pair for pair in combinations(names, 2) if not _ENABLING_FIELDS.isdisjoint(pair)]
        )
    if not improvements:
        return None
    point, settings = min(
        improvements, key=lambda improvement: objective_key(improvement[0], request)
    )
    if is_estimate(point):
        point = evaluator.simulate(Layout.from_point(point))
    return replace(point, settings=settings) if is_improvement(point) else None


def _copy_settings(user_layout: Layout, target: Layout, names: Sequence[str]) -> Layout | None:
    """Copy the named fields from `target`; None if the parallel sizes are invalid."""
    layout = user_layout._replace(**{name: getattr(target, name) for name in names})
    gpus = user_layout.tensor * user_layout.pipeline * user_layout.context * user_layout.data
    gpus = gpus // user_layout.nodes * layout.nodes
    dp_size, remainder = divmod(gpus, layout.tensor * layout.pipeline * layout.context)
    if remainder:
        return None
    is_fully_sharded = user_layout.shard in {None, user_layout.data * user_layout.context}
    shard_size = dp_size * layout.context if is_fully_sharded else user_layout.shard
    return layout._replace(data=dp_size, shard=shard_size if layout.zero else None)
