"""Local SGD and DiLoCo: parameters of workers that step alone, and take their mean.

    join:  a worker's part of a mean, of a fragment of the parameters
    take:  x = mean; in DiLoCo  x = outer = outer - Nesterov(mean of (outer - x_i))
    overlap: x = (x + outer) / 2, as it has gone on meanwhile

Source: see `runs/schemes/periodic_means.py`; that a worker keeps half of what it learnt
during the overlap: Douillard et al., arXiv:2501.18512 (from memory).
"""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.outer import OuterStep
from rehearsal.simulator.analyses.learning.task import Model, Task, mean_model
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.simulator.prediction.runs.schemes.periodic_means import pieces_of
from rehearsal.topologies.graphs.arrays import Floats

_Mean = tuple[int, int, int]  # its workers, which group of so many, which piece


class Means:
    """Models that become equal from time to time; see `Algorithm`."""

    passive: ClassVar[frozenset[What]] = frozenset()

    def __init__(self, task: Task) -> None:
        """Divide the parameters as the run does."""
        keys, start = task.setting.keys, task.problem.start
        self._keys = keys
        self._models = [Model(task, worker) for worker in task.workers]
        parts = [piece.part for piece in pieces_of(task.setting)]
        ends = [round(end * len(start)) for end in accumulate(parts, initial=0.0)]
        self._slices = [slice(*pair) for pair in pairwise(ends)]
        self._outer = start.copy()
        self._has_outer_step = keys.spec.has_outer_step
        self._steps = [OuterStep(task.others) for _ in parts]
        self._joined: dict[_Mean, list[Floats]] = {}
        self._means: dict[_Mean, Floats] = {}
        self._taken: dict[_Mean, int] = {}
        self._updated = 0

    @property
    def updates(self) -> int:
        """Means of all workers, and of all parameters [1]."""
        return self._updated // len(self._slices)

    @property
    def shared(self) -> Floats:
        """The outer parameters, or the mean of all models."""
        return self._outer if self._has_outer_step else mean_model(self._models)

    def prepare(self, worker: int, steps: int) -> None:
        """Let the worker's steps up to its next exchange be computed early."""
        self._models[worker].prepare(steps)

    def happen(self, event: Happening) -> None:
        """Let a worker step up to this moment, then join a mean or take it."""
        model, members = self._models[event.worker], self._members(event.steps)
        model.advance(event.steps)
        mean = members, event.worker // members, event.other
        if event.what == "join":
            joined = self._joined.setdefault(mean, [])
            joined.append(model.parameters[self._slices[event.other]])
            if len(joined) == members:
                self._means[mean] = np.mean(joined, axis=0)
                self._taken[mean] = 0
                del self._joined[mean]
        elif event.what == "take":
            self._take(model, mean)

    def _take(self, model: Model, mean: _Mean) -> None:
        """Let a model take a mean, which is common once all workers have it."""
        piece, self._taken[mean] = self._slices[mean[2]], self._taken[mean] + 1
        parameters = model.parameters.copy()
        if self._has_outer_step:
            if self._taken[mean] == 1:
                change = self._outer[piece] - self._means[mean]
                self._outer[piece] -= self._steps[mean[2]](change)
            kept = 0.5 if self._keys.overlap_steps else 0.0
            outer = self._outer[piece]
            parameters[piece] = outer + kept * (parameters[piece] - outer)
        else:
            parameters[piece] = self._means[mean]
        model.parameters = parameters
        self._updated += self._taken[mean] == len(self._models)

    def _members(self, steps: int) -> int:
        """Workers that take a mean together after some steps [1]."""
        keys, count = self._keys, len(self._models)
        is_of_all = steps // keys.period % keys.global_period == 0
        return count if is_of_all else count // (keys.groups or count)
