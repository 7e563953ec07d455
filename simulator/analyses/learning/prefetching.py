"""Steps of many workers, computed together before they are needed.

A worker's steps up to its next exchange are determined once it has its parameters. With
hundreds of workers each gradient covers a few samples, so its cost is NumPy's overhead
per call, which a stack of gradients pays once.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

import numpy as np

from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.problems.problem import Problem, StackedProblem
from rehearsal.topologies.graphs.arrays import Floats

_MAX_SAMPLES = 512  # of a stack, so that its tensors stay in the CPU's cache
_MAX_STACK = 64


@dataclass(slots=True, eq=False)
class Steps:
    """Consecutive steps of one worker.

    Fields:
        worker: its number.
        done, end: steps that it has computed, and that it is to reach [1].
        parameters: after the computed steps.
        update: given the worker, its parameters and their gradient, returns those of
            the next step.
    """

    worker: int
    done: int
    end: int
    parameters: Floats
    update: Callable[[int, Floats, Floats], Floats]


class Prefetcher:
    """Computes announced steps, at the latest when their result is needed."""

    def __init__(self, problem: Problem, batches: Batches) -> None:
        self._problem, self._batches = problem, batches
        self._stacked = problem if isinstance(problem, StackedProblem) else None
        self._stack = min(_MAX_SAMPLES // batches.part, _MAX_STACK)
        self._announced: dict[Steps, None] = {}  # an ordered set

    def announce(self, steps: Steps) -> Steps:
        """Allow steps to be computed from now on, and return them."""
        if self._stacked is not None and self._stack > 1:
            self._announced[steps] = None
        return steps

    def finish(self, steps: Steps) -> Floats:
        """Parameters after the steps, which need not have been announced."""
        while steps.done < steps.end:
            self._announced.pop(steps, None)
            if self._announced:
                self._step_all([steps, *islice(self._announced, self._stack - 1)])
            else:
                samples = self._batches.of(steps.worker, steps.done)
                self._step(steps, self._problem.gradient(steps.parameters, samples))
        return steps.parameters

    def _step_all(self, stack: list[Steps]) -> None:
        assert self._stacked is not None
        samples = self._batches.of_each(
            [each.worker for each in stack], [each.done for each in stack]
        )
        parameters = np.array([each.parameters for each in stack])
        gradients = self._stacked.gradients(parameters, samples)
        for each, gradient in zip(stack, gradients, strict=True):
            self._step(each, gradient)

    def _step(self, steps: Steps, gradient: Floats) -> None:
        steps.parameters = steps.update(steps.worker, steps.parameters, gradient)
        steps.done += 1
        if steps.done == steps.end:
            self._announced.pop(steps, None)
