"""The best layout on each hardware configuration, and the ranking of the configurations."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.offers.break_even import list_break_evens
from rehearsal.simulator.analyses.offers.offer import Offer
from rehearsal.simulator.analyses.scaling.thresholds.record import Threshold, list_thresholds
from rehearsal.simulator.analyses.search.layout_evaluation import objective_sort_key
from rehearsal.simulator.analyses.search.model_sizes import get_model_size
from rehearsal.simulator.analyses.search.search_data import Curves, Obstacle, is_pareto_optimal
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import is_size_key
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, get_run
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    cost_error_range,
    error_range,
    is_too_close,
)

NO_PRICE = "no price"


@dataclass(frozen=True, slots=True, kw_only=True)
class HardwareResult:
    """The layout search result for one hardware configuration.

    Fields:
        settings: The swept values, by dotted plan key; of several plans, also the name as `plan`.
        search: None if `settings` make the plan invalid, and `error` says why; or if the row is
            `excluded` as `too large`, because a much smaller model already fails.
        point: The best layout or, if all exceed the limits, the closest. None if none fits.
        excluded: Why `point` cannot win, such as `over days` or `no price`. Empty if it can.
        kept: The overrides that keep a default from jumping along the swept values.
    """

    settings: Mapping[str, Any]
    search: Search | None
    error: str = ""
    point: SweepPoint | None = None
    excluded: str = ""
    kept: Mapping[str, Any] = field(default_factory=dict)

    @property
    def obstacle(self) -> Obstacle | None:
        """Why the search has no layout, and the first remedy."""
        return self.search.obstacle if self.search else None

    @property
    def remedied(self) -> SweepPoint | None:
        """The layout that fits with a flag that leaves the training unchanged, if it needs one."""
        return self.obstacle.point if self.obstacle and self.obstacle.flags else None

    @property
    def best(self) -> PointMetrics | None:
        """The prediction for the best layout; None if none qualifies."""
        return self.point.measures if self.point and not self.excluded else None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class HardwareSearchData:
    """The content of a `HardwareSearch`, which documents the fields and adds the output formats."""

    results: tuple[HardwareResult, ...]
    limits: Mapping[str, float]
    shows_energy: bool = False
    unset_keys: tuple[Finding, ...] = ()
    refined: tuple[HardwareResult, ...] = ()
    curves: Curves | None = None
    offers: Mapping[str, SearchInput] = field(default_factory=dict)

    @property
    def plans(self) -> dict[str, Plan]:
        """If several plans were searched, each by its name, without the layout that was found."""
        return {name: offer.plan for name, offer in self.offers.items()}

    @property
    def thresholds(self) -> tuple[Threshold, ...]:
        """Where each curve meets the limits, stops fitting, becomes the best or stops paying.

        With several plans, they also have each one's break-even `run.price`.
        """
        prices = (each.threshold for each in list_break_evens(list_offers(self), self.limits))
        return (*list_thresholds(self.curves.scans if self.curves else ()), *prices)

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the search."""
        return any(result.search and result.search.is_interrupted for result in self.results)

    @property
    def is_complete(self) -> bool:
        """Whether the layout search of every hardware configuration ran to completion."""
        return all(result.search.is_complete for result in self.results if result.search)

    @property
    def ranked(self) -> tuple[HardwareResult, ...]:
        """The configurations within the limits, the best first; of several models, the largest."""
        allowed = (result for result in (*self.results, *self.refined) if result.best)
        return tuple(sorted(allowed, key=rank_result))

    @property
    def equal(self) -> tuple[HardwareResult, ...]:
        """The other ranked configurations whose 90 % range relative to the best includes 1."""
        ranked = self.ranked
        return tuple(result for result in ranked[1:] if _are_equal(ranked[0], result))

    @property
    def front(self) -> tuple[HardwareResult, ...]:
        """The configurations that are Pareto-optimal in duration and cost, shortest first."""
        totals = [
            ((run.duration_s or 0.0, run.cost_usd), result)
            for result in self.results
            if result.point and (run := get_run(result.point)) and run.cost_usd is not None
        ]
        return tuple(
            result
            for costs, result in sorted(totals, key=lambda pair: pair[0])
            if is_pareto_optimal(costs, (other for other, _ in totals))
        )


def rank_result(result: HardwareResult) -> tuple[float, ...]:
    """Return the key that puts the largest swept model first, and then ranks by the objective."""
    return -get_model_size(result.settings), *cluster_sort_key(result)


def cluster_sort_key(result: HardwareResult) -> tuple[float, ...]:
    """Return the key that ranks configurations by the objective; smaller is better."""
    assert result.search and result.point and result.point.measures  # noqa: PT018 - narrows types
    request = result.search.request
    metrics = result.point.measures
    # Per token or sample, because a swept batch size or sequence length changes a step's work.
    time = 1 / metrics.throughput
    match request.objective:
        case "time":
            return time, metrics.devices
        case "throughput":
            return metrics.devices * time, metrics.devices
        case "devices":
            return metrics.devices, time
        case _:
            return objective_sort_key(result.point, request)


def list_shown_results(search: HardwareSearchData) -> list[HardwareResult]:
    """Return the configurations in the order of the table: ranked, excluded, without a layout."""
    unranked = [result for result in search.results if not result.best]
    if search.offers:  # unlike swept values, they have no order of their own
        priced = [result for result in unranked if result.point and result.excluded != NO_PRICE]
        others = [result for result in unranked if not any(result is each for each in priced)]
        unranked = [*sorted(priced, key=cluster_sort_key), *others]
    return [*search.ranked, *sorted(unranked, key=lambda result: result.point is None)]


def list_offers(search: HardwareSearchData) -> list[Offer]:
    """Return the best row of each of several plans, in the order of the table.

    There are none if a swept key other than the size makes the rows differ from the plans.
    """
    keys = {key for result in search.results for key in result.settings} - {PLAN_KEY}
    if not search.offers or search.is_interrupted or not all(map(is_size_key, keys)):
        return []
    offers: dict[str, Offer] = {}
    for position, result in enumerate(list_shown_results(search)):
        if not (result.search and result.point):
            continue
        name = result.settings[PLAN_KEY]
        offer = offers.get(name) or Offer(name, position, result.point, search.offers[name].origin)
        if result.search.request.objective == "money" or result.excluded == NO_PRICE:
            offer = offer._replace(others=(*offer.others, *result.search.fastest))
        offers[name] = offer
    return [*offers.values()]


def get_point(result: HardwareResult) -> SweepPoint:
    """Return a configuration's layout, or a point without a prediction if it has none."""
    return result.point or SweepPoint(settings={}, devices=None, plan=None, status="infeasible")


def _are_equal(best: HardwareResult, other: HardwareResult) -> bool:
    assert best.search and best.point and other.point  # noqa: PT018 - narrows types
    if get_model_size(best.settings) != get_model_size(other.settings):
        return False
    lowest = cluster_sort_key(best)[0]
    value = cluster_sort_key(other)[0]
    if best.search.request.objective == "devices":
        return lowest == value
    is_cost = best.search.request.objective == "money"
    errors = (cost_error_range if is_cost else error_range)(best.point, other.point)
    return is_too_close(errors, lowest, value)
