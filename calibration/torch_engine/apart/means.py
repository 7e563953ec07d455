"""Local SGD and DiLoCo for real; `prediction/runs/schemes/periodic_means.py` has both.

Each fragment has common parameters, which all workers know. They take an outer step
along the mean of what workers have changed, and every worker goes on from there. Under
local SGD that step is the mean itself.

Source: Douillard et al., arXiv:2311.08105, for DiLoCo's outer step; what is kept during
    an overlap: arXiv:2501.18512 (from memory).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.apart.exchange import Exchange, read, write
from rehearsal.calibration.torch_engine.apart.ownership import Owned
from rehearsal.calibration.torch_engine.apart.states import Moved
from rehearsal.calibration.torch_engine.compression.payloads import begin_sum
from rehearsal.calibration.torch_engine.compression.reductions import Pending
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.tables.schemes import (
    OUTER_MOMENTUM,
    OUTER_RATE,
    synchronous_periods,
)

_KEPT = 0.5  # of what a worker has learnt while a mean was on its way


def outer_step(keys: SynchronizationSection, common: nn.Parameter) -> torch.optim.Optimizer:
    """Optimizer that moves common parameters along the mean change of workers."""
    if not keys.spec.has_outer_step:
        return torch.optim.SGD([common], lr=1.0)
    return torch.optim.SGD([common], lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)


class Fragment(NamedTuple):
    """Parameters that are sent as one.

    Fields:
        due, taken: steps of a period after which they are, and their mean is [1].
        common: their numbers, as of the last exchange.
        outer: optimizer that moves them.
    """

    due: int
    taken: int
    common: nn.Parameter
    outer: torch.optim.Optimizer


class PostLocal:
    """Means of all in every step at first, and periodic ones afterwards."""

    def __init__(self, keys: SynchronizationSection, each: Exchange, later: Exchange) -> None:
        """Begin with the first.

        Args:
            keys: of the plan.
            each: takes a mean in every step.
            later: takes them as the plan says.
        """
        self._steps = keys.cycle_steps
        self._early = self._steps * synchronous_periods(keys)
        self._each, self._later = each, later

    def __call__(self, steps: int) -> None:
        """Take the mean that is due."""
        is_early = (steps - 1) % self._steps < self._early
        (self._each if is_early else self._later)(steps)


class GroupMeans:
    """Means on two levels: groups of neighbours take theirs, at times all do."""

    def __init__(
        self,
        keys: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        group: dist.ProcessGroup,
        own: dist.ProcessGroup,
    ) -> None:
        """Note what all workers begin with.

        Args:
            keys: of the plan.
            parameters: of this worker, the same as those of the others.
            group: of all workers.
            own: of this worker's neighbours.
        """
        self._keys, self._parameters, self._own_group = keys, parameters, own
        self._of_all = Means(keys, parameters, group)
        self._of_group = Means(keys, parameters, own)

    def __call__(self, steps: int) -> None:
        """Take the mean that is due; after one of all, groups begin from there."""
        if steps % (self._keys.period * self._keys.global_period):
            self._of_group(steps)
            return
        self._of_all(steps)
        self._of_group = Means(self._keys, self._parameters, self._own_group)


class Means:
    """One worker's exchanges; see `Exchange`."""

    def __init__(
        self,
        keys: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        group: dist.ProcessGroup,
    ) -> None:
        """Note what all workers begin with.

        Args:
            keys: of the plan.
            parameters: of this worker, the same as those of the others.
            group: of all workers.
        """
        self._period, self._parameters, self._group = keys.period, parameters, group
        devices = parameters.devices if isinstance(parameters, Owned) else 1
        self._sum = partial(begin_sum, keys.payload, group, devices)
        count = keys.fragments
        self._fragments = []
        for number, numbers in enumerate(read(parameters).tensor_split(count)):
            common = nn.Parameter(numbers.clone())
            outer = outer_step(keys, common)
            due = max(keys.period * (number + 1) // count, 1)
            taken = (due + keys.overlap_steps - 1) % keys.period + 1
            self._fragments.append(Fragment(due, taken, common, outer))
        self._sizes = [fragment.common.numel() for fragment in self._fragments]
        self._kept = _KEPT if keys.overlap_steps else 0.0
        self._sums: dict[int, tuple[torch.Tensor, Pending]] = {}

    def __call__(self, steps: int) -> None:
        """Begin the means that are due, and take those that should be there."""
        done = (steps - 1) % self._period + 1
        if all(done not in fragment[:2] for fragment in self._fragments):
            return
        numbers = read(self._parameters)
        parts = numbers.split(self._sizes)
        for place, (fragment, own) in enumerate(zip(self._fragments, parts, strict=True)):
            is_late = fragment.due != fragment.taken
            if is_late and fragment.taken == done and place in self._sums:
                self._take(place, own)
            if fragment.due == done:
                self._sums[place] = self._begun(fragment, own)
                if not is_late:
                    self._take(place, own)
        write(self._parameters, numbers)

    def begin(self) -> None:
        """Begin the mean of all parameters, whichever is due."""
        parts = read(self._parameters).split(self._sizes)
        for place, own in enumerate(parts):
            self._sums[place] = self._begun(self._fragments[place], own)

    def take(self) -> None:
        """Take the means that have begun, if any has."""
        if self._sums:
            numbers = read(self._parameters)
            for place, own in enumerate(numbers.split(self._sizes)):
                self._take(place, own)
            write(self._parameters, numbers)

    @property
    def outer(self) -> Moved:
        """Optimizers of the outer steps, with what they move."""
        return [(fragment.outer, [fragment.common]) for fragment in self._fragments]

    def settle(self) -> None:
        """Wait for the means under way."""
        for _, under_way in self._sums.values():
            under_way.wait()

    def close(self) -> None:
        """Leave no mean under way, which others may wait for."""
        self.settle()

    def _begun(self, fragment: Fragment, own: torch.Tensor) -> tuple[torch.Tensor, Pending]:
        """Mean change of all workers, as soon as it is there."""
        return self._sum((fragment.common.detach() - own) / self._group.size())

    def _take(self, place: int, own: torch.Tensor) -> None:
        """Move common parameters along a mean change, and own ones to them."""
        (sent, under_way), fragment = self._sums.pop(place), self._fragments[place]
        under_way.wait()
        fragment.common.grad = sent.to(own.dtype)
        fragment.outer.step()
        common = fragment.common.detach()
        own.copy_(common + self._kept * (own - common))
