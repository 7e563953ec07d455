"""A run with failures drawn at random, one after the other: a check of closed forms."""

from __future__ import annotations

from heapq import heappop, heappush
from math import ceil, inf, isinf
from random import Random

from rehearsal.simulator.prediction.budget.failures import Risk
from rehearsal.topologies.units import Seconds

_MOST = 5_000  # failures; beyond, the rest of a run goes on at their pace


def sampled_time(training: Seconds, interval: Seconds, risk: Risk, seed: int) -> Seconds:
    """Time of a run from its first step to its last checkpoint [s].

    Args:
        training: all that has to be done once [s].
        interval: of training between two checkpoints [s].
        risk: what interrupts the run.
        seed: of the failures.
    """
    random = Random(seed)  # noqa: S311 - a sample, no secret
    left, now = training, 0.0
    away: list[Seconds] = []  # when nodes come back that have failed
    for _ in range(_MOST):
        to_node, to_job = _drawn(random, risk.nodes), _drawn(random, risk.job)
        until = min(to_node, to_job)
        needed = left + risk.pause * ceil(left / interval)
        if until >= needed:
            return now + needed
        left -= until // (interval + risk.pause) * interval
        now += until
        if to_node < to_job and risk.repair:
            heappush(away, now + risk.repair)
            while away and away[0] <= now:
                heappop(away)
            if len(away) > risk.spares:
                now = heappop(away)
        now += risk.restart
    return now * training / (training - left) if left < training else inf


def _drawn(random: Random, mean_time: Seconds) -> Seconds:
    """Time to the next of failures that have no memory [s]."""
    return inf if isinf(mean_time) else random.expovariate(1 / mean_time)
