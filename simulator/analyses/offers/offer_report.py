"""The columns and the findings that a table of offers has in a search and in a sweep."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.limits import LIMIT_KINDS, is_within_limits
from rehearsal.simulator.analyses.offers.break_even import PRICE_KEY, BreakEven
from rehearsal.simulator.analyses.offers.offer import (
    Offer,
    is_at_risk,
    list_limits_at_risk,
    list_missed_at_any_price,
)
from rehearsal.simulator.analyses.point_columns import (
    COST,
    DURATION,
    PointColumn,
    format_budget,
)
from rehearsal.simulator.analyses.scaling.thresholds.record import Threshold
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.key_words import name_gpu_type
from rehearsal.simulator.output.table import Column
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.simulator.prediction.sweeping.ratio_range import format_uncertainty
from rehearsal.simulator.prediction.training_run.price_and_power import (
    mean_list_price,
)
from rehearsal.units import convert_to_unit, format_dollars

_MAX_NAMED_OFFERS = 3  # the table has the prices of all
_MISSES = {
    "days": "the deadline",
    "days_budget": "the deadline with its budget",
    "energy": "the energy limit",
}


def _format_price(price: float) -> str:
    """Format a price with all its digits, since a cent can be over 1 % of it.

    >>> _format_price(5.2), _format_price(0.456)
    ('$5.20', '$0.456')
    """
    return format_dollars(price) if round(price, 2) == round(price, 6) else f"${price:.3g}"


def _name_gpus(point: SweepPoint) -> str | None:
    if point.plan is None:
        return None
    cluster = point.plan.cluster
    types = dict.fromkeys(group.device for group in cluster.groups or [cluster])
    return f"{cluster.num_devices:,} {' + '.join(map(name_gpu_type, types))}"


def _get_price(point: SweepPoint) -> float | None:
    run = get_run(point)
    return run.price if run else None


GPUS: PointColumn = Column(None, "GPUs", _name_gpus, role="answer", is_text=True)
PRICE: PointColumn = Column(
    "price_usd", "price", _get_price, _format_price, is_optional=True, role="answer"
)
BUDGET: PointColumn = Column(
    None,
    "budget",
    lambda point: format_budget(point).replace(" and ", ", ") or None,
    is_optional=True,
    role="answer",
)


def list_break_even_columns(break_evens: Sequence[BreakEven]) -> list[PointColumn]:
    """Declare the break-even price of a row, and as data also its range."""
    by_point = {id(each.offer.point): each.threshold for each in break_evens}

    def declare(key: str, field: str, heading: str | None = None) -> PointColumn:
        def get_price(point: SweepPoint) -> float | None:
            return getattr(by_point.get(id(point)), field, None)

        return Column(key, heading, get_price, _format_price, is_optional=True, role="answer")

    return [
        declare("break_even_price_usd", "value", "break-even"),
        declare("break_even_low_usd", "low"),
        declare("break_even_high_usd", "high"),
    ]


def iter_break_even_findings(
    offers: Sequence[Offer], break_evens: Sequence[BreakEven], limits: Mapping[str, float]
) -> Iterator[Finding]:
    """Say for each offer, in the order of the table, at which prices it is the cheapest."""
    by_name = {each.offer.name: each for each in break_evens}
    for rank, offer in enumerate(offers):
        if offer.name in by_name:
            finding = _state_break_even(by_name[offer.name], limits)
        elif missed := _name_missed_limits(offer, limits):
            text = f"{offer.name} misses {missed} at any price"
            finding = Finding("break-even", text, key=PRICE_KEY, rows=(offer.position,))
        else:
            continue
        yield replace(finding, is_relevant=rank < _MAX_NAMED_OFFERS)


def _name_missed_limits(offer: Offer, limits: Mapping[str, float]) -> str:
    missed = list_missed_at_any_price(offer.point, limits) if DURATION.get(offer.point) else []
    names = dict.fromkeys(_MISSES.get(name, "the speed") for name in missed)
    return join_names(names, "and") if names else ""


def _state_break_even(break_even: BreakEven, limits: Mapping[str, float]) -> Finding:
    offer, point, threshold = break_even
    price = _get_price(offer.point)
    wins = price is not None and price <= threshold.value and is_within_limits(offer.point, limits)
    if threshold.rival:
        claim = "stays the cheapest up to" if wins else "would be the cheapest at"
    else:
        claim = "stays within the cost limit up to" if wins else "would meet the cost limit at"
    text = f"{offer.name} {claim} {_format_price(threshold.value)} per GPU-hour"
    if point.devices != offer.point.devices:
        text += f" on {point.devices:,} GPUs"
    figures = _list_figures(threshold)
    text += format_uncertainty(*(_format_price(figures[end]) for end in ("low", "high")))
    overrides = {**threshold.changes, PRICE_KEY: threshold.setting}
    # Its other prices would take precedence over `run.price` alone.
    details = (f"with `{format_set_options(overrides)}`",) if threshold.changes else ()
    return Finding(
        "break-even",
        text,
        key=PRICE_KEY,
        rows=(offer.position,),
        figures=figures,
        overrides=overrides,
        details=details,
        plan=point.plan,
    )


def _list_figures(threshold: Threshold) -> dict[str, float]:
    return {"value": threshold.value, "low": threshold.low or 0.0, "high": threshold.high or 0.0}


def iter_offer_caveats(offers: Sequence[Offer], limits: Mapping[str, float]) -> Iterator[Finding]:
    """Warn of a winner that meets the limits only as predicted, and of prices not quoted."""
    winner = offers[0]
    if is_at_risk(winner.point, limits):
        risks = list_limits_at_risk(winner.point, limits)
        text = (
            f"{winner.name} meets the limits as predicted, but its budget does not, and most runs"
            " are slower than predicted; to choose by the budget, add"
        )
        options = (f"--within {_format_limit(name, value)}" for name, value in risks.items())
        yield Finding("warning", text, command=" ".join(options))
    elif any(is_at_risk(offer.point, limits) for offer in offers):
        yield Finding(
            "legend", "a row is `at risk` if it meets the limits, but its budget does not"
        )
    for offer in offers:
        if offer.point.plan and COST.get(offer.point) and mean_list_price(offer.point.plan):
            text = "a list price from the catalogue, since the plan has no `run.price`"
            yield Finding("assumed", text, key=PRICE_KEY, rows=(offer.position,))


def _format_limit(name: str, value: float) -> str:
    if LIMIT_KINDS[name].unit == "s":
        value = convert_to_unit(value, "d")
    return f"{name}={value:.10g}"
