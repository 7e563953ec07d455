"""Local SGD and DiLoCo: workers step independently and average periodically.

On a `join` event, a worker contributes a slice (fragment) of its parameters to a mean. On `take`,
it adopts that mean or, in DiLoCo, outer = outer - Nesterov(outer - mean). With `overlap_steps` it
has kept training, so it moves only halfway to outer.

Source: the scheme's timing model in `prediction/workers/schemes`; for keeping half of the progress
made during the overlap, Douillard et al., arXiv:2501.18512 (from memory).
"""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import ClassVar

import numpy as np

from rehearsal.simulator.analyses.learning.outer_optimizer import OuterOptimizer
from rehearsal.simulator.analyses.learning.training_task import (
    ModelReplica,
    TrainingTask,
    average_parameters,
)
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.simulator.prediction.workers.schemes.local_sgd import get_parameter_chunks
from rehearsal.topologies.graphs.ragged_arrays import FloatArray

_AverageKey = tuple[int, int, int]  # group size, group index, fragment index


class PeriodicAveraging:
    """The update rule of local SGD and DiLoCo: replicas are averaged every few steps."""

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset()

    def __init__(self, task: TrainingTask) -> None:
        """Split the parameters into the same separately averaged fragments as the simulated run."""
        sync_config = task.context.sync
        start = task.problem.start
        self._sync_config = sync_config
        self._models = [ModelReplica(task, worker) for worker in task.workers]
        fragment_fractions = [fragment.fraction for fragment in get_parameter_chunks(task.context)]
        boundaries = [
            round(end * len(start)) for end in accumulate(fragment_fractions, initial=0.0)
        ]
        self._fragments = [slice(*pair) for pair in pairwise(boundaries)]
        self._outer_parameters = start.copy()
        self._has_outer_step = sync_config.spec.has_outer_step
        self._outer_optimizers = [OuterOptimizer(task.hyperparameters) for _ in fragment_fractions]
        self._contributions: dict[_AverageKey, list[FloatArray]] = {}
        self._averages: dict[_AverageKey, FloatArray] = {}
        self._num_received: dict[_AverageKey, int] = {}
        self._num_fragment_updates = 0

    @property
    def num_updates(self) -> int:
        """Number of times that the whole model has been averaged over all workers."""
        return self._num_fragment_updates // len(self._fragments)

    @property
    def shared_parameters(self) -> FloatArray:
        """DiLoCo's outer parameters, or the mean of all replicas for local SGD."""
        return self._outer_parameters if self._has_outer_step else average_parameters(self._models)

    def prefetch(self, worker: int, end_step: int) -> None:
        """Queue the worker's local steps up to `end_step` for batched gradient computation."""
        self._models[worker].prefetch(end_step)

    def handle_event(self, event: ParameterEvent) -> None:
        """Run the worker's local steps, then contribute to or receive an average."""
        model = self._models[event.worker]
        group_size = self._group_size(event.steps)
        model.advance(event.steps)
        average_key = group_size, event.worker // group_size, event.target
        if event.kind == "join":
            contributions = self._contributions.setdefault(average_key, [])
            contributions.append(model.parameters[self._fragments[event.target]])
            if len(contributions) == group_size:
                self._averages[average_key] = np.mean(contributions, axis=0)
                self._num_received[average_key] = 0
                del self._contributions[average_key]
        elif event.kind == "take":
            self._apply_average(model, average_key)

    def _apply_average(self, model: ModelReplica, key: _AverageKey) -> None:
        """Update one parameter fragment of `model` from the completed average over workers."""
        fragment = self._fragments[key[2]]
        self._num_received[key] += 1
        parameters = model.parameters.copy()
        if self._has_outer_step:
            # Only the first receiver runs the outer step; the others reuse its result.
            if self._num_received[key] == 1:
                pseudo_gradient = self._outer_parameters[fragment] - self._averages[key]
                self._outer_parameters[fragment] -= self._outer_optimizers[key[2]](pseudo_gradient)
            local_weight = 0.5 if self._sync_config.overlap_steps else 0.0
            outer = self._outer_parameters[fragment]
            parameters[fragment] = outer + local_weight * (parameters[fragment] - outer)
        else:
            parameters[fragment] = self._averages[key]
        model.parameters = parameters
        # Only an average over all workers counts as an update; a group never reaches this count.
        if self._num_received[key] == len(self._models):
            self._num_fragment_updates += 1

    def _group_size(self, step: int) -> int:
        """Return the number of workers that average together after `step`."""
        sync_config = self._sync_config
        num_workers = len(self._models)
        is_global = step // sync_config.period % sync_config.global_period == 0
        return num_workers if is_global else num_workers // (sync_config.groups or num_workers)
