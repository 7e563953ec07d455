"""A run with failures drawn at random, one after the other: a check of closed forms."""

from __future__ import annotations

from heapq import heappop, heappush
from math import ceil, inf, isinf
from random import Random

from rehearsal.simulator.prediction.budget.failures import FailureModel
from rehearsal.topologies.units import Seconds

_MAX_SAMPLED_FAILURES = 5_000  # the rest of a run is extrapolated


def simulate_failures(
    training_time: Seconds, interval: Seconds, failure_model: FailureModel, seed: int
) -> Seconds:
    """Return the duration of a run with random failures, to check the closed form.

    Args:
        training_time: Duration of the run without interruptions.
        interval: Training time between two checkpoints.
    """
    rng = Random(seed)  # noqa: S311 - a sample, no secret
    remaining, now = training_time, 0.0
    repair_end_times: list[Seconds] = []  # a heap
    for _ in range(_MAX_SAMPLED_FAILURES):
        time_to_node_failure, time_to_job_failure = (
            _sample_time_to_failure(rng, failure_model.node_mtbf),
            _sample_time_to_failure(rng, failure_model.job_mtbf),
        )
        time_to_failure = min(time_to_node_failure, time_to_job_failure)
        time_to_finish = remaining + failure_model.checkpoint_pause * ceil(remaining / interval)
        if time_to_failure >= time_to_finish:
            return now + time_to_finish
        remaining -= time_to_failure // (interval + failure_model.checkpoint_pause) * interval
        now += time_to_failure
        if time_to_node_failure < time_to_job_failure and failure_model.repair_time:
            heappush(repair_end_times, now + failure_model.repair_time)
            while repair_end_times and repair_end_times[0] <= now:
                heappop(repair_end_times)
            if len(repair_end_times) > failure_model.num_spares:
                now = heappop(repair_end_times)
        now += failure_model.restart_time
    return now * training_time / (training_time - remaining) if remaining < training_time else inf


def _sample_time_to_failure(rng: Random, mtbf: Seconds) -> Seconds:
    return inf if isinf(mtbf) else rng.expovariate(1 / mtbf)
