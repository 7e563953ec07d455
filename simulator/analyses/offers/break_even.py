"""The highest price per GPU-hour at which an offer is the cheapest within the limits.

A price changes no step time, so the best layouts stay as they are and nothing is predicted again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import floor, log10
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.limits import is_within_limits
from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.offers.offer import Offer, list_missed_at_any_price
from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.analyses.scaling.thresholds.record import Threshold
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.simulator.prediction.sweeping.ratio_range import cost_error_range
from rehearsal.simulator.prediction.training_run.run_cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.training_run.run_range import scale_billed_time
from rehearsal.simulator.primitives.threshold_solver import find_root
from rehearsal.units import Ratio

PRICE_KEY = "run.price"

_TOLERANCE: Ratio = 1e-6
_MIN_DECIMALS = 2
_MIN_DIGITS = 3  # so that rounding moves a cost by less than 1 %


class BreakEven(NamedTuple):
    """The price up to which an offer is the cheapest within the limits.

    Fields:
        point: The offer's layout at that price.
        threshold: Its `rival` is the offer that costs as much, unless a limit is reached first.
    """

    offer: Offer
    point: SweepPoint
    threshold: Threshold


class _Ceiling(NamedTuple):
    """A cost that an offer must not exceed, and the range of the real ÷ the predicted price."""

    cost: float
    errors: Range
    rival: Offer | None = None


def list_break_evens(offers: Sequence[Offer], limits: Mapping[str, float]) -> list[BreakEven]:
    """Return the break-even of each offer, except those that win at no price or at any."""
    priced = [offer for offer in offers if COST.get(offer.point) is not None]
    allowed = [offer for offer in priced if is_within_limits(offer.point, limits)]
    allowed.sort(key=lambda offer: COST.get(offer.point))
    found = []
    for offer in offers:
        rival = next((other for other in allowed if other is not offer), None)
        if break_even := _find_break_even(offer, rival, limits):
            found.append(break_even)
    return found


def _find_break_even(
    offer: Offer, rival: Offer | None, limits: Mapping[str, float]
) -> BreakEven | None:
    point = _select_cheapest_layout(offer, limits)
    if point is None or not (ceilings := _list_ceilings(point, rival, limits)):
        return None
    assert point.plan
    changes = _unset_other_prices(point.plan)
    estimate_cost = _price_run(point, changes)
    solved = [(_solve_price(estimate_cost, ceiling.cost), ceiling) for ceiling in ceilings]
    price, ceiling = min(solved, key=lambda pair: pair[0])
    if not price:  # its dedicated servers alone cost more
        return None
    threshold = Threshold(
        kind="crossing" if ceiling.rival else "limit",
        key=PRICE_KEY,
        value=_round_down(price),
        low=_round_down(min(each * other.errors.low for each, other in solved)),
        high=_round_down(min(each * other.errors.high for each, other in solved)),
        at={PLAN_KEY: offer.name},
        setting=_round_down(price),
        is_minimum=False,
        changes=changes,
        rival={PLAN_KEY: ceiling.rival.name} if ceiling.rival else None,
    )
    return BreakEven(offer, point, threshold)


def _select_cheapest_layout(offer: Offer, limits: Mapping[str, float]) -> SweepPoint | None:
    """Return the cheapest of the layouts that a price can bring within the limits."""
    points = (point for point in (offer.point, *offer.others) if DURATION.get(point))
    possible = (point for point in points if not list_missed_at_any_price(point, limits))
    return min(possible, key=_measure_cost, default=None)


def _measure_cost(point: SweepPoint) -> float:
    """Return a run's cost or, if it has none, its billed GPU-hours, which rank layouts alike."""
    run = get_run(point)
    assert run
    return run.cost_usd or run.device_hours


def _list_ceilings(
    point: SweepPoint, rival: Offer | None, limits: Mapping[str, float]
) -> list[_Ceiling]:
    run = get_run(point)
    assert point.measures and run and run.duration_s  # noqa: PT018 - narrows types
    uncertainty = point.measures.whole_uncertainty
    factors = (*uncertainty.interval, uncertainty.budget)
    low, high, budget = (scale_billed_time(x, run.duration_s, run.reservation_s) for x in factors)
    ceilings = []
    if rival:
        errors = cost_error_range(rival.point, point)
        ceilings.append(_Ceiling(COST.get(rival.point), errors, rival))
    if "money" in limits:
        ceilings.append(_Ceiling(limits["money"], Range(low, high).invert()))
    if "cost_budget" in limits:
        errors = Range(low, high).invert().times(budget)
        ceilings.append(_Ceiling(limits["cost_budget"] / budget, errors))
    return ceilings


def _unset_other_prices(plan: Plan) -> dict[str, Any]:
    """Return the overrides with which `run.price` applies to every node."""
    groups = enumerate(plan.cluster.groups or ())
    keys = [f"cluster.groups[{index}].price" for index, group in groups if group.price is not None]
    if plan.run and plan.run.prices:
        keys.append("run.prices")
    return dict.fromkeys(keys)


def _price_run(point: SweepPoint, changes: Mapping[str, Any]) -> Callable[[float], RunCost]:
    """Return a function that gives the totals of a point's run at any price."""
    assert point.plan and point.measures  # noqa: PT018 - narrows types
    plan = point.plan.replace(changes) if changes else point.plan
    resolved = freeze_plan(plan)
    step_time = point.measures.step_time_s

    def estimate_cost(price: float) -> RunCost:
        assert plan.run
        run = plan.run.model_copy(update={"price": price})
        source = plan.model_copy(update={"run": run})
        return estimate_run_cost(replace(resolved, source=source), step_time)

    return estimate_cost


def _solve_price(estimate_cost: Callable[[float], RunCost], ceiling: float) -> float:
    def measure_margin(price: float) -> float:
        return ceiling - (estimate_cost(price).money or 0.0)

    if measure_margin(0.0) <= 0:
        return 0.0
    too_high = 2 * ceiling / estimate_cost(0.0).device_hours
    return find_root(measure_margin, 0.0, too_high, _TOLERANCE * too_high)


def _round_down(price: float) -> float:
    """Round a price to cents or to three digits, so that the offer still wins at it.

    >>> _round_down(5.2089), _round_down(0.45678), _round_down(12.349)
    (5.2, 0.456, 12.34)
    """
    decimals = max(_MIN_DECIMALS, _MIN_DIGITS - 1 - floor(log10(price)))
    scale = 10.0**decimals
    # The solver ends just below an exact tie, such as that of two offers of the same nodes.
    return floor(price * (1 + 4 * _TOLERANCE) * scale) / scale
