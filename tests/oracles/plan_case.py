"""A generated plan with its prediction, and the tolerances within which laws compare times."""

import math
from functools import cached_property

from rehearsal import simulate
from tests.oracles.simulator_access import collective_json, is_benchmark, is_collective, load

RTOL = 1e-9
# Exception: asynchronous workers have no common step. Their rate is a mean over a few thousand
# steps, with exchanges in flight at both ends.
SAMPLING_RTOL = 2e-3
SHARED_NICS_RTOL = 0.05


class PlanCase:
    """A generated plan and its prediction."""

    def __init__(self, plan):
        self.plan = plan
        self.exceptions = {}  # exceptions that applied: name -> time ratio

    @cached_property
    def loaded(self):
        return load(self.plan)

    @cached_property
    def result(self):
        return simulate(self.loaded)

    @cached_property
    def json(self):
        if is_benchmark(self.plan):
            return collective_json(self.plan)
        return self.result.to_json()

    @property
    def time(self):
        if is_collective(self.plan):
            return self.json["collective_time_s"]
        return self.json["batch_time_s"] if is_benchmark(self.plan) else self.result.step_time_s

    @property
    def settings(self):
        """The loaded plan, with library defaults and automatic choices filled in."""
        return self.result.plan

    @property
    def is_communication_bound(self):
        """Whether exposed communication is over half of the step."""
        part = "exchange_s" if is_benchmark(self.plan) else "exposed_communication_s"
        return self.json["breakdown"][part] > self.time / 2

    def with_overrides(self, overrides):
        """Return a `PlanCase` with changed plan keys; using an invalid one raises `PlanError`."""
        plan = self.plan | overrides
        return PlanCase({key: value for key, value in plan.items() if value is not None})


def waits_for_nics(result):
    """Return whether concurrent messages delay each other on the switch."""
    job, timeline = result.rounds.longer
    slowdown = job.profile.overlap_slowdown
    return job.routed is None and any(
        span.communication - job.timings[span.op.sequence].comm_time
        > slowdown * span.compute + RTOL * timeline.step_time
        for span in timeline.spans
    )


def is_below(value, bound, tolerance=RTOL):
    return not value >= bound * (1 - tolerance)  # true of NaN


def differ(first, second, tolerance=RTOL):
    return not math.isclose(first, second, rel_tol=tolerance)
