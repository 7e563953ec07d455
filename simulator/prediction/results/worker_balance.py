"""Where the throughput of workers without a barrier misleads.

A worker on its server's node needs no network. If the workers that are three times as fast as the
median one take most steps, a report warns, and the row wins no sweep against a balanced one.
"""

from __future__ import annotations

from statistics import median_low
from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.units import Ratio

_MIN_SPEED_RATIO: Ratio = 3  # over the median worker; a convention, beyond jitter and mixed GPUs
_MIN_EXPOSED_SHARE: Ratio = 0.05


class Imbalance(NamedTuple):
    """The few workers that take most steps, among all workers, and their share of the steps."""

    num_fast: int
    num_workers: int
    step_share: Ratio

    def describe(self) -> str:
        """Return a clause such as `1 of 8 workers takes 96 % of the steps`."""
        verb = "takes" if self.num_fast == 1 else "take"
        workers = f"{self.num_fast} of {self.num_workers} workers"
        return f"{workers} {verb} {100 * self.step_share:.0f} % of the steps"


def find_imbalance(result: Prediction) -> Imbalance | None:
    """Return the workers that are much faster than the median one, if they take most steps."""
    # Sandblaster hands out the portions of one batch, so it does not matter who computes them.
    if result.run is None or result.plan.synchronization.spec.shares_batch:
        return None
    if not result.plan.synchronization.spec.has_independent_workers:
        return None
    rates = [each.steps_per_s for each in result.run.worker_rates]
    threshold = _MIN_SPEED_RATIO * median_low(rates)
    fast = [rate for rate in rates if rate > threshold]
    share = sum(fast) / sum(rates)
    return Imbalance(len(fast), len(rates), share) if share > 1 / 2 else None


def may_depend_on_start(plan: Plan, breakdown: Breakdown) -> bool:
    """Return whether workers that no barrier aligns spend enough time on shared links."""
    sync = plan.synchronization
    if sync.spec.shares_memory or not (sync.spec.never_waits(sync) or sync.has_central_servers):
        return False
    return breakdown.exposed_communication_s > _MIN_EXPOSED_SHARE * breakdown.total
