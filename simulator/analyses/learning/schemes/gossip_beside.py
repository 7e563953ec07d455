"""AD-PSGD: pairs of workers take their mean while both go on with their gradients.

    pull:  a worker begins a gradient with x as it is
    add:   x = x - optimizer(the oldest gradient that is ready)
    show:  c = x, the copy that a worker sends
    swap:  x of two workers += the mean of their copies - its own copy

Source: Lian et al., arXiv:1710.06952.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

from rehearsal.simulator.analyses.learning.prefetching import Steps
from rehearsal.simulator.analyses.learning.task import Model, Task, mean_model
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.topologies.graphs.arrays import Floats


class GossipBeside:
    """Models that change while gradients are computed; see `Algorithm`."""

    passive: ClassVar[frozenset[What]] = frozenset()

    def __init__(self, task: Task) -> None:
        """Begin with equal parameters everywhere."""
        self.models = [Model(task, worker) for worker in task.workers]
        self._prefetcher = task.prefetcher
        self._begun: list[deque[Steps]] = [deque() for _ in task.workers]
        self._copies: dict[int, Floats] = {}
        self._added = 0

    @property
    def updates(self) -> int:
        """Gradients that are added, a worker [1]."""
        return self._added // len(self.models)

    @property
    def shared(self) -> Floats:
        """Mean of all models."""
        return mean_model(self.models)

    def prepare(self, worker: int, steps: int) -> None:
        """Do nothing: a swap may change the parameters until a gradient begins."""

    def happen(self, event: Happening) -> None:
        """Let a worker begin a gradient or add one, or a pair take its mean."""
        model, begun = self.models[event.worker], self._begun[event.worker]
        if event.what == "pull":
            done, model.steps = model.steps, model.steps + 1
            step = Steps(event.worker, done, model.steps, model.parameters, _gradient)
            begun.append(self._prefetcher.announce(step))
        elif event.what == "add":
            model.step(self._prefetcher.finish(begun.popleft()))
            self._added += 1
        elif event.what == "show":
            self._copies[event.worker] = model.parameters
        elif event.what == "swap":
            other = self.models[event.other]
            mine = self._copies.pop(event.worker, model.parameters)
            theirs = self._copies.pop(event.other, other.parameters)
            half = (theirs - mine) / 2
            model.parameters = model.parameters + half
            other.parameters = other.parameters - half


def _gradient(_worker: int, _parameters: Floats, gradient: Floats) -> Floats:
    """The result of a step whose gradient is applied later."""
    return gradient
