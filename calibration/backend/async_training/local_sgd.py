"""Periodic parameter averaging: local SGD and DiLoCo.

Every `period` steps, local SGD averages the weights. DiLoCo keeps those of the last exchange,
`global_weights`, and averages the differences (deltas) from them. An outer optimizer steps
`global_weights` with that mean as the gradient, and workers continue from the result. Local SGD
does so only with a `payload`, whose rounding would otherwise lose small updates.

Source: Douillard et al., arXiv:2311.08105, for DiLoCo's outer step; arXiv:2501.18512 (from memory)
for mixing in local progress after an overlapped all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate

import torch
from torch import nn

from rehearsal.calibration.backend.async_training.flat_parameters import ParameterExchange
from rehearsal.calibration.backend.async_training.shard_ownership import (
    OwnedParameters,
    unpadded_shard,
)
from rehearsal.calibration.backend.compression.delta_all_reduce import start_payload_all_reduce
from rehearsal.calibration.backend.compression.reductions import PendingReduction
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    OUTER_LEARNING_RATE,
    OUTER_MOMENTUM,
    synchronous_period_fraction,
)

_LOCAL_MIX_WEIGHT = 0.5  # weight of the local parameters after an overlapped average


def build_outer_optimizer(
    sync: SynchronizationSection, global_weights: nn.Parameter
) -> torch.optim.Optimizer:
    """Build the optimizer that moves the global weights along the mean delta."""
    if not sync.spec.has_outer_step:
        # With the mean delta as its gradient, this step yields the mean of the workers.
        return torch.optim.SGD([global_weights], lr=1.0)
    # With `foreach`, the Nesterov step overwrites the gradient instead of copying it.
    return torch.optim.SGD(
        [global_weights], OUTER_LEARNING_RATE, OUTER_MOMENTUM, nesterov=True, foreach=True
    )


class PostLocalSgd:
    """Post-local SGD: average after every step at first, then periodically."""

    def __init__(
        self,
        sync: SynchronizationSection,
        every_step_averager: ParameterExchange,
        periodic_averager: ParameterExchange,
    ) -> None:
        self._cycle_steps = sync.cycle_steps
        self._num_synchronous_steps = self._cycle_steps * synchronous_period_fraction(sync)
        self._every_step_averager = every_step_averager
        self._periodic_averager = periodic_averager

    def __call__(self, steps: int) -> None:
        """Average after each step in the synchronous phase, and periodically afterwards."""
        is_synchronous_phase = (steps - 1) % self._cycle_steps < self._num_synchronous_steps
        (self._every_step_averager if is_synchronous_phase else self._periodic_averager)(steps)


class HierarchicalAverager:
    """Averages within a subgroup every period, and globally every few periods."""

    def __init__(
        self,
        sync: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        group: ReplicaGroup,
        subgroup: ReplicaGroup,
    ) -> None:
        """Snapshot the initial parameters, which must be equal on all workers."""
        self._sync = sync
        self._parameters = parameters
        self._subgroup = subgroup
        self._global_averager = PeriodicAverager(sync, parameters, group)
        self._subgroup_averager = PeriodicAverager(sync, parameters, subgroup)

    def __call__(self, steps: int) -> None:
        """Average parameters within the subgroup, or across all workers when that is due."""
        if steps % (self._sync.period * self._sync.global_period):
            self._subgroup_averager(steps)
            return
        self._global_averager(steps)
        self._subgroup_averager = PeriodicAverager(self._sync, self._parameters, self._subgroup)


class PeriodicAverager:
    """Averages one worker's parameters with all others every few steps (local SGD, DiLoCo).

    A fragment is a slice of the flattened parameters that is averaged as one message.

    Fields:
        outer_optimizers: Each fragment's optimizer with its global weights, if it needs them.
    """

    def __init__(
        self,
        sync: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        group: ReplicaGroup,
    ) -> None:
        """Snapshot the initial parameters, which must be equal on all workers."""
        self._sync = sync
        self._parameters = parameters
        self._group = group
        num_devices = parameters.num_devices if isinstance(parameters, OwnedParameters) else 1
        self._start_all_reduce = partial(start_payload_all_reduce, sync.payload, group, num_devices)
        self._pending: dict[int, tuple[torch.Tensor, PendingReduction]] = {}
        indices = range(sync.fragments if sync.spec.has_outer_step or sync.payload else 0)
        snapshots = [nn.Parameter(torch.cat(self._list_views(index))) for index in indices]
        self.outer_optimizers = [(build_outer_optimizer(sync, each), [each]) for each in snapshots]

    def __call__(self, steps: int) -> None:
        """Start or apply the parameter all-reduces that are due after this step."""
        sync = self._sync
        for index in range(sync.fragments):
            start_step = max(sync.period * (index + 1) // sync.fragments, 1)
            age = (steps - start_step) % sync.period
            if age == 0:
                self._start_average(index)
            # In the first period, an apply step can come before any average has started.
            if age == sync.overlap_steps % sync.period and index in self._pending:
                self._apply_average(index)

    def start_all(self) -> None:
        """Start the all-reduce of every parameter fragment, whether or not it is due."""
        for index in range(self._sync.fragments):
            self._start_average(index)

    def apply_pending(self) -> None:
        """Wait for the parameter all-reduces in flight, and load the averaged weights."""
        for index in list(self._pending):
            self._apply_average(index)

    def wait_pending(self) -> None:
        """Wait for the all-reduces in flight."""
        for _, pending in self._pending.values():
            pending.wait()

    def _list_views(self, index: int) -> list[torch.Tensor]:
        """Return a flat view of each parameter's elements in a fragment, as by `tensor_split`."""
        shards = [unpadded_shard(parameter).view(-1) for parameter in self._parameters]
        offsets = [*accumulate(map(len, shards), initial=0)]
        size, remainder = divmod(offsets.pop(), self._sync.fragments)
        start, end = (size * each + min(each, remainder) for each in (index, index + 1))
        pairs = zip(shards, offsets, strict=True)
        return [shard[max(start - offset, 0) : max(end - offset, 0)] for shard, offset in pairs]

    def _start_average(self, index: int) -> None:
        """Start the all-reduce that averages a fragment's weights, or their deltas."""
        values = torch.cat(self._list_views(index))
        if self.outer_optimizers:
            _, (global_weights,) = self.outer_optimizers[index]
            torch.sub(global_weights.detach(), values, out=values)
        self._pending[index] = self._start_all_reduce(values.div_(self._group.group.size()))

    def _apply_average(self, index: int) -> None:
        """Step the outer optimizer, if any, and move a fragment to the result."""
        values, pending = self._pending.pop(index)
        pending.wait()
        if self.outer_optimizers:
            optimizer, (global_weights,) = self.outer_optimizers[index]
            global_weights.grad = values.to(global_weights.dtype)
            optimizer.step()
            optimizer.zero_grad()
            values = global_weights.detach()
        views = self._list_views(index)
        for view, result in zip(views, values.split([*map(len, views)]), strict=True):
            view.lerp_(result, 1 - _LOCAL_MIX_WEIGHT if self._sync.overlap_steps else 1)
        if isinstance(self._parameters, OwnedParameters):
            self._parameters.sync_copies()
