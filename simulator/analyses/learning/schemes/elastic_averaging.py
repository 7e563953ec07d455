"""Elastic averaging (EASGD): workers move towards shared centre parameters or neighbours.

Events:
    pull: pulled = centre, or without servers the neighbours' mean.
    mix: delta = alpha (parameters - pulled); parameters -= delta.
    add: centre += delta.

By default alpha is 0.9 / p for p workers around a centre, and 0.9 k / (k + 1) for k neighbours.

Source: Zhang, Choromanska and LeCun, arXiv:1412.6651; its alpha from memory.
"""

from __future__ import annotations

from typing import ClassVar

from rehearsal.simulator.analyses.learning.training_task import (
    ModelReplica,
    TrainingTask,
    average_parameters,
)
from rehearsal.simulator.prediction.workers.gossip_graphs import to_undirected
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.simulator.prediction.workers.schemes.gossip import build_gossip_graph
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class ElasticAveraging:
    """The EASGD update rule: replicas move towards a centre variable or their neighbours."""

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset({"pull", "add"})

    def __init__(self, task: TrainingTask) -> None:
        """Start the replicas and the centre from the same parameters."""
        start = task.problem.start
        num_workers = len(task.workers)
        self.num_updates = 0
        self.models = [ModelReplica(task, worker) for worker in task.workers]
        self.centre: FloatArray = start.copy()
        self._has_centre = task.context.sync.centre == "servers"
        self._neighbors = to_undirected(build_gossip_graph(task.context))
        self._elasticity = task.hyperparameters.elastic
        self._pulled_parameters = [start] * num_workers
        self._sent_deltas = [0 * start] * num_workers

    @property
    def shared_parameters(self) -> FloatArray:
        """The centre variable, or the mean of all replicas."""
        return self.centre if self._has_centre else average_parameters(self.models)

    def prefetch(self, worker: int, end_step: int) -> None:
        """Queue the worker's local steps up to `end_step` for batched gradient computation."""
        self.models[worker].prefetch(end_step)

    def handle_event(self, event: ParameterEvent) -> None:
        """Read the centre, move the worker towards it, or add the worker's delta to it."""
        worker = event.worker
        model = self.models[event.worker]
        if event.kind == "pull" and self._has_centre:
            self._pulled_parameters[worker] = self.centre
        elif event.kind == "pull":
            neighbor_models = [self.models[neighbor] for neighbor in self._neighbors[worker]]
            self._pulled_parameters[worker] = (
                average_parameters(neighbor_models) if neighbor_models else model.parameters
            )
        elif event.kind == "add":
            self.centre = self.centre + self._sent_deltas[worker]
            self.num_updates += 1
        else:
            model.advance(event.steps)
        if event.kind == "mix":
            self._apply_elastic_update(worker, model)

    def _apply_elastic_update(self, worker: int, model: ModelReplica) -> None:
        num_neighbors = len(self._neighbors[worker])
        alpha = self._elasticity / len(self.models)
        if not self._has_centre:
            alpha = self._elasticity * num_neighbors / (num_neighbors + 1)
            self.num_updates += 1
        delta = alpha * (model.parameters - self._pulled_parameters[worker])
        model.parameters = model.parameters - delta
        self._sent_deltas[worker] = delta
