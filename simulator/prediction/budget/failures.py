"""What failures cost a run that saves its state now and then, in closed form.

Failures come at random, at a constant rate, while the job trains or saves. Each takes
back what was done since the last checkpoint, and the job then starts again. With d the
pause for a checkpoint, T the training between two, M the mean time between failures
and R the time to start again, a useful second takes

    (M + R) (exp((T + d) / M) - 1) / T

seconds, and least with T near sqrt(2 d M).

Source: Young, A first order approximation to the optimum checkpoint interval, CACM
17(9), 1974; Daly, A higher order estimate of the optimum checkpoint interval for
restart dumps, FGCS 22(3), 2006, equation 37 (both from memory). Daly lets failures
interrupt a restart too, which makes no difference while R is small beside M; here they
do not, as nodes that fail meanwhile are replaced by the same restart.
"""

from __future__ import annotations

from math import expm1, inf, isinf, sqrt
from typing import NamedTuple

from rehearsal.topologies.units import Count, Ratio, Seconds

_LONGEST = 50.0  # mean times between failures from one checkpoint to the next
_NOTHING: Ratio = 1e-12


class Risk(NamedTuple):
    """What interrupts a run, and for how long.

    Fields:
        nodes: mean time between failures of any node of the job [s].
        job: the same of failures that leave all nodes whole [s].
        pause: for a checkpoint [s].
        restart: from a failure until training goes on [s].
        repair: until a failed node is back [s].
        spares: nodes that replace failed ones [1].
    """

    nodes: Seconds = inf
    job: Seconds = inf
    pause: Seconds = 0.0
    restart: Seconds = 0.0
    repair: Seconds = 0.0
    spares: int = 0

    @property
    def mean_time(self) -> Seconds:
        """Mean time between failures of any kind [s]."""
        rate = 1 / self.nodes + 1 / self.job
        return 1 / rate if rate else inf


def best_interval(pause: Seconds, mean_time: Seconds) -> Seconds:
    """Training between two checkpoints that makes a run shortest.

    Args:
        pause: for a checkpoint [s].
        mean_time: between failures [s].

    >>> round(best_interval(60.0, 11124.0))  # 19.3 min to first order
    1113
    """
    if isinf(mean_time):
        return inf
    if pause >= 2 * mean_time:
        return mean_time
    ratio = pause / (2 * mean_time)
    first = sqrt(2 * pause * mean_time)
    return first * (1 + sqrt(ratio) / 3 + ratio / 9) - pause


def stretch(interval: Seconds, risk: Risk) -> Ratio:
    """Seconds of a run for each second of training that counts; infinite if it stalls.

    Args:
        interval: of training between two checkpoints [s].
        risk: what interrupts the run.
    """
    mean_time, whole = risk.mean_time, interval + risk.pause
    if isinf(mean_time):
        return whole / interval
    working = 1 - waiting(risk)
    if whole > _LONGEST * mean_time or not working:
        return inf
    return (mean_time + risk.restart) * expm1(whole / mean_time) / interval / working


def waiting(risk: Risk) -> Ratio:
    """Share of a run in which the job waits for a node to be repaired.

    With s spares, s + 1 nodes are away then. Repairs go on side by side, and no more
    nodes fail meanwhile, as a full exchange takes no more calls: Erlang's loss formula,
    for any distribution of repair times.

    Source: Erlang, 1917 (from memory).
    """
    if isinf(risk.nodes) or not risk.repair:
        return 0.0
    is_running: Ratio = risk.mean_time / (risk.mean_time + risk.restart)
    load: Count = is_running * risk.repair / risk.nodes
    lost: Ratio = 1.0
    for place in range(1, risk.spares + 2):
        lost = load * lost / (place + load * lost)
        if lost < _NOTHING:
            return 0.0
    return lost
