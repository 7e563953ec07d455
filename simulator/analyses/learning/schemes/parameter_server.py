"""Schemes in which workers pull shared parameters and push gradients to update them.

Events:
    pull: A worker reads the shared parameters, with its own in-flight gradients applied.
    take: A non-blocking pull completes, and the worker switches to what it read.
    push: The worker sends the gradients accumulated since its last push.
    add: A push arrives. Once `pushes_per_update` have, the optimizer steps on their mean.

With p workers, `pushes_per_update` is p in synchronous training, p minus the backup workers, p / n
under n-softsync, the work items per batch in Sandblaster, and otherwise 1. Under bounded staleness
each push has the weight 1 / p. With `is_divided`, a push that is k updates old has the weight 1 /
k.

Source: `prediction/workers/schemes`; Zhang et al., arXiv:1511.05950, for staleness-aware learning
rates.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.gradient_prefetch import LocalSteps
from rehearsal.simulator.analyses.learning.training_task import TrainingTask
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray

# An accumulated gradient, and the version of the parameters it was computed from.
_Push = tuple[FloatArray, int]


class ParameterServerSGD:
    """The parameter-server update rule, with each worker's possibly stale parameter copy."""

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset()

    def __init__(
        self, task: TrainingTask, *, has_local_updates: bool = False, is_pull_blocking: bool = True
    ) -> None:
        """Start the server and all workers from the same parameters.

        Args:
            task: The problem and run to train.
            has_local_updates: Whether a worker applies its own gradients between pulls.
            is_pull_blocking: Whether a worker waits for its pull to complete.
        """
        sync_config = task.context.sync
        num_workers = len(task.workers)
        start = task.problem.start
        self.num_updates = 0
        self.shared_parameters: FloatArray = start.copy()
        self._task = task
        self._prefetcher = task.prefetcher
        self._prefetched: dict[int, LocalSteps] = {}
        self._optimizer = task.build_optimizer()
        self._pushes_per_update = sync_config.spec.pushes_per_update(sync_config, num_workers)
        self._push_weight = 1 / num_workers if sync_config.spec.averages_updates else 1.0
        self._has_local_updates = has_local_updates
        self._is_pull_blocking = is_pull_blocking
        self._pulled: list[tuple[FloatArray, int] | None] = [None] * num_workers
        self._local_parameters = [start] * num_workers
        self._step_counts = [0] * num_workers
        self._pulled_versions = [0] * num_workers
        self._zero = 0 * start
        self._accumulated_gradients = [self._zero] * num_workers
        self._in_flight: list[deque[_Push]] = [deque() for _ in task.workers]
        self._received_pushes: list[tuple[FloatArray, float]] = []

    def prefetch(self, worker: int, end_step: int) -> None:
        """Queue the worker's local steps up to `end_step` for batched gradient computation."""
        self._prefetched[worker] = self._prefetcher.submit(self._make_local_steps(worker, end_step))

    def handle_event(self, event: ParameterEvent) -> None:
        """Run the worker's local steps, then apply its parameter pull or gradient push."""
        _, event_type, worker, steps, _ = event
        if steps > self._step_counts[worker]:
            local_steps = self._prefetched.pop(worker, None) or self._make_local_steps(
                worker, steps
            )
            self._local_parameters[worker] = self._prefetcher.finish(local_steps)
            self._step_counts[worker] = steps
        if event_type == "pull":
            self._pulled[worker] = self._visible_parameters(worker), self.num_updates
            if self._is_pull_blocking:
                self._complete_pull(worker)
        elif event_type == "add":
            in_flight = self._in_flight[worker]
            # Without a preceding push event, the gradient goes to the server directly.
            gradient, version = in_flight.popleft() if in_flight else self._pop_gradient(worker)
            self._apply_push(gradient, version)
        elif event_type == "take":
            self._complete_pull(worker)
        elif event_type == "push":
            self._in_flight[worker].append(self._pop_gradient(worker))
        elif event_type == "drop":
            self._pop_gradient(worker)

    def _make_local_steps(self, worker: int, end_step: int) -> LocalSteps:
        parameters = self._local_parameters[worker]
        return LocalSteps(worker, self._step_counts[worker], end_step, parameters, self._accumulate)

    def _accumulate(self, worker: int, parameters: FloatArray, gradient: FloatArray) -> FloatArray:
        """Accumulate a gradient, and return the worker's next parameters."""
        accumulated = self._accumulated_gradients[worker]
        self._accumulated_gradients[worker] = (
            gradient if accumulated is self._zero else accumulated + gradient
        )
        if not self._has_local_updates:
            return parameters
        return parameters - self._task.lr * self._push_weight * gradient

    def _visible_parameters(self, worker: int) -> FloatArray:
        """Return the shared parameters minus the worker's in-flight updates."""
        if not self._in_flight[worker]:
            return self.shared_parameters
        pending_gradient = sum(gradient for gradient, _ in self._in_flight[worker])
        return self.shared_parameters - self._task.lr * self._push_weight * pending_gradient

    def _complete_pull(self, worker: int) -> None:
        """Switch the worker to its pulled parameters, if a pull is pending."""
        if (pulled := self._pulled[worker]) is not None:
            self._local_parameters[worker], self._pulled_versions[worker] = pulled
            self._pulled[worker] = None

    def _pop_gradient(self, worker: int) -> _Push:
        """Return the worker's accumulated gradient and reset it."""
        gradient = self._accumulated_gradients[worker]
        self._accumulated_gradients[worker] = self._zero
        return gradient, self._pulled_versions[worker]

    def _apply_push(self, gradient: FloatArray, version: int) -> None:
        weight = self._push_weight
        if self._task.hyperparameters.is_divided:
            weight /= max(self.num_updates - version, 1)
        if self._pushes_per_update > 1:
            self._received_pushes.append((gradient, weight))
            if len(self._received_pushes) < self._pushes_per_update:
                return
            gradients, weights = zip(*self._received_pushes, strict=True)
            gradient = np.sum(gradients, axis=0) / self._pushes_per_update
            weight = sum(weights) / self._pushes_per_update
            self._received_pushes = []
        update = self._optimizer(gradient)
        if weight != 1:
            update = weight * update
        # Not in place: workers keep the old array as their stale copy.
        self.shared_parameters = self.shared_parameters - update
        self.num_updates += 1
