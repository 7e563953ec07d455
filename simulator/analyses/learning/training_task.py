"""The training task and the model replica of each worker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.gradient_prefetch import GradientPrefetcher, LocalSteps
from rehearsal.simulator.analyses.learning.optimizers import OPTIMIZERS, Optimizer, lbfgs
from rehearsal.simulator.analyses.learning.problems.problem_protocol import Problem
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    EASGD_MOVING_RATE,
    OUTER_LEARNING_RATE,
    OUTER_MOMENTUM,
)
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


@dataclass(frozen=True, slots=True, kw_only=True)
class Hyperparameters:
    """Scheme-specific hyperparameters other than the learning rate.

    Fields:
        is_divided: Whether servers divide the learning rate by each gradient's staleness.
        elastic: EASGD's moving rate times the number of workers.
        outer_rate, outer_momentum: Learning rate and momentum of DiLoCo's outer optimizer.
    """

    is_divided: bool = False
    elastic: float = EASGD_MOVING_RATE
    outer_rate: float = OUTER_LEARNING_RATE
    outer_momentum: float = OUTER_MOMENTUM


@dataclass(frozen=True, eq=False)
class TrainingTask:
    """A training problem with the simulation, sampler and hyperparameters to train it with.

    Fields:
        lr: Learning rate. Momentum, Adam and Adagrad multiply it by a constant of their own.
    """

    context: SimulationContext
    problem: Problem
    sampler: BatchSampler
    lr: float
    hyperparameters: Hyperparameters

    @property
    def workers(self) -> range:
        """The indices of the workers that compute gradients."""
        return range(self.context.workers.num_workers)

    @cached_property
    def prefetcher(self) -> GradientPrefetcher:
        """The gradient prefetcher that all workers share."""
        return GradientPrefetcher(self.problem, self.sampler)

    def build_optimizer(self) -> Optimizer:
        """Build a fresh instance of the plan's optimizer."""
        training = self.context.plan.training
        if training.optimizer == "lbfgs":
            return lbfgs(self.lr, training.history)
        return OPTIMIZERS[training.optimizer](self.lr)


class ModelReplica:
    """One worker's copy of the parameters, with its local optimizer."""

    def __init__(self, task: TrainingTask, worker: int) -> None:
        """Start from the problem's initial parameters."""
        self.parameters = task.problem.start.copy()
        self.num_steps = 0
        self._task = task
        self._worker = worker
        self._optimizer = task.build_optimizer()
        self._prefetched: LocalSteps | None = None

    @property
    def is_prefetching(self) -> bool:
        """Whether the local steps for the next `advance` are queued in the gradient prefetcher."""
        return self._prefetched is not None

    def prefetch(self, end_step: int) -> None:
        """Queue the local steps up to `end_step`, which must be the next parameter change."""
        self._prefetched = self._task.prefetcher.submit(self._make_local_steps(end_step))

    def advance(self, end_step: int) -> None:
        """Take local optimizer steps until this worker has done `end_step` steps."""
        if end_step > self.num_steps:
            local_steps = self._prefetched or self._make_local_steps(end_step)
            self.parameters = self._task.prefetcher.finish(local_steps)
            self.num_steps = end_step
            self._prefetched = None

    def _make_local_steps(self, end_step: int) -> LocalSteps:
        return LocalSteps(
            self._worker, self.num_steps, end_step, self.parameters, self._apply_gradient
        )

    def _apply_gradient(self, _: int, parameters: FloatArray, gradient: FloatArray) -> FloatArray:
        # Never update in place: snapshots and other replicas may share the array.
        return parameters - self._optimizer(gradient)

    def step(self, gradient: FloatArray) -> None:
        """Apply one optimizer step with `gradient`."""
        self.parameters = self._apply_gradient(self._worker, self.parameters, gradient)


def average_parameters(models: Sequence[ModelReplica]) -> FloatArray:
    """Return the mean of the replicas' parameters."""
    mean: FloatArray = np.mean([model.parameters for model in models], axis=0)
    return mean
