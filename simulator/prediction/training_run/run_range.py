"""The range of a run's duration and cost, and the figures to budget with."""

from __future__ import annotations

from typing import Literal, NamedTuple

from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.units import Ratio, Seconds

ErrorDirection = Literal["slower", "faster", "either"]

_MIN_LEAN: Ratio = 1.05  # by which one end of an interval must be further away than the other


class RunRange(NamedTuple):
    """What the uncertainty of the step time means for a whole run. Costs need a price.

    Fields:
        duration_low_s, duration_high_s, cost_low_usd, cost_high_usd: The totals at the bounds of
            the step time's 90 % prediction interval.
        duration_budget_s, cost_budget_usd: The totals that about four runs in five stay under.
        error_direction: The side of the prediction to which the interval leans.
    """

    duration_low_s: Seconds
    duration_high_s: Seconds
    duration_budget_s: Seconds
    cost_low_usd: float | None
    cost_high_usd: float | None
    cost_budget_usd: float | None
    error_direction: ErrorDirection

    @property
    def cost_interval(self) -> tuple[float, float]:
        """The lowest and the highest cost; 0 without a price."""
        return self.cost_low_usd or 0.0, self.cost_high_usd or 0.0


def scale_billed_time(factor: Ratio, duration: Seconds, reservation: Seconds) -> Ratio:
    """Return the factor on the cost of a run whose duration changes by a factor.

    >>> scale_billed_time(1.5, 10.0, 0.0), scale_billed_time(1.5, 10.0, 30.0)
    (1.5, 1.0)
    """
    if not reservation:
        return factor
    return max(factor * duration, reservation) / max(duration, reservation)


def estimate_run_range(
    uncertainty: Uncertainty, duration: Seconds, cost: float | None, reservation: Seconds
) -> RunRange:
    """Scale the predicted duration and cost of a run as its step time may scale."""
    low, high = uncertainty.interval
    budget = uncertainty.budget

    def scale_cost(factor: Ratio) -> float | None:
        return cost and scale_billed_time(factor, duration, reservation) * cost

    return RunRange(
        duration_low_s=low * duration,
        duration_high_s=high * duration,
        duration_budget_s=budget * duration,
        cost_low_usd=scale_cost(low),
        cost_high_usd=scale_cost(high),
        cost_budget_usd=scale_cost(budget),
        error_direction=find_error_direction(uncertainty),
    )


def find_error_direction(uncertainty: Uncertainty) -> ErrorDirection:
    """Return the side of the prediction to which its interval leans, on a log scale."""
    low, high = uncertainty.interval
    if low * high > _MIN_LEAN:
        return "slower"
    return "faster" if low * high < 1 / _MIN_LEAN else "either"
