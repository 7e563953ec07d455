"""Step times of a worker with jitter and random pauses.

Only device and host time varies, not communication. The nodes of a worker wait for the slowest one
in every step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import repeat
from math import exp, log1p, sqrt
from random import Random

from rehearsal.simulator.planning.hardware.node_devices import NodeKind
from rehearsal.simulator.planning.sections.cluster import PauseSection
from rehearsal.simulator.prediction.results.gpu_types import sum_node_times
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Ratio, Seconds

_NORMAL_APPROXIMATION_THRESHOLD = 100  # pauses per step; above, Poisson ≈ normal


def non_communication_time(step: Prediction) -> Seconds:
    """Return the part of a step that is not communication.

    A pipeline stage waits for the other stages' kernels at most as long as they run. Any further
    idle time is spent waiting for their messages.
    """
    breakdown = step.breakdown
    num_stages = step.plan.parallelism.pipeline
    busy_time = breakdown.total - breakdown.exposed_communication_s
    if num_stages == 1:
        return busy_time
    idle_time = breakdown.bubble_s + breakdown.synchronization_s
    other_stages_time = (num_stages - 1) * (breakdown.compute_s + breakdown.host_s)
    return busy_time - max(idle_time - other_stages_time, 0.0)


def compute_node_loads(step: Prediction, kinds: Sequence[NodeKind]) -> list[Ratio]:
    """Return the time of each node of a step, relative to the busiest, given their kinds."""
    if len(set(kinds)) == 1:
        return [1.0] * len(kinds)
    num_nodes = Counter(kinds)
    times = {
        kind: max(node_times.compute, node_times.host) / num_nodes[kind]
        for kind, node_times in sum_node_times(step.known_from).items()
    }
    return [times[kind] / max(times.values()) for kind in kinds]


def sample_step_times(
    step: Prediction,
    loads: Sequence[Ratio],
    jitter: Ratio,
    pauses: PauseSection | None,
    rng: Random,
) -> Iterator[Seconds]:
    """Return an endless iterator over a worker's step times.

    Args:
        step: The undisturbed step.
        loads: For each of the worker's nodes, its time relative to the busiest node of the step.
        jitter: Coefficient of variation of a node's time.
        pauses: Random pauses of each node.
    """
    compute_time = non_communication_time(step)
    step_time = step.step_time_s
    if not jitter and pauses is None:
        return repeat(step_time + (max(loads) - 1) * compute_time)
    slowest_times = _iter_slowest_times(compute_time, loads, jitter, pauses, rng)
    return (step_time - compute_time + time for time in slowest_times)


def _iter_slowest_times(
    compute_time: Seconds,
    loads: Sequence[Ratio],
    jitter: Ratio,
    pauses: PauseSection | None,
    rng: Random,
) -> Iterator[Seconds]:
    """Yield the random compute time of the slowest node in each step."""
    sigma = sqrt(log1p(jitter * jitter))  # log-normal noise with a mean of 1
    time_to_pause = [rng.expovariate(1 / pauses.every) for _ in loads] if pauses else []
    while True:
        node_times = [
            compute_time * load * exp(rng.gauss(-sigma * sigma / 2, sigma)) for load in loads
        ]
        if pauses:
            for node, time in enumerate(node_times):
                if (mean_pauses := time / pauses.every) > _NORMAL_APPROXIMATION_THRESHOLD:
                    num_pauses = round(rng.gauss(mean_pauses, sqrt(mean_pauses)))
                    node_times[node] += num_pauses * pauses.lasts
                    continue
                while time_to_pause[node] < time:
                    time_to_pause[node] += rng.expovariate(1 / pauses.every)
                    node_times[node] += pauses.lasts
                time_to_pause[node] -= time
        yield max(node_times)
