"""The break-even prices and the close call of several plans whose layouts are fixed."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.analyses.limits import SHARE_OF_BEST, is_within_limits
from rehearsal.simulator.analyses.offers.break_even import BreakEven, list_break_evens
from rehearsal.simulator.analyses.offers.close_call import advise_on_close_call
from rehearsal.simulator.analyses.offers.offer import Offer
from rehearsal.simulator.analyses.offers.offer_report import iter_break_even_findings
from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.analyses.scaling.answers.plans import differ_in_hourly_cost
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.ratio_range import cost_error_range, is_too_close

_RELATIVE_LIMITS = frozenset({SHARE_OF_BEST, "efficiency"})  # no single row can be held to them


def _list_offers(scalings: Sequence[ScalingData]) -> list[Offer]:
    """Return the plans that run, the cheapest within the limits first; none in any other sweep."""
    limits = scalings[0].limits
    if any(each.keys or each.is_interrupted for each in scalings) or _RELATIVE_LIMITS & {*limits}:
        return []
    offers = [
        Offer(each.name, row, point, each._origin)  # noqa: SLF001 - hidden from users
        for row, each in enumerate(scalings)
        for point in each.points
        if point.is_feasible and DURATION.get(point)
    ]
    # Layouts or schemes on the same nodes are no offers.
    if not differ_in_hourly_cost([offer.point for offer in offers]):
        return []
    offers.sort(key=lambda offer: COST.get(offer.point))
    return sorted(offers, key=lambda offer: not is_within_limits(offer.point, limits))


def list_sweep_break_evens(scalings: Sequence[ScalingData]) -> list[BreakEven]:
    """Return the price up to which each plan is the cheapest."""
    return list_break_evens(_list_offers(scalings), scalings[0].limits)


def list_price_findings(scalings: Sequence[ScalingData]) -> list[Finding]:
    """State those prices."""
    offers = _list_offers(scalings)
    limits = scalings[0].limits
    return [*iter_break_even_findings(offers, list_break_evens(offers, limits), limits)]


def settle_cheapest_plans(scalings: Sequence[ScalingData]) -> Finding | None:
    """Return the measurement that best settles which plan is the cheapest, if that is open."""
    offers = _list_offers(scalings)[:2]
    if len(offers) < 2 or not is_within_limits(offers[1].point, scalings[0].limits):
        return None
    winner, rival = offers
    errors = cost_error_range(winner.point, rival.point)
    if not is_too_close(errors, COST.get(winner.point), COST.get(rival.point)):
        return None
    return advise_on_close_call(winner, rival, is_about_cost=True)
