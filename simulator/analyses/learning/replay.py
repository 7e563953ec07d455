"""A run's history, once more with real gradients."""

from __future__ import annotations

from math import inf, isfinite

import numpy as np

from rehearsal.simulator.analyses.learning.curve import Curve, Point
from rehearsal.simulator.analyses.learning.schemes.algorithm import Algorithm
from rehearsal.simulator.analyses.learning.task import Task
from rehearsal.simulator.prediction.runs.history import History
from rehearsal.topologies.units import Seconds

_POINTS = 200  # of a curve, about
_LOST = 10.0  # times the first loss, beyond which a run has diverged


def replay(
    history: History, algorithm: Algorithm, task: Task, until: Seconds = inf
) -> Curve:
    """Loss of what workers share, whenever that has changed enough.

    Args:
        history: of the run.
        algorithm: that changes parameters as the run's scheme does.
        task: that workers learn.
        until: when nobody wants to know more [s].
    """
    part, problem = task.batches.part, task.problem
    first = problem.loss(algorithm.shared)
    points = [Point(0.0, 0, 0, first)]
    done, total, due = dict.fromkeys(task.workers, 0), 0, 0.0
    every = history.steps / _POINTS
    diverged_at, now = None, 0.0
    with np.errstate(all="ignore"):  # a run that diverges ends in infinities
        for event in history.happenings:
            if event.time > until:
                break
            algorithm.happen(event)
            total += max(event.steps - done[event.worker], 0)
            done[event.worker] = max(event.steps, done[event.worker])
            if total < due or algorithm.updates == points[-1].updates:
                continue
            due, now = total + every, event.time
            loss = problem.loss(algorithm.shared)
            if not isfinite(loss) or loss > _LOST * first:
                diverged_at = now
                break
            points.append(Point(now, algorithm.updates, part * total, loss))
    rates = (algorithm.updates / now, part * total / now) if now else (0.0, 0.0)
    return Curve(points, *rates, diverged_at=diverged_at)
