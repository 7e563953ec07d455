"""Compare two rows of a sweep, with a claim that is as strong as the range of their ratio."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import exp, log

from rehearsal.simulator.analyses.order_confidence import PROBABLE
from rehearsal.simulator.analyses.scaling.quantities import AMOUNTS, TIE_TOLERANCE, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import (
    RANGED_RATIOS,
    estimate_lead_errors,
    measure_lead,
)
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.intervals.formula import Range, estimate_chance_above
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    format_ratio,
    format_uncertainty,
)
from rehearsal.units import Ratio

MAX_TIE = -log(1 - TIE_TOLERANCE)
"""The largest lead, as a logarithm, that counts as none."""

_COMPARATIVES = {"cost": "cheaper", "cost budget": "cheaper", "energy": "more economical"}
_SHARES = frozenset({"efficiency", "MFU", "exposed communication", "goodput"})


def compare_rows(  # noqa: PLR0913 - two of them only adjust the words
    grid: SweepGrid,
    quantity: Quantity,
    pair: tuple[Position, Position],
    axes: Sequence[SweepAxis],
    *,
    place: str = "",
    has_range: bool = True,
) -> Finding:
    """Return the lead of one row over another, or the other's figure if a ratio says little.

    Args:
        axes: Those by which the two are named.
        place: What they share, such as `on 64 GPUs`.
        has_range: False for a speed whose range is not worth its predictions.
    """
    name, rival_name = (grid.name_on(position, axes) for position in pair)
    point, rival = (grid.points[position] for position in pair)
    value = quantity.get(point) or 0.0
    rival_value = quantity.get(rival) or 0.0
    lead = measure_lead(quantity, value, rival_value)
    figures: Mapping[str, float]
    if quantity.name in _SHARES | AMOUNTS or not min(value, rival_value):
        text = f"{rival_name}: {quantity.name_amount(rival_value)}"
        figures = {quantity.key: rival_value}
    elif abs(lead) <= MAX_TIE:
        text = f"{name} ties with {rival_name}: {format_ratio(exp(lead))} times"
        figures = {"ratio": exp(lead)}
    elif not has_range:  # it then claims no order
        text = f"{name} is {format_ratio(exp(lead))} times as fast as {rival_name}"
        figures = {"ratio": exp(lead)}
    else:
        ratio = exp(lead)
        has_errors = quantity.name in RANGED_RATIOS
        errors = estimate_lead_errors(quantity, point, rival) if has_errors else None
        ends, figures = state_ratio(ratio, errors and errors.times(ratio))
        claim = f"{_choose_verb(ratio, errors)} {_COMPARATIVES.get(quantity.name, 'faster')}"
        text = f"{name} {claim} than {rival_name}: {format_ratio(ratio)} times{ends}"
    text = ", ".join(filter(None, [place, text]))
    return Finding("runner-up", text, rows=grid.find_rows(pair), figures=figures)


def state_ratio(ratio: Ratio, ends: Range | None) -> tuple[str, dict[str, float]]:
    """Return the words that follow a ratio to give its range, and the figures that are stated."""
    words = format_uncertainty(*map(format_ratio, ends)) if ends else ""
    if not (ends and words):
        return "", {"ratio": ratio}
    return words, {"ratio": ratio, "ratio_low": ends.low, "ratio_high": ends.high}


def _choose_verb(ratio: Ratio, errors: Range | None) -> str:
    if errors is None or round(ratio * errors.low, 2) > 1:  # as it is printed
        return "is"
    return "is probably" if estimate_chance_above(errors, 1 / ratio) >= PROBABLE else "may be"
