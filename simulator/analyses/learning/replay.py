"""Replays a run's history with real gradients."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from math import inf, isfinite

import numpy as np

from rehearsal.simulator.analyses.learning.curve import Curve, Point
from rehearsal.simulator.analyses.learning.schemes.algorithm import Algorithm
from rehearsal.simulator.analyses.learning.task import Task
from rehearsal.simulator.prediction.runs.history import History, What
from rehearsal.simulator.process.progress import Progress

_POINTS = 200  # of a curve, about
_LOST = 10.0  # times the first loss, beyond which a run has diverged


def replay(history: History, algorithm: Algorithm, task: Task) -> Curve:
    """Loss curve of the shared parameters over a whole run."""
    return race(history, [(algorithm, task)], -inf)[0]


def race(
    history: History, variants: Sequence[tuple[Algorithm, Task]], target: float
) -> list[Curve]:
    """Loss curves of several variants of one scheme, such as learning rates.

    They advance together. Whichever reaches the target goes on to the end of the run.
    If its loss is still below the target there, it has won, and the others stop.
    """
    upcoming = _upcoming(history, variants[0][0].passive)
    replays = [_Replay(history, upcoming, *each) for each in variants]
    racing = replays
    with (
        np.errstate(all="ignore"),  # a run that diverges ends in infinities
        Progress("learning, steps", history.steps) as progress,
    ):
        while racing:
            arrived = [each for each in racing if each.points[-1].loss <= target]
            for each in arrived:
                while each.advance():
                    progress.show(each.steps)
            if any(each.curve.holds(target) for each in arrived):
                break
            progress.show(racing[0].steps)
            racing = [each for each in racing if each.advance()]
    return [each.curve for each in replays]


class _Replay:
    """One variant's replay, point by point of its curve.

    Fields:
        points: so far.
        steps: of all workers so far [1].
    """

    def __init__(
        self, history: History, upcoming: list[int], algorithm: Algorithm, task: Task
    ) -> None:
        self.points = [Point(0.0, 0, 0, task.problem.loss(algorithm.shared))]
        self.steps = 0
        self._algorithm, self._task = algorithm, task
        self._rest = self._run(history, upcoming)
        self._now = 0.0
        self._diverged_at: float | None = None

    def advance(self) -> bool:
        """Add a point, and return whether there was one left."""
        point = next(self._rest, None)
        if point is not None:
            self.points.append(point)
        return point is not None

    @property
    def curve(self) -> Curve:
        """The curve so far."""
        samples, now = self._task.batches.part * self.steps, self._now
        rates = (self._algorithm.updates / now, samples / now) if now else (0.0, 0.0)
        return Curve(self.points, *rates, diverged_at=self._diverged_at)

    def _run(self, history: History, upcoming: list[int]) -> Iterator[Point]:
        algorithm, task = self._algorithm, self._task
        happen, prepare = algorithm.happen, algorithm.prepare
        due, total = 0.0, 0
        events = zip(history.happenings, history.totals, upcoming, strict=True)
        for event, total, ahead in events:
            happen(event)
            if ahead:
                prepare(event.worker, ahead)
            if total < due or algorithm.updates == self.points[-1].updates:
                continue
            due = total + history.steps / _POINTS
            self._now, self.steps = event.time, total
            loss = task.problem.loss(algorithm.shared)
            if not isfinite(loss) or loss > _LOST * self.points[0].loss:
                self._diverged_at = event.time
                return
            samples = task.batches.part * total
            yield Point(event.time, algorithm.updates, samples, loss)
        self.steps = total


def _upcoming(history: History, passive: Collection[What]) -> list[int]:
    """For each happening, the step count at its worker's next one if higher, else 0.

    Passive happenings are skipped.
    """
    upcoming = [0] * len(history.happenings)
    latest: dict[int, int] = {}
    done: dict[int, int] = {}
    for place, (_, what, worker, steps, _) in enumerate(history.happenings):
        if what in passive:
            continue
        if steps > done.get(worker, 0):
            done[worker] = steps
            if worker in latest:
                upcoming[latest[worker]] = steps
        latest[worker] = place
    return upcoming
