"""Gossip in step: after each of its own, a worker mixes in what its neighbours sent.

    push:  after a step, x and its weight w are on their way
    mix:   x = Σ a x,  w = Σ a w,  over itself and those that sent to it
    steps: x = x - optimizer(gradient(x / w))

With `prefetch` x leaves before its step, which is added to the mixture.

D-PSGD: a is such that w stays 1. SGP: half stays, and half goes to one other, so that
the sums of x and w stay what they are, whoever sends to whom.

Source: Lian et al., arXiv:1705.09056; Assran et al., arXiv:1811.10792.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.task import Model, Task
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.simulator.prediction.runs.neighbors import gossip_rounds, mean_weight
from rehearsal.simulator.prediction.runs.schemes.gossip import gossip_graph
from rehearsal.topologies.graphs.arrays import Floats


class Gossip:
    """Models that neighbours mix; see `Algorithm`.

    Fields:
        held: parameters of each worker times its weight, and behind them this weight.
    """

    passive: ClassVar[frozenset[What]] = frozenset()

    def __init__(self, task: Task) -> None:
        """Begin with equal parameters everywhere."""
        exchange, graph = task.setting.keys.exchange, gossip_graph(task.setting)
        self._is_halved, self._graph = exchange == "sgp", graph
        self._is_early = task.setting.keys.prefetch > 0
        self._rounds = gossip_rounds(exchange, graph)
        self._readers = [
            Counter(other for others in each for other in others) for each in self._rounds
        ]
        self._models = [Model(task, worker) for worker in task.workers]
        self.held: list[Floats] = [np.append(task.problem.start, 1.0)] * len(graph)
        self._sent: dict[tuple[int, int], tuple[Floats, int]] = {}
        self._mixed = 0

    @property
    def updates(self) -> int:
        """Steps that all workers have mixed [1]."""
        return self._mixed // len(self._models)

    @property
    def shared(self) -> Floats:
        """Mean of all models, with halves that are on their way."""
        halves = [sent for sent, _ in self._sent.values()] if self._is_halved else []
        total = np.sum([*self.held, *halves], axis=0)
        mean: Floats = total[:-1] / total[-1]
        return mean

    def prepare(self, worker: int, steps: int) -> None:
        """Let the worker's steps up to its next exchange be computed early."""
        model, held = self._models[worker], self.held[worker]
        model.parameters = held[:-1] / held[-1]
        model.prepare(steps)

    def happen(self, event: Happening) -> None:
        """Let a worker do a step, or mix."""
        worker, step = event.worker, event.steps
        turn = (step - 1) % len(self._rounds)
        if event.what == "push":
            if not self._models[worker].is_prepared:
                self.prepare(worker, step)
            if not self._is_early:
                self.held[worker] = self.held[worker] + self._change(worker, step)
            if readers := self._readers[turn][worker]:
                if self._is_halved:
                    self.held[worker] = 0.5 * self.held[worker]
                self._sent[worker, step] = self.held[worker], readers
        elif event.what == "mix":
            self._mix(worker, step, self._rounds[turn][worker])
            if self._is_early:
                self.held[worker] = self.held[worker] + self._change(worker, step)
            self._mixed += 1

    def _change(self, worker: int, steps: int) -> Floats:
        """What a worker's prepared step changes."""
        model = self._models[worker]
        before = model.parameters
        model.advance(steps)
        change = np.zeros(len(before) + 1)  # the weight stays
        np.subtract(model.parameters, before, out=change[:-1])
        return change

    def _mix(self, worker: int, step: int, senders: Sequence[int]) -> None:
        """Add what others have sent to a worker after a step."""
        parts = [self._part(worker, other) for other in senders]
        mixture = self.held[worker]
        if not self._is_halved:
            mixture = (1 - sum(parts)) * mixture
        for other, part in zip(senders, parts, strict=True):
            sent, readers = self._sent.pop((other, step))
            if readers > 1:
                self._sent[other, step] = sent, readers - 1
            mixture = mixture + part * sent
        self.held[worker] = mixture

    def _part(self, worker: int, other: int) -> float:
        """Part of what another has sent that a worker adds [1]."""
        return 1.0 if self._is_halved else mean_weight(self._graph, worker, other)
