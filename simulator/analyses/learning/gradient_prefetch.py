"""Compute the local steps of many workers ahead of time, in batched calls.

Once a worker has its parameters, its steps up to the next exchange are determined. With hundreds of
workers each gradient covers only a few samples, so NumPy's per-call overhead dominates. Stacking
the gradients pays that overhead once.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

import numpy as np

from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.problems.problem_protocol import Problem, StackedProblem
from rehearsal.topologies.graphs.ragged_arrays import FloatArray

_MAX_STACKED_SAMPLES = 512  # keeps the stacked tensors in the CPU cache
_MAX_STACK_SIZE = 64


@dataclass(slots=True, eq=False)  # hashed by identity, as a key of the pending set
class LocalSteps:
    """A range of consecutive steps of one worker.

    Fields:
        parameters: The parameters after `current_step` steps.
        update_fn: Maps `(worker, parameters, gradient)` to the next parameters.
    """

    worker: int
    current_step: int
    end_step: int
    parameters: FloatArray
    update_fn: Callable[[int, FloatArray, FloatArray], FloatArray]


class GradientPrefetcher:
    """Computes the queued local steps of several workers together, in batched gradient calls."""

    def __init__(self, problem: Problem, sampler: BatchSampler) -> None:
        self._problem = problem
        self._sampler = sampler
        self._stacked_problem = problem if isinstance(problem, StackedProblem) else None
        self._stack_size = min(_MAX_STACKED_SAMPLES // sampler.local_batch_size, _MAX_STACK_SIZE)
        self._pending: dict[LocalSteps, None] = {}  # an ordered set

    def submit(self, steps: LocalSteps) -> LocalSteps:
        """Queue a worker's local steps for batched computation, and return them."""
        if self._stacked_problem is not None and self._stack_size > 1:
            self._pending[steps] = None
        return steps

    def finish(self, steps: LocalSteps) -> FloatArray:
        """Compute a worker's remaining local steps and return its resulting parameters."""
        while steps.current_step < steps.end_step:
            # Remove `steps` first, so that it is not stacked with itself.
            self._pending.pop(steps, None)
            if self._pending:
                self._step_stacked([steps, *islice(self._pending, self._stack_size - 1)])
            else:
                samples = self._sampler.sample(steps.worker, steps.current_step)
                self._step(steps, self._problem.gradient(steps.parameters, samples))
        return steps.parameters

    def _step_stacked(self, stack: list[LocalSteps]) -> None:
        assert self._stacked_problem is not None
        samples = self._sampler.sample_many(
            [steps.worker for steps in stack], [steps.current_step for steps in stack]
        )
        parameters = np.array([steps.parameters for steps in stack])
        gradients = self._stacked_problem.gradients(parameters, samples)
        for steps, gradient in zip(stack, gradients, strict=True):
            self._step(steps, gradient)

    def _step(self, steps: LocalSteps, gradient: FloatArray) -> None:
        steps.parameters = steps.update_fn(steps.worker, steps.parameters, gradient)
        steps.current_step += 1
        if steps.current_step == steps.end_step:
            self._pending.pop(steps, None)
