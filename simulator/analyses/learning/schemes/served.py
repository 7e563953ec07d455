"""Gradients that servers, or all workers together, add to common parameters.

    pull:  x = w, and whatever of its own gradients are still on their way
    steps: g = gradient(x); between pulls, x = x - rate · g
    take:  only now x is what was pulled, where workers go on meanwhile
    push:  what it has summed since the last push is on its way
    add:   w = w - optimizer(mean of N pushes), once N are there

N is all workers in synchronous steps, all but the backups with backup workers, all
portions of Sandblaster's batch, p / n under n-softsync, and else one. Under bounded
staleness each push counts 1 / p, so that a step of all workers goes as far as a
synchronous one.

    rate divided by staleness:  a push that n updates came before counts 1 / n

Source: see `runs/schemes`; Zhang et al., arXiv:1511.05950, for the division.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

from rehearsal.simulator.analyses.learning.prefetching import Steps
from rehearsal.simulator.analyses.learning.task import Task
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.topologies.graphs.arrays import Floats

# The sum of some steps' gradients, and the updates before the parameters they used.
_Push = tuple[Floats, int]


class Served:
    """Common parameters, and what workers make of them; see `Algorithm`."""

    passive: ClassVar[frozenset[What]] = frozenset()

    def __init__(self, task: Task, *, moves: bool = False, waits: bool = True) -> None:
        """Count the pushes of an update.

        Args:
            task: what is learnt.
            moves: whether a worker applies its own gradients between pulls.
            waits: whether a worker waits for its pull, else it goes on meanwhile.
        """
        keys, count = task.setting.keys, len(task.workers)
        start = task.problem.start
        self.updates = 0
        self.shared: Floats = start.copy()
        self._task = task
        self._prefetcher = task.prefetcher
        self._prepared: dict[int, Steps] = {}
        self._optimizer = task.optimizer()
        self._needed = keys.spec.pushes_per_update(keys, count)
        self._weight = 1 / count if keys.spec.averages_updates else 1.0
        self._moves = moves
        self._waits = waits
        self._pulled: list[tuple[Floats, int] | None] = [None] * count
        self._models = [start] * count
        self._steps, self._read = [0] * count, [0] * count
        self._zero = 0 * start
        self._sums = [self._zero] * count
        self._sent: list[deque[_Push]] = [deque() for _ in task.workers]
        self._added: list[tuple[Floats, float]] = []

    def prepare(self, worker: int, steps: int) -> None:
        """Let the worker's steps up to its next exchange be computed early."""
        self._prepared[worker] = self._prefetcher.announce(self._steps_to(worker, steps))

    def happen(self, event: Happening) -> None:
        """Change parameters as servers and workers do."""
        _, what, worker, steps, _ = event
        if steps > self._steps[worker]:
            own = self._prepared.pop(worker, None) or self._steps_to(worker, steps)
            self._models[worker] = self._prefetcher.finish(own)
            self._steps[worker] = steps
        if what == "pull":
            self._pulled[worker] = self._visible(worker), self.updates
            if self._waits:
                self._take_pulled(worker)
        elif what == "add":
            sent = self._sent[worker]
            self._add(*(sent.popleft() if sent else self._take(worker)))
        elif what == "take":
            self._take_pulled(worker)
        elif what == "push":
            self._sent[worker].append(self._take(worker))
        elif what == "drop":
            self._take(worker)

    def _steps_to(self, worker: int, end: int) -> Steps:
        model = self._models[worker]
        return Steps(worker, self._steps[worker], end, model, self._accumulate)

    def _accumulate(self, worker: int, parameters: Floats, gradient: Floats) -> Floats:
        """Add a gradient to a worker's sum, and return its next parameters."""
        before = self._sums[worker]
        self._sums[worker] = gradient if before is self._zero else before + gradient
        if not self._moves:
            return parameters
        return parameters - self._task.rate * self._weight * gradient

    def _visible(self, worker: int) -> Floats:
        """Common parameters, and a worker's own gradients that are on their way."""
        if not self._sent[worker]:
            return self.shared
        own = sum(total for total, _ in self._sent[worker])
        return self.shared - self._task.rate * self._weight * own

    def _take_pulled(self, worker: int) -> None:
        """Let a worker use what it has pulled, unless it does so already."""
        if (pulled := self._pulled[worker]) is not None:
            self._models[worker], self._read[worker] = pulled
            self._pulled[worker] = None

    def _take(self, worker: int) -> _Push:
        """What a worker has summed, which it then forgets."""
        total, self._sums[worker] = self._sums[worker], self._zero
        return total, self._read[worker]

    def _add(self, total: Floats, read: int) -> None:
        factor = self._weight
        if self._task.others.is_divided:
            factor /= max(self.updates - read, 1)
        if self._needed > 1:
            self._added.append((total, factor))
            if len(self._added) < self._needed:
                return
            total, factor = (sum(each) / self._needed for each in zip(*self._added, strict=True))
            self._added = []
        change = self._optimizer(total)
        self.shared = self.shared - (change if factor == 1 else factor * change)
        self.updates += 1
