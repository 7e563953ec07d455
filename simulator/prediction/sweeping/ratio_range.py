"""The 90 % range of the ratio of two predicted speeds, and how sure their order is.

Most of a prediction's error is common to both plans and cancels, so their own intervals say little
about the ratio. Its range comes from the differences between their shifts.
"""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.intervals.formula import (
    Range,
    Shift,
    clip,
    combine,
    estimate_chance_above,
    subtract,
)
from rehearsal.simulator.prediction.intervals.ratio_bounds import bound_error
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, get_run
from rehearsal.simulator.prediction.training_run.run_range import scale_billed_time
from rehearsal.units import Ratio

RANGE_HEADING = "likely range"
"""It is meant to hold nine ratios in ten, and holds fewer between networks and between kernels."""

NETWORK_COVERAGE = Finding(
    "note", "between networks, only 75 % of published ratios were within their likely range"
)

_NOISE = "noise"
_LINE_RATE = "line-rate"  # the unknown of which each network has its own instance
_Z_SCORE = 1.645  # of each end of a 90 % range
_ROUNDING_ERROR: Ratio = 5e-4  # below the precision of the output


def format_ratio(ratio: Ratio) -> str:
    """Format a ratio with three digits, or as a whole number from 100.

    >>> format_ratio(2), format_ratio(99.99), format_ratio(1234.5)
    ('2.00', '100', '1,234')
    """
    return f"{ratio:#.3g}".rstrip(".") if ratio < 100 else f"{ratio:,.0f}"


def format_uncertainty(low: str, high: str) -> str:
    """Return what follows a figure in a conclusion, given the ends of its 90 % range.

    The level is not named, because the figure or its limit may be 90 % of something else.
    """
    return "" if low == high else f" (likely range: {low} to {high})"


def error_range(baseline: SweepPoint, point: SweepPoint) -> Range:
    """Return the range of measured ÷ predicted speed of `point` relative to `baseline`."""
    ends = combine(_subtract_points(point, baseline)).invert()
    if not (baseline.plan and point.plan):
        return ends
    return clip(ends, *bound_error(baseline.plan, point.plan, _predict_speedup(baseline, point)))


def cost_error_range(baseline: SweepPoint, point: SweepPoint) -> Range:
    """Return the range of real ÷ predicted for the cost of `baseline` ÷ that of `point`.

    A run that ends within its reservation has a fixed cost, so its error cancels no other.
    """
    ends = error_range(baseline, point)
    if not any(run and run.reservation_s for run in map(get_run, (baseline, point))):
        return ends
    low = 1 / _bound_cost_ratio(point, baseline, 1 / ends.low)
    return Range(low, _bound_cost_ratio(baseline, point, ends.high))


def _bound_cost_ratio(point: SweepPoint, other: SweepPoint, max_ratio: Ratio) -> Ratio:
    """Return the highest factor on the ratio of two costs, given that on the ratio of the times.

    Each cost is flat and then proportional, so the maximum is at an end of the first's interval.
    """
    fastest = _get_metrics(other).whole_uncertainty.interval.low
    return max(
        _scale_cost(point, factor) / _scale_cost(other, max(fastest, factor / max_ratio))
        for factor in _get_metrics(point).whole_uncertainty.interval
    )


def _scale_cost(point: SweepPoint, factor: Ratio) -> Ratio:
    run = get_run(point)
    if not (run and run.duration_s):
        return factor
    return scale_billed_time(factor, run.duration_s, run.reservation_s)


def speedup_range(baseline: SweepPoint, point: SweepPoint) -> Range:
    """Return the range of the samples per second of `point` ÷ those of `baseline`."""
    return error_range(baseline, point).times(_predict_speedup(baseline, point))


def estimate_chance_of_lead(point: SweepPoint, rival: SweepPoint) -> Ratio:
    """Return the probability that `point` really has a higher throughput than `rival`."""
    lead = _get_metrics(point).throughput / _get_metrics(rival).throughput
    return estimate_chance_above(error_range(rival, point), 1 / lead)


def is_too_close(errors: Range, lowest: float, value: float) -> bool:
    """Return whether a rival may equal or beat the best, within the range of their ratio.

    Args:
        errors: The `error_range` or the `cost_error_range` of the best and the rival.
        lowest, value: The time or the cost of the best and of the rival.
    """
    return value <= lowest * errors.high * (1 + _ROUNDING_ERROR)


def explain_low_end(baseline: SweepPoint, point: SweepPoint) -> Finding | None:
    """Name the unknown that makes up at least half of the low end of a speedup's range."""
    shifts = _subtract_points(point, baseline)
    largest = max(shifts, key=lambda shift: shift.ends[1], default=None)
    if largest is None or largest.name == _NOISE:
        return None
    others = combine(shift for shift in shifts if shift is not largest)
    is_clipped = error_range(baseline, point).low > 1 / combine(shifts).high
    if is_clipped or combine([largest]).high <= others.high:
        return None
    unknown = load_table().unknowns[largest.name].title
    return Finding("note", f"the low end of the range allows for {unknown}", is_relevant=False)


def warn_of_coverage(points: Iterable[SweepPoint]) -> Finding | None:
    """Say what the ranges of ratios hold, if the points have several networks."""
    uncertainties = (point.measures.uncertainty for point in points if point.measures)
    shifts = (shift for each in uncertainties if each for shift in each.shifts)
    networks = {shift.instance for shift in shifts if shift.name == _LINE_RATE}
    return NETWORK_COVERAGE if len(networks) > 1 else None


def _get_metrics(point: SweepPoint) -> PointMetrics:
    assert point.measures is not None
    return point.measures


def _predict_speedup(baseline: SweepPoint, point: SweepPoint) -> Ratio:
    return _get_metrics(point).samples_per_s / _get_metrics(baseline).samples_per_s


def _subtract_points(point: SweepPoint, baseline: SweepPoint) -> tuple[Shift, ...]:
    return subtract([*_iter_shifts(point)], [*_iter_shifts(baseline)])


def _iter_shifts(point: SweepPoint) -> Iterable[Shift]:
    """Yield the shifts of a point's unknowns, and the noise of its simulation."""
    metrics = _get_metrics(point)
    yield from metrics.whole_uncertainty.shifts
    if metrics.standard_error_s:
        error = _Z_SCORE * metrics.standard_error_s / metrics.step_time_s
        yield Shift(_NOISE, -error, error, str(metrics.step_time_s))  # equal steps share it
