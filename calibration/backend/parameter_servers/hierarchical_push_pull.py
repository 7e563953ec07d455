"""Push gradients up and pull parameters down a hierarchy of reduction levels.

Within a node, gradients are summed on the host (its CPU process), or each tensor on the device that
owns it. Those sums are then pushed across nodes to the servers. Every level uses the simulator's
`push` and `pull` algorithms.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from rehearsal.calibration.backend.communication.p2p_collectives import (
    BlockTransfer,
    P2PCommunicator,
    P2PRound,
    PendingRound,
    build_rank_rounds,
    start_round,
)
from rehearsal.calibration.backend.parameter_servers.tensor_slices import (
    TensorSlices,
    select_slices,
    total_length,
    write_slices,
)
from rehearsal.calibration.backend.timelines.activity_log import log_done, log_join
from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS, CollectiveOptions
from rehearsal.simulator.primitives.workload import Pattern


class ServerGroups(NamedTuple):
    """Two process groups of all workers and servers, so that a link is used in both directions.

    A Gloo receiver announces itself to the sender. On one connection, that announcement would wait
    behind the data that flows the other way.
    """

    push: ProcessGroup
    pull: ProcessGroup


class ReductionLevel(NamedTuple):
    """One stage of gradient reduction, within a node or across nodes, as a process sees it.

    At each level, "workers" send gradients and "servers" sum them.

    Fields:
        communicator: Connects the workers, followed by any dedicated servers.
        pull_group: Replaces the communicator's process group for pulls.
        is_colocated: Whether the first `num_servers` workers are also the servers.
        split_by_server: Returns the slices that each server sums.
        device: Where the messages and sums are. Only a level among workers can be on their GPUs.
    """

    communicator: P2PCommunicator
    pull_group: ProcessGroup
    num_workers: int
    num_servers: int
    is_colocated: bool
    split_by_server: Callable[[TensorSlices], list[TensorSlices]]
    device: str = "cpu"

    @property
    def is_worker(self) -> bool:
        """Whether this process pushes gradients and pulls parameters at this reduction level."""
        return self.communicator.rank < self.num_workers

    @property
    def server_index(self) -> int | None:
        """This process's index among the servers, or None if it is not a server."""
        first_server = 0 if self.is_colocated else self.num_workers
        index = self.communicator.rank - first_server
        return index if 0 <= index < self.num_servers else None

    def start(
        self,
        pattern: Literal["push", "pull"],
        slices_by_server: list[TensorSlices],
        blocks: list[Tensor],
    ) -> PendingRound:
        """Start this process's sends and receives of a push or pull, omitting empty messages."""
        options = CollectiveOptions(num_servers=self.num_servers, is_colocated=self.is_colocated)
        num_elements = float(sum(map(total_length, slices_by_server)))
        algorithm = COLLECTIVE_ALGORITHMS[pattern, "sharded"]
        rounds = build_rank_rounds(
            algorithm, self.num_workers, num_elements, options, self.communicator.rank
        ).rounds
        sends, receives = rounds[0] if rounds else P2PRound((), ())
        sends = _drop_empty(sends, slices_by_server)
        receives = _drop_empty(receives, slices_by_server)
        communicator = replace(self.communicator, logged_as=pattern)
        if pattern == "pull":
            communicator = replace(communicator, group=self.pull_group)
        return start_round(P2PRound(sends, receives), blocks, communicator)


PushRoute = Sequence[ReductionLevel]
"""A process's levels from the devices upwards, up to the first at which it is not a server."""


def sum_on_devices(route: PushRoute, group: ProcessGroup, device: str) -> PushRoute:
    """Return a worker's route with its first level in `device` memory, sending over `group`."""
    intra_node, *upper_levels = route
    # Under NCCL, a timeout of its own would block the host.
    communicator = replace(intra_node.communicator, group=group, timeout=None)
    on_devices = intra_node._replace(communicator=communicator, pull_group=group, device=device)
    return on_devices, *upper_levels


class PendingTransfer:
    """A gradient push or parameter pull in progress; `finish` runs its remaining levels."""

    def __init__(self, op: Pattern, steps: Generator[None, None, Tensor | None]) -> None:
        self._steps = steps
        self._join = log_join({op: 0.0})  # a synchronous timeline takes its sizes from the ledger
        # Run to the first `yield`, which posts the messages of the first level.
        next(steps)

    def finish(self) -> Tensor | None:
        """Run the remaining reduction levels; return the gradient sums or pulled parameters."""
        while True:
            try:
                next(self._steps)
            except StopIteration as stop:
                log_done(self._join)
                result: Tensor | None = stop.value
                return result


def push(
    route: PushRoute, values: Tensor | None, slices: TensorSlices, dtype: torch.dtype
) -> Generator[None, None, Tensor | None]:
    """Sum gradients level by level toward the servers; return this process's sums, if any.

    Args:
        values: The local gradients. None on a process that only sums.
    """
    for level in route:
        slices_by_server = level.split_by_server(slices)
        values = None if values is None else values.to(level.device)
        blocks = [
            torch.zeros(total_length(server_slices), dtype=dtype, device=level.device)
            if values is None
            else select_slices(values, slices, server_slices)
            for server_slices in slices_by_server
        ]
        pending = level.start("push", slices_by_server, blocks)
        yield
        pending.finish()
        if level.server_index is None:
            return None
        values = blocks[level.server_index]
        slices = slices_by_server[level.server_index]
    return values


def pull(
    route: PushRoute, values: Tensor | None, slices: TensorSlices, dtype: torch.dtype
) -> Generator[None, None, Tensor | None]:
    """Pass parameters level by level from the servers; return them if this is a worker.

    Args:
        values: The parameters that this process owns, if any.
    """
    levels: list[tuple[ReductionLevel, TensorSlices, list[TensorSlices]]] = []
    level_slices = slices
    for level in route:
        slices_by_server = level.split_by_server(level_slices)
        levels.append((level, level_slices, slices_by_server))
        if level.server_index is not None:
            level_slices = slices_by_server[level.server_index]
    for level, level_slices, slices_by_server in reversed(levels):
        blocks = [
            torch.empty(total_length(server_slices), dtype=dtype, device=level.device)
            for server_slices in slices_by_server
        ]
        if level.server_index is not None and values is not None:
            blocks[level.server_index] = values.to(level.device)
        pending = level.start("pull", slices_by_server, blocks)
        yield
        pending.finish()
        if not level.is_worker:
            return None
        values = torch.empty(total_length(level_slices), dtype=dtype, device=level.device)
        for block, server_slices in zip(blocks, slices_by_server, strict=True):
            write_slices(values, level_slices, block, server_slices)
    return values


def get_owned_slices(route: PushRoute, slices: TensorSlices) -> TensorSlices:
    """Return the slices whose gradient sums end up on this process."""
    for level in route:
        if level.server_index is None:
            return ()
        slices = level.split_by_server(slices)[level.server_index]
    return slices


def is_send_only(route: PushRoute) -> bool:
    """Return whether this process only sends during a push, so that it can pull at once."""
    return len(route) == 1 and route[0].server_index is None


def _drop_empty(
    messages: tuple[BlockTransfer, ...], slices_by_server: list[TensorSlices]
) -> tuple[BlockTransfer, ...]:
    return tuple(
        message
        for message in messages
        if any(total_length(slices_by_server[k]) for k in message.blocks)
    )
