"""Synchronous gossip: after each step, a worker averages with its neighbours.

A worker's push-sum state is a vector x and a weight w; its parameters are x / w.

    local step: x = x - optimizer(gradient(x / w))
    push event: the worker sends x and w
    mix event:  x and w become weighted sums of its own and those received

With `synchronization.prefetch`, the local step's update is added after the mix instead of before
the push. In D-PSGD w stays 1. In SGP a worker keeps half of x and w and sends half to one peer.

Source: Lian et al., arXiv:1705.09056; Assran et al., arXiv:1811.10792.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.training_task import ModelReplica, TrainingTask
from rehearsal.simulator.prediction.workers.gossip_graphs import gossip_rounds, metropolis_weight
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.simulator.prediction.workers.schemes.gossip import build_gossip_graph
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class SynchronousGossip:
    """The update rule of decentralized SGD (D-PSGD) and stochastic gradient push (SGP).

    Fields:
        push_sum_states: Per worker, its parameters times its push-sum weight, followed by that
            weight.
        num_updates: The steps that all workers have mixed.
    """

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset()

    def __init__(self, task: TrainingTask) -> None:
        """Start all replicas from the same parameters."""
        exchange = task.context.sync.exchange
        graph = build_gossip_graph(task.context)
        self._is_push_sum = exchange == "sgp"
        self._graph = graph
        self._sends_before_step = task.context.sync.prefetch > 0
        self._rounds = gossip_rounds(exchange, graph)
        self._num_receivers = [
            Counter(sender for senders in gossip_round for sender in senders)
            for gossip_round in self._rounds
        ]
        self._models = [ModelReplica(task, worker) for worker in task.workers]
        self.push_sum_states: list[FloatArray] = [np.append(task.problem.start, 1.0)] * len(graph)
        self._in_flight: dict[tuple[int, int], tuple[FloatArray, int]] = {}
        self._mixed_states: defaultdict[int, list[FloatArray]] = defaultdict(list)  # by step
        self._last_states = self.push_sum_states.copy()
        self.num_updates = 0

    @property
    def shared_parameters(self) -> FloatArray:
        """The mean of all replicas after the last step that all workers have mixed."""
        total = np.sum(self._last_states, axis=0)
        mean: FloatArray = total[:-1] / total[-1]
        return mean

    def prefetch(self, worker: int, end_step: int) -> None:
        """Queue the worker's local steps up to `end_step` for batched gradient computation."""
        model = self._models[worker]
        state = self.push_sum_states[worker]
        model.parameters = state[:-1] / state[-1]
        model.prefetch(end_step)

    def handle_event(self, event: ParameterEvent) -> None:
        """Send the worker's parameters to its peers, or average in those it has received."""
        worker = event.worker
        step = event.steps
        round_index = (step - 1) % len(self._rounds)
        if event.kind == "push":
            if not self._models[worker].is_prefetching:
                self.prefetch(worker, step)
            if not self._sends_before_step:
                self._apply_local_step(worker, step)
            if num_receivers := self._num_receivers[round_index][worker]:
                if self._is_push_sum:
                    self.push_sum_states[worker] = 0.5 * self.push_sum_states[worker]
                self._in_flight[worker, step] = self.push_sum_states[worker], num_receivers
        elif event.kind == "mix":
            self._average_received_states(worker, step, self._rounds[round_index][worker])
            if self._sends_before_step:
                self._apply_local_step(worker, step)
            self._mixed_states[step].append(self.push_sum_states[worker])
            if len(self._mixed_states[step]) == len(self._models):
                self._last_states = self._mixed_states.pop(step)
                self.num_updates = step

    def _apply_local_step(self, worker: int, end_step: int) -> None:
        """Take the worker's local step and add the parameter change to its push-sum state."""
        model = self._models[worker]
        old_parameters = model.parameters
        model.advance(end_step)
        update = np.zeros(len(old_parameters) + 1)  # the weight w is unchanged
        np.subtract(model.parameters, old_parameters, out=update[:-1])
        # Not in place: the old state may be in flight or shared with other workers.
        self.push_sum_states[worker] = self.push_sum_states[worker] + update

    def _average_received_states(self, worker: int, step: int, senders: Sequence[int]) -> None:
        """Average the push-sum states that `senders` sent in `step` into the worker's state."""
        weights = [self._mixing_weight(worker, sender) for sender in senders]
        mixture = self.push_sum_states[worker]
        if not self._is_push_sum:
            mixture = (1 - sum(weights)) * mixture
        for sender, weight in zip(senders, weights, strict=True):
            state, num_receivers = self._in_flight.pop((sender, step))
            # A message stays in flight until its last receiver has read it.
            if num_receivers > 1:
                self._in_flight[sender, step] = state, num_receivers - 1
            mixture = mixture + weight * state
        self.push_sum_states[worker] = mixture

    def _mixing_weight(self, worker: int, sender: int) -> float:
        return 1.0 if self._is_push_sum else metropolis_weight(self._graph, worker, sender)
