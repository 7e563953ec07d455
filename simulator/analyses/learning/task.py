"""What workers learn, and how far their steps go."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.optimizers import OPTIMIZERS, Optimizer, lbfgs
from rehearsal.simulator.analyses.learning.prefetching import Prefetcher, Steps
from rehearsal.simulator.analyses.learning.problems.problem import Problem
from rehearsal.simulator.planning.tables.schemes import ELASTICITY, OUTER_MOMENTUM, OUTER_RATE
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.topologies.graphs.arrays import Floats


@dataclass(frozen=True, slots=True, kw_only=True)
class Hyperparameters:
    """What schemes have beside a learning rate.

    Fields:
        is_divided: whether servers divide the rate by the staleness of each gradient.
        elastic: part of the way to the centre, times the number of workers, that a
            worker goes in an elastic exchange [1].
        outer_rate, outer_momentum: of DiLoCo's outer steps [1].
    """

    is_divided: bool = False
    elastic: float = ELASTICITY
    outer_rate: float = OUTER_RATE
    outer_momentum: float = OUTER_MOMENTUM


@dataclass(frozen=True, eq=False)
class Task:
    """A problem, as the workers of a plan divide it.

    Fields:
        setting: of the run.
        problem: that they learn.
        batches: of its samples.
        rate: of a gradient's step, in the terms of plain SGD [1].
        others: what schemes have beside it.
    """

    setting: Setting
    problem: Problem
    batches: Batches
    rate: float
    others: Hyperparameters

    @property
    def workers(self) -> range:
        """Numbers of the workers."""
        return range(self.setting.workers.count)

    @cached_property
    def prefetcher(self) -> Prefetcher:
        """Computes the steps of all workers."""
        return Prefetcher(self.problem, self.batches)

    def optimizer(self) -> Optimizer:
        """The plan's optimizer, with no state."""
        training = self.setting.plan.training
        if training.optimizer == "lbfgs":
            return lbfgs(self.rate, training.history)
        return OPTIMIZERS[training.optimizer](self.rate)


class Model:
    """A worker's own parameters, which it changes by steps of its own.

    Fields:
        parameters: as they are.
        steps: done [1].
    """

    def __init__(self, task: Task, worker: int) -> None:
        """Begin where all do."""
        self.parameters = task.problem.start.copy()
        self.steps = 0
        self._task, self._worker = task, worker
        self._optimizer = task.optimizer()
        self._prepared: Steps | None = None

    @property
    def is_prepared(self) -> bool:
        """Whether the next `advance` has been promised."""
        return self._prepared is not None

    def prepare(self, steps: int) -> None:
        """Promise that `advance(steps)` is the next change to the parameters."""
        self._prepared = self._task.prefetcher.announce(self._steps_to(steps))

    def advance(self, steps: int) -> None:
        """Do its own steps until so many are done."""
        if steps > self.steps:
            own = self._prepared or self._steps_to(steps)
            self.parameters = self._task.prefetcher.finish(own)
            self.steps, self._prepared = steps, None

    def _steps_to(self, end: int) -> Steps:
        return Steps(self._worker, self.steps, end, self.parameters, self._updated)

    def _updated(self, _: int, parameters: Floats, gradient: Floats) -> Floats:
        return parameters - self._optimizer(gradient)

    def step(self, gradient: Floats) -> None:
        """Let the optimizer use a gradient."""
        self.parameters = self._updated(self._worker, self.parameters, gradient)


def mean_model(models: list[Model]) -> Floats:
    """Mean of some workers' parameters."""
    mean: Floats = np.mean([each.parameters for each in models], axis=0)
    return mean
