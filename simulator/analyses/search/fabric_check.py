"""Check whether the winner of a search needs a tuned fabric, and find a layout that does not.

Layouts are ranked on a tuned fabric. Only the winner and a few rivals are predicted again on a
shared one, so the layout that is named there is good, but not always the best.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutEvaluator,
    fits_with_error_margin,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.parallel_layout import (
    Layout,
    first_of_each_family,
    get_resolved_point_plan,
)
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.intervals.shared_fabric import (
    shared_fabric_variant,
    with_network,
)
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Ratio

_MIN_SLOWDOWN: Ratio = 1.05  # of a layout that needs a tuned fabric
_MIN_GAIN: Ratio = 1.01  # of a rival that is worth naming
_MAX_RIVALS = 2  # of each kind: chosen by estimate, and by rank
_MAX_RESHARDED = 3  # layouts whose other ZeRO settings are estimated


class FabricCheck(NamedTuple):
    """The winner of a search and the layout to use on a shared fabric, each on both fabrics.

    The two layouts are the same unless the winner needs a tuned fabric and a rival is better there.
    """

    best: SweepPoint
    best_if_shared: SweepPoint
    robust: SweepPoint
    robust_if_shared: SweepPoint

    @property
    def needs_tuned_fabric(self) -> bool:
        """Whether the winner is clearly slower on a shared fabric."""
        return step_time(self.best_if_shared) >= _MIN_SLOWDOWN * step_time(self.best)

    @property
    def has_alternative(self) -> bool:
        """Whether another layout is better on a shared fabric."""
        return self.robust.settings != self.best.settings


@gc_disabled()
def check_fabric(
    request: SearchRequest, predictions: PointEvaluator, points: Sequence[SweepPoint]
) -> FabricCheck | None:
    """Predict the winner on a shared fabric and, if it suffers there, its likeliest rivals.

    Returns None if the winner has no such variant.

    Args:
        points: The predicted layouts that may be chosen, the best first.
    """
    best = points[0]
    plan = get_resolved_point_plan(points[0])
    variant = shared_fabric_variant(plan.cluster, plan.built_cluster, plan.profile)
    if variant is None:
        return None
    tuned = LayoutEvaluator(request, predictions)
    shared = LayoutEvaluator(request, predictions, variant.changes)
    best_if_shared = shared.predict(Layout.from_point(best))
    if best_if_shared.measures is None:
        return None
    check = FabricCheck(best, best_if_shared, best, best_if_shared)
    if not check.needs_tuned_fabric:
        return check
    first, second = objective_sort_key(best_if_shared, request)
    is_exact = request.objective == "devices"  # then the time only breaks ties
    to_beat = (first, second / _MIN_GAIN) if is_exact else (first / _MIN_GAIN, second)
    # A layout is no faster on a shared fabric than on a tuned one.
    hopeful = [point for point in points if objective_sort_key(point, request) < to_beat]

    def is_better(point: SweepPoint) -> bool:
        is_allowed = fits_with_error_margin(point, request) and is_launchable(point, request)
        return is_allowed and objective_sort_key(point, request) < to_beat

    for layout in _list_rivals(request, [best, *hopeful], variant):
        point = shared.predict(layout, may_win=is_better)
        if is_better(point):
            to_beat = objective_sort_key(point, request)
            check = FabricCheck(best, best_if_shared, tuned.predict(layout), point)
    return check


def _list_rivals(
    request: SearchRequest, points: Sequence[SweepPoint], variant: Variant
) -> list[Layout]:
    """Return the layouts that are most likely to beat the first of `points` on a shared fabric.

    Estimates choose among those on the winner's nodes, with other ZeRO settings too. They cover
    neither other node counts nor generators, so the best-ranked of those layouts are added.
    """
    best, *others = dict.fromkeys(map(Layout.from_point, points))
    if request.plan.rollout:  # there are no estimates, so the ranking decides
        return first_of_each_family([best, *others])[1 : 1 + _MAX_RIVALS] or others[:_MAX_RIVALS]

    plan = with_network(get_resolved_point_plan(points[0]), variant)
    space = SearchSpace(replace(request, resolved=plan), best.nodes)
    layouts = [layout for layout in (best, *others) if layout.nodes == best.nodes]
    resharded = [
        layout._replace(zero=zero, shard=shard)
        for layout in first_of_each_family(layouts)[:_MAX_RESHARDED]
        for zero, shard in space.shardings(layout)
    ]
    estimator = build_estimator(space)
    times = {}
    for layout in dict.fromkeys([*layouts, *resharded]):
        if layout == best or not (estimate := estimator(layout)):
            continue
        # The ranked layouts are known to fit, but a resharded one has only its estimate.
        if layout in layouts or estimate.memory <= request.safe_memory_limit:
            times[layout] = estimate.time
    on_other_nodes = [layout for layout in others if layout.nodes != best.nodes]
    return [*sorted(times, key=times.__getitem__)[:_MAX_RIVALS], *on_other_nodes[:_MAX_RIVALS]]
