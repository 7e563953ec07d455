"""The words for a run's budget, which all reports share."""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.training_run.run_range import (
    RunRange,
    estimate_run_range,
    find_error_direction,
)
from rehearsal.units import Seconds, format_dollars, format_duration

_DIRECTIONS = {
    "slower": "most are slower than predicted",
    "faster": "the run may be much faster than predicted",
    "either": "the error may go either way",
}


def get_run_range(result: Prediction) -> RunRange | None:
    """Return the range and the budget of a prediction's whole run; None without `[run]`."""
    if (cost := result.cost) is None:
        return None
    return estimate_run_range(get_uncertainty(result), cost.time_s, cost.money, cost.reservation_s)


def format_totals(duration: Seconds, cost: float | None) -> str:
    """Format the duration of a run with its cost, if it has one.

    >>> format_totals(1.8e6, 12345.6), format_totals(600.0, None)
    ('20.8 d and $12,346', '10 min')
    """
    text = format_duration(duration)
    return f"{text} and {format_dollars(cost)}" if cost else text


def describe_coverage(uncertainty: Uncertainty) -> str:
    """Say what a budget covers, and which way the prediction errs."""
    verb = "covers" if uncertainty.is_measured else "should cover"
    return f"{verb} about 4 runs in 5; {_DIRECTIONS[find_error_direction(uncertainty)]}"


def describe_budget(result: Prediction) -> str:
    """Give the duration and cost to budget with, and their meaning; empty without `[run]`."""
    if (run := get_run_range(result)) is None:
        return ""
    totals = format_totals(run.duration_budget_s, run.cost_budget_usd)
    return f"{totals} {describe_coverage(get_uncertainty(result))}"
