"""Elastic averaging: models that are drawn to a centre, or to their neighbours.

    pull:  c = centre, or the sum of what each neighbour has
    mix:   d = alpha (x - c);  x = x - d
    add:   centre = centre + d

With p workers around a centre alpha is 0.9 / p, and with k neighbours 0.9 / (k + 1).

Source: Zhang, Choromanska and LeCun, arXiv:1412.6651; its alpha from memory.
"""

from __future__ import annotations

from typing import ClassVar

from rehearsal.simulator.analyses.learning.task import Model, Task, mean_model
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.simulator.prediction.runs.neighbors import linked
from rehearsal.simulator.prediction.runs.schemes.gossip import gossip_graph
from rehearsal.topologies.graphs.arrays import Floats


class Elastic:
    """Models, and a centre if there is one; see `Algorithm`."""

    passive: ClassVar[frozenset[What]] = frozenset({"pull", "add"})

    def __init__(self, task: Task) -> None:
        """Begin with everything at one place."""
        start, count = task.problem.start, len(task.workers)
        self.updates = 0
        self.models = [Model(task, worker) for worker in task.workers]
        self.centre: Floats = start.copy()
        self._is_central = task.setting.keys.centre == "servers"
        self._graph = linked(gossip_graph(task.setting))
        self._elastic = task.others.elastic
        self._pulled = [start] * count
        self._sent = [0 * start] * count

    @property
    def shared(self) -> Floats:
        """The centre, or the mean of all models."""
        return self.centre if self._is_central else mean_model(self.models)

    def prepare(self, worker: int, steps: int) -> None:
        """Let the worker's steps up to its next exchange be computed early."""
        self.models[worker].prepare(steps)

    def happen(self, event: Happening) -> None:
        """Let a worker step up to this moment, then exchange something."""
        worker, model = event.worker, self.models[event.worker]
        if event.what == "pull" and self._is_central:
            self._pulled[worker] = self.centre
        elif event.what == "pull":
            others = [self.models[other] for other in self._graph[worker]]
            self._pulled[worker] = mean_model(others) if others else model.parameters
        elif event.what == "add":
            self.centre = self.centre + self._sent[worker]
            self.updates += 1
        else:
            model.advance(event.steps)
        if event.what == "mix":
            self._move(worker, model)

    def _move(self, worker: int, model: Model) -> None:
        neighbors = len(self._graph[worker])
        part = self._elastic / len(self.models)
        if not self._is_central:
            part = self._elastic * neighbors / (neighbors + 1)
            self.updates += 1
        moved = part * (model.parameters - self._pulled[worker])
        model.parameters = model.parameters - moved
        self._sent[worker] = moved
