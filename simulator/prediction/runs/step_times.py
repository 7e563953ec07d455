"""Times of a worker's steps, where nodes are unlike and steps random.

Only what devices and hosts do takes longer; messages take what they take. Nodes of one
worker wait for the slowest of them in every step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import repeat
from math import exp, log1p, sqrt
from random import Random

from rehearsal.simulator.planning.tables.cluster import PauseSection
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, Seconds

_MANY_PAUSES = 100  # in a step, beyond which their Poisson count is drawn as a normal


def own_time(step: Prediction) -> Seconds:
    """Part of a step that is not messages [s].

    A pipeline stage idles for the other stages' kernels at most as long as these run.
    Any further idle time is spent waiting for their messages.
    """
    parts, stages = step.breakdown, step.plan.parallelism.pipeline
    own = parts.total - parts.exposed_communication_s
    if stages == 1:
        return own
    idle = parts.bubble_s + parts.synchronization_s
    return own - max(idle - (stages - 1) * (parts.compute_s + parts.host_s), 0.0)


def step_times(
    step: Prediction,
    slowdowns: Sequence[Ratio],
    jitter: Ratio,
    pauses: PauseSection | None,
    rng: Random,
) -> Iterator[Seconds]:
    """Times of a worker's steps, without end [s].

    Args:
        step: of a worker that nothing disturbs.
        slowdowns: of its nodes [1].
        jitter: standard deviation of a node's time over its mean [1].
        pauses: that come to each node.
        rng: of this worker.
    """
    own, step_time = own_time(step), step.step_time_s
    slowest = max(slowdowns)
    if not jitter and pauses is None:
        return repeat(step_time + (slowest - 1) * own)
    return _random_times(step_time, own, slowdowns, jitter, pauses, rng)


def _random_times(  # noqa: PLR0913, PLR0917 - those of `step_times`
    step_time: Seconds,
    own: Seconds,
    slowdowns: Sequence[Ratio],
    jitter: Ratio,
    pauses: PauseSection | None,
    rng: Random,
) -> Iterator[Seconds]:
    sigma = sqrt(log1p(jitter * jitter))  # of the logarithm; its mean makes that 1
    wait = [rng.expovariate(1 / pauses.every) for _ in slowdowns] if pauses else []
    while True:
        times = [own * slow * exp(rng.gauss(-sigma * sigma / 2, sigma)) for slow in slowdowns]
        if pauses:
            for node, time in enumerate(times):
                if (mean := time / pauses.every) > _MANY_PAUSES:
                    times[node] += round(rng.gauss(mean, sqrt(mean))) * pauses.lasts
                    continue
                while wait[node] < time:
                    wait[node] += rng.expovariate(1 / pauses.every)
                    times[node] += pauses.lasts
                wait[node] -= time
        yield step_time - own + max(times)
