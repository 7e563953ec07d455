"""What a worker of several devices asks of its servers: the first device does, for all.

The others compute the same as it, and need only what it has pulled.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from typing_extensions import override

from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.lines import Lines
from rehearsal.calibration.torch_engine.apart.plans import devices_each
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.processes.rank import new_group
from rehearsal.simulator.planning.plan import Plan


def make_words(
    whole: Plan, groups: Groups, backend: str | None = "gloo"
) -> dist.ProcessGroup | None:
    """Group of a worker's devices for what no ledger counts; None to servers.

    Args:
        whole: plan of all workers, whose processes make all such groups together.
        groups: of this process.
        backend: None for the run's own.
    """
    size = devices_each(whole)
    made = {
        first: new_group(list(range(first, first + size)), backend=backend)
        for first in range(0, whole.world_size, size)
    }
    words = made.get(groups.rank - groups.rank % size)
    if words is not None:
        groups.carriers.add(words.group_name)
    return words


class Together(Client):
    """A client on each device of a worker, of which the first alone has lines."""

    def __init__(self, lines: Lines, numbers: dist.ProcessGroup, words: dist.ProcessGroup) -> None:
        """Begin with nothing sent.

        Args:
            lines: to servers; none of these but on the first device.
            numbers: group of the worker's devices, for parameters.
            words: the same, for what no ledger counts, such as all that threads share.
        """
        super().__init__(lines)
        self._is_first = bool(lines.own)
        self._numbers, self._words = numbers, words

    @override
    def push_parts(self, parts: Sequence[torch.Tensor], count: int = 1) -> None:
        """Begin to send every server its part, once for all devices."""
        if self._is_first:
            super().push_parts(parts, count)

    @override
    def begin_to_pull(self, like: torch.Tensor, updates: int = 0) -> None:
        """Ask for all parameters, or make room for what the first device gets."""
        if self._is_first:
            super().begin_to_pull(like, updates)
        else:
            self._coming = torch.empty(like.shape, dtype=self._lines.pulled)

    @override
    def pulled(self) -> torch.Tensor:
        """The parameters asked for last, when all devices have them."""
        numbers = super().pulled()
        dist.broadcast(numbers, group=self._numbers, group_src=0)
        return numbers

    @override
    def gathered(self, numbers: torch.Tensor) -> torch.Tensor:
        """What each thread of this worker has, in rows, once all are there."""
        rows = numbers.new_empty(self._words.size() * len(numbers))
        dist.all_gather_into_tensor(rows, numbers, group=self._words)
        return rows.view(-1, len(numbers))

    @override
    def wait_for(self, step: int) -> int:
        """Wait until servers know that step of all workers; the value is the last."""
        return self._answer(super().wait_for(step) if self._is_first else 0)

    @override
    def _ask_first(self, what: int, batch: int, portion: int) -> int:
        """The coordinator's answer, on all devices."""
        own = super()._ask_first(what, batch, portion) if self._is_first else 0
        return self._answer(own)

    def _answer(self, own: int) -> int:
        """The first device's number, on all of them."""
        number = torch.tensor([own])
        dist.broadcast(number, group=self._words, group_src=0)
        return int(number)

    @override
    def meet(self) -> None:
        """Wait until all devices of all workers have come so far."""
        if self._is_first:
            super().meet()
        dist.barrier(self._words)
