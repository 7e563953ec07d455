"""Asynchronous DiLoCo: outer steps with the changes of those workers that are there.

    pull:  x = outer
    join:  after its own steps, a worker's change outer_then - x is there
    merge: outer = outer - sqrt(m / p) · Nesterov(mean of the m changes that are there)

Source: Liu et al., arXiv:2401.09135; the weight of a single change, 1 / sqrt(p), is
that of the authors' notebook (from reading notes).
"""

from __future__ import annotations

from math import sqrt
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.outer import OuterStep
from rehearsal.simulator.analyses.learning.task import Model, Task
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.topologies.graphs.arrays import Floats


class AsynchronousDiloco:
    """Outer parameters, and models that left them some time ago; see `Algorithm`."""

    passive: ClassVar[frozenset[What]] = frozenset({"merge"})

    def __init__(self, task: Task) -> None:
        """Begin with equal parameters everywhere."""
        self.updates = 0
        self.shared: Floats = task.problem.start.copy()
        self._models = [Model(task, worker) for worker in task.workers]
        self._pulled = [self.shared] * len(self._models)
        self._step = OuterStep(task.others)
        self._joined: list[Floats] = []

    def prepare(self, worker: int, steps: int) -> None:
        """Let the worker's steps up to its next exchange be computed early."""
        self._models[worker].prepare(steps)

    def happen(self, event: Happening) -> None:
        """Change parameters as servers and workers do."""
        if event.what == "merge":
            self._merge()
            return
        model = self._models[event.worker]
        if event.what == "pull":
            self._pulled[event.worker] = model.parameters = self.shared
        elif event.what == "join":
            model.advance(event.steps)
            self._joined.append(self._pulled[event.worker] - model.parameters)

    def _merge(self) -> None:
        weight = sqrt(len(self._joined) / len(self._models))
        change = self._step(np.mean(self._joined, axis=0))
        self.shared = self.shared - weight * change
        self._joined = []
        self.updates += 1
