"""Asynchronous DiLoCo: outer steps use the deltas of the m of p workers that are done.

    pull:  a worker copies the outer parameters
    join:  after its local steps, it submits delta = pulled - current parameters
    merge: outer = outer - sqrt(m / p) · Nesterov(mean of the m deltas)

Source: Liu et al., arXiv:2401.09135; the weight of a single delta, 1 / sqrt(p), is that of the
authors' notebook (from reading notes).
"""

from __future__ import annotations

from math import sqrt
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.outer_optimizer import OuterOptimizer
from rehearsal.simulator.analyses.learning.training_task import ModelReplica, TrainingTask
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class AsynchronousDiloco:
    """Outer parameters and the workers' stale replicas; a `TrainingAlgorithm`."""

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset({"merge"})

    def __init__(self, task: TrainingTask) -> None:
        """Start all replicas from the same parameters."""
        self.num_updates = 0
        self.shared_parameters: FloatArray = task.problem.start.copy()
        self._models = [ModelReplica(task, worker) for worker in task.workers]
        self._pulled_parameters = [self.shared_parameters] * len(self._models)
        self._outer_optimizer = OuterOptimizer(task.hyperparameters)
        self._pending_deltas: list[FloatArray] = []

    def prefetch(self, worker: int, end_step: int) -> None:
        """Queue the worker's local steps up to `end_step` for batched gradient computation."""
        self._models[worker].prefetch(end_step)

    def handle_event(self, event: ParameterEvent) -> None:
        """Pull the outer parameters, submit a worker's delta, or take an outer optimizer step."""
        if event.kind == "merge":
            self._take_outer_step()
            return
        model = self._models[event.worker]
        if event.kind == "pull":
            self._pulled_parameters[event.worker] = model.parameters = self.shared_parameters
        elif event.kind == "join":
            model.advance(event.steps)
            self._pending_deltas.append(self._pulled_parameters[event.worker] - model.parameters)

    def _take_outer_step(self) -> None:
        weight = sqrt(len(self._pending_deltas) / len(self._models))
        update = self._outer_optimizer(np.mean(self._pending_deltas, axis=0))
        # Not in place: workers still hold the old array as their pulled parameters.
        self.shared_parameters = self.shared_parameters - weight * update
        self._pending_deltas = []
        self.num_updates += 1
