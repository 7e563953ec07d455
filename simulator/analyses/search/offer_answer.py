"""What the answer of a search over several plans has besides that of any search over hardware."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from textwrap import fill

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.limits import describe_run_totals, find_closest_run
from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.offers.break_even import list_break_evens
from rehearsal.simulator.analyses.offers.close_call import advise_on_close_call
from rehearsal.simulator.analyses.offers.offer import Offer, is_at_risk
from rehearsal.simulator.analyses.offers.offer_report import (
    BUDGET,
    GPUS,
    PRICE,
    iter_break_even_findings,
    iter_offer_caveats,
    list_break_even_columns,
)
from rehearsal.simulator.analyses.point_columns import (
    BUDGET_MARGIN,
    COST_BUDGET,
    DURATION,
    DURATION_BUDGET,
    PointColumn,
)
from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.scaling.thresholds.conditions import list_limits
from rehearsal.simulator.analyses.search.conclusion import list_figures
from rehearsal.simulator.analyses.search.goals import GOALS, Goal
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareSearchData,
    list_offers,
    list_shown_results,
)
from rehearsal.simulator.analyses.search.layout_columns import (
    PEAK_MEMORY,
    SETTING_COLUMNS,
    STEP_TIME,
)
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, NODES_KEY
from rehearsal.simulator.analyses.search.proposed_layouts import list_changes
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.table import Column
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.parallelism import SIZE_NAMES
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import warn_of_coverage

_LIMITS_HEADING = "limits"
_NARROW_WIDTH = 10  # characters
_STEP_PRIORITY = 5  # below every setting of a layout
_BUDGET_HEADINGS = {column.heading for column in (BUDGET_MARGIN, DURATION_BUDGET, COST_BUDGET)}


def list_searched_plans(search: HardwareSearchData) -> dict[str, Plan]:
    """Return each plan with the first swept values, which may remove what sets their jobs apart."""
    plans = {}
    for name in search.offers:
        row = next((each for each in search.results if each.settings[PLAN_KEY] == name), None)
        if not (row and row.search):
            return search.plans
        plans[name] = row.search.request.plan
    return plans


def list_cluster_columns(swept_keys: Collection[str]) -> list[PointColumn]:
    """Return each offer's GPUs and parallel sizes, which stay however wide the table is."""
    size_keys = {LAYOUT_KEYS[name] for name in SIZE_NAMES}.difference(swept_keys)
    sizes = [replace(each, priority=None) for each in SETTING_COLUMNS if each.key in size_keys]
    return [replace(GPUS, key=NODES_KEY), *sizes]  # the key keeps a column of nodes away


def list_offer_columns(
    search: HardwareSearchData, figures: Sequence[PointColumn], goal: Goal
) -> list[PointColumn]:
    """Give the figures of a table a buyer's order: the run's totals and prices before its step."""
    offers = list_offers(search)
    if search.offers:  # their labels have the GPUs
        figures = [column for column in figures if column.heading != GPUS.heading]
    if not any(DURATION.get(offer.point) for offer in offers):
        return [*figures]
    details = {STEP_TIME.heading, PEAK_MEMORY.heading} - {goal.column.heading}
    kept = [
        replace(column, priority=_STEP_PRIORITY) if column.heading in details else column
        for column in figures
        if column.heading not in _BUDGET_HEADINGS
    ]
    return [*kept, BUDGET, PRICE, *list_break_even_columns(list_break_evens(offers, search.limits))]


def declare_limits_column(
    search: HardwareSearchData, get_status: Callable[[SweepPoint], str]
) -> PointColumn:
    """Declare whether a row meets the limits, given what excludes a row."""

    def judge(point: SweepPoint) -> str:
        if status := get_status(point):
            return status
        return "at risk" if is_at_risk(point, search.limits) else "met"

    return Column(None, _LIMITS_HEADING, judge, role="answer", is_text=True)


def with_narrow_cells(figures: Sequence[PointColumn]) -> list[PointColumn]:
    """Break the cells of the budget and the limits into lines, so that no column has to go."""

    def wrap(cell: str) -> str:
        return fill(cell, _NARROW_WIDTH, break_long_words=False)

    headings = {BUDGET.heading, _LIMITS_HEADING}
    return [replace(each, format=wrap) if each.heading in headings else each for each in figures]


def name_limits(search: HardwareSearchData) -> str:
    """Spell out the limits on offers, since their page goes to people who did not set them."""
    if not search.offers:
        return "the limits"
    limits = list_limits(search.limits, list_quantities([]))
    return join_names([limit.phrase for limit in limits], "and")


def list_offer_data_columns(search: HardwareSearchData) -> list[PointColumn]:
    """Return the prices of the offers, as data."""
    offers = list_offers(search)
    if not any(DURATION.get(offer.point) for offer in offers):
        return []
    return [PRICE, *list_break_even_columns(list_break_evens(offers, search.limits))]


def iter_offer_findings(search: HardwareSearchData) -> Iterator[Finding]:
    """Yield the break-even prices, and what a buyer must know about the winner."""
    if not (offers := list_offers(search)):
        return
    limits = search.limits
    yield from iter_break_even_findings(offers, list_break_evens(offers, limits), limits)
    yield from iter_offer_caveats(offers, limits)
    if coverage := warn_of_coverage(offer.point for offer in offers[:2]):
        yield coverage


def name_excluded_runner_up(search: HardwareSearchData) -> Finding | None:
    """If only one offer qualifies, say so, and give the totals of the one that comes closest."""
    if len(search.offers) < 2:
        return None
    missing = list_offers(search)[1:]
    if not (search.limits and missing):
        return Finding("runner-up", "no other plan qualifies")
    point = find_closest_run([offer.point for offer in missing], search.limits)
    closest = next(offer for offer in missing if offer.point is point)
    totals = describe_run_totals(point, search.limits)
    text = f"no other plan qualifies; the closest, {closest.name}, {totals}"
    figures = list_figures(point, search.limits)
    return Finding("runner-up", text, rows=(closest.position,), figures=figures)


def settle_close_call(search: HardwareSearchData, goal: Goal) -> Finding | None:
    """Return the measurement that best settles the order of the first two offers, if it is open."""
    offers = list_offers(search)[:2]
    results = list_shown_results(search)
    if len(offers) < 2 or goal is GOALS["devices"]:
        return None
    rival = results[offers[1].position]
    if not any(each is rival for each in search.equal):
        return None
    winner, runner_up = (_with_layout(search, offer) for offer in offers)
    return advise_on_close_call(winner, runner_up, is_about_cost=goal is GOALS["money"])


def _with_layout(search: HardwareSearchData, offer: Offer) -> Offer:
    """Add the layout that the search found to the options that load an offer's plan."""
    assert offer.point.plan
    layout = list_changes(search.plans[offer.name], offer.point.plan)
    overrides = {**offer.origin.overrides, **layout}
    return offer._replace(origin=offer.origin._replace(overrides=overrides))
