"""AD-PSGD: pairs of workers average their parameters x while both compute gradients.

Events:
    pull: A worker starts a gradient at its current x.
    add: x = x - optimizer(its oldest pending gradient).
    show: It takes a snapshot of x to send.
    swap: For both workers, x += mean of the two snapshots - own snapshot.

Source: Lian et al., arXiv:1710.06952.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

from rehearsal.simulator.analyses.learning.gradient_prefetch import LocalSteps
from rehearsal.simulator.analyses.learning.training_task import (
    ModelReplica,
    TrainingTask,
    average_parameters,
)
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class AsynchronousGossip:
    """The AD-PSGD update rule: replicas are averaged in pairs while gradients are computed."""

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset()

    def __init__(self, task: TrainingTask) -> None:
        """Start all replicas from the same parameters."""
        self.models = [ModelReplica(task, worker) for worker in task.workers]
        self._prefetcher = task.prefetcher
        self._pending_gradients: list[deque[LocalSteps]] = [deque() for _ in task.workers]
        self._snapshots: dict[int, FloatArray] = {}
        self._num_applied = 0

    @property
    def num_updates(self) -> int:
        """Number of applied gradients per worker."""
        return self._num_applied // len(self.models)

    @property
    def shared_parameters(self) -> FloatArray:
        """The mean of all replicas."""
        return average_parameters(self.models)

    def prefetch(self, worker: int, end_step: int) -> None:
        """Do nothing: pairwise averaging can change the parameters until a gradient starts."""

    def handle_event(self, event: ParameterEvent) -> None:
        """Start or apply a gradient, take a snapshot, or average a pair of workers."""
        model = self.models[event.worker]
        pending = self._pending_gradients[event.worker]
        if event.kind == "pull":
            start_step = model.num_steps
            model.num_steps = model.num_steps + 1
            step = LocalSteps(
                event.worker, start_step, model.num_steps, model.parameters, _return_gradient
            )
            pending.append(self._prefetcher.submit(step))
        elif event.kind == "add":
            model.step(self._prefetcher.finish(pending.popleft()))
            self._num_applied += 1
        elif event.kind == "show":
            self._snapshots[event.worker] = model.parameters
        elif event.kind == "swap":
            peer = self.models[event.target]
            local_snapshot = self._snapshots.pop(event.worker, model.parameters)
            peer_snapshot = self._snapshots.pop(event.target, peer.parameters)
            half_difference = (peer_snapshot - local_snapshot) / 2
            model.parameters = model.parameters + half_difference
            peer.parameters = peer.parameters - half_difference


def _return_gradient(_worker: int, _parameters: FloatArray, gradient: FloatArray) -> FloatArray:
    """Return the gradient as the step's result, so that it can be applied later."""
    return gradient
