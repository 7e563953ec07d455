"""The time that failures add to a checkpointed run, in closed form and by sampling.

Failures occur at a constant rate while the job trains or saves. Each loses the work since the last
checkpoint and forces a restart. With checkpoint pause d, checkpoint interval T, mean time between
failures M and restart time R, one useful second takes (M + R) (exp((T + d) / M) - 1) / T seconds.
The minimum is near T = sqrt(2 d M).

Source: Young, A first order approximation to the optimum checkpoint interval, CACM 17(9), 1974;
Daly, A higher order estimate of the optimum checkpoint interval for restart dumps, FGCS 22(3),
2006, equation 37 (both from memory). Daly also lets failures interrupt a restart, which is
negligible for R much smaller than M. Here they do not, because the same restart replaces nodes
that fail in the meantime.
"""

from __future__ import annotations

from heapq import heappop, heappush
from math import ceil, expm1, inf, isinf, sqrt
from random import Random
from typing import NamedTuple

from rehearsal.units import Count, Ratio, Seconds

_MAX_SAMPLED_FAILURES = 5_000  # the rest of a run is extrapolated

_MAX_MTBFS_PER_INTERVAL = 50.0  # beyond this, the run counts as stalled
_NEGLIGIBLE_PROBABILITY: Ratio = 1e-12


class FailureModel(NamedTuple):
    """How often a run is interrupted, and for how long.

    Fields:
        node_mtbf: Mean time between node failures, over all nodes of the job.
        job_mtbf: Mean time between failures that need a restart but no repair.
        restart_time: Time from a failure until training resumes.
        repair_time: Time until a failed node is back.
    """

    node_mtbf: Seconds = inf
    job_mtbf: Seconds = inf
    checkpoint_pause: Seconds = 0.0
    restart_time: Seconds = 0.0
    repair_time: Seconds = 0.0
    num_spares: int = 0

    @property
    def mtbf(self) -> Seconds:
        """The mean time between failures of any kind."""
        rate = 1 / self.node_mtbf + 1 / self.job_mtbf
        return 1 / rate if rate else inf


def optimal_checkpoint_interval(checkpoint_pause: Seconds, mtbf: Seconds) -> Seconds:
    """Return the training time between checkpoints that minimizes the run time.

    >>> round(optimal_checkpoint_interval(60.0, 11124.0))  # 19.3 min to first order
    1116
    """
    if isinf(mtbf):
        return inf
    if checkpoint_pause >= 2 * mtbf:
        return mtbf
    pause_ratio = checkpoint_pause / (2 * mtbf)
    young_interval = sqrt(2 * checkpoint_pause * mtbf)
    return young_interval * (1 + sqrt(pause_ratio) / 3 + pause_ratio / 9) - checkpoint_pause


def wall_time_factor(interval: Seconds, failure_model: FailureModel) -> Ratio:
    """Return the wall time per second of useful training, or inf if the run stalls.

    `interval` is the training time between two checkpoints.
    """
    mtbf = failure_model.mtbf
    period = interval + failure_model.checkpoint_pause
    if isinf(mtbf):
        return period / interval
    availability = 1 - repair_wait_fraction(failure_model)
    if period > _MAX_MTBFS_PER_INTERVAL * mtbf or not availability:
        return inf
    return (mtbf + failure_model.restart_time) * expm1(period / mtbf) / interval / availability


def repair_wait_fraction(failure_model: FailureModel) -> Ratio:
    """Return the fraction of a run spent waiting for a node to be repaired.

    With s spares, the job waits while s + 1 nodes are in repair. Repairs run in parallel and no
    nodes fail during the wait, so Erlang's loss formula applies for any distribution of repair
    times.

    Source: Erlang, 1917 (from memory).
    """
    if isinf(failure_model.node_mtbf) or not failure_model.repair_time:
        return 0.0
    running_fraction: Ratio = failure_model.mtbf / (failure_model.mtbf + failure_model.restart_time)
    offered_load: Count = running_fraction * failure_model.repair_time / failure_model.node_mtbf
    # Erlang B by recursion, because the closed form's factorials overflow.
    blocking_probability: Ratio = 1.0
    for num_in_repair in range(1, failure_model.num_spares + 2):
        blocked_load = offered_load * blocking_probability
        blocking_probability = blocked_load / (num_in_repair + blocked_load)
        if blocking_probability < _NEGLIGIBLE_PROBABILITY:
            return 0.0
    return blocking_probability


def simulate_failures(
    training_time: Seconds, interval: Seconds, failure_model: FailureModel, seed: int
) -> Seconds:
    """Return the duration of a run with random failures, to check the closed form.

    Args:
        training_time: Duration of the run without interruptions.
        interval: Training time between two checkpoints.
    """
    rng = Random(seed)  # noqa: S311 - not cryptographic
    remaining_training_time = training_time
    now = 0.0
    repair_end_times: list[Seconds] = []  # a heap
    for _ in range(_MAX_SAMPLED_FAILURES):
        time_to_node_failure = _sample_time_to_failure(rng, failure_model.node_mtbf)
        time_to_job_failure = _sample_time_to_failure(rng, failure_model.job_mtbf)
        time_to_failure = min(time_to_node_failure, time_to_job_failure)
        time_to_finish = remaining_training_time + failure_model.checkpoint_pause * ceil(
            remaining_training_time / interval
        )
        if time_to_failure >= time_to_finish:
            return now + time_to_finish
        # Only whole checkpoint intervals survive a failure.
        remaining_training_time -= (
            time_to_failure // (interval + failure_model.checkpoint_pause) * interval
        )
        now += time_to_failure
        if time_to_node_failure < time_to_job_failure and failure_model.repair_time:
            heappush(repair_end_times, now + failure_model.repair_time)
            while repair_end_times and repair_end_times[0] <= now:
                heappop(repair_end_times)
            if len(repair_end_times) > failure_model.num_spares:
                now = heappop(repair_end_times)
        now += failure_model.restart_time
    return (
        now * training_time / (training_time - remaining_training_time)
        if remaining_training_time < training_time
        else inf
    )


def _sample_time_to_failure(rng: Random, mtbf: Seconds) -> Seconds:
    return inf if isinf(mtbf) else rng.expovariate(1 / mtbf)
