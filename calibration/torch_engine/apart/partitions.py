"""Parameter-server traffic of model-parallel replicas, as in DistBelief.

Every partition (device) of a replica sends its own gradients straight to the servers
that store those parameters, and pulls from them. The first device alone sends the
requests. The ledger counts a replica's transfer to or from one server once.

Source: Dean et al., Large Scale Distributed Deep Networks, NIPS 2012, section 4.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from rehearsal.calibration.torch_engine.apart.division import Run
from rehearsal.calibration.torch_engine.apart.lines import PULL, PUSH, Lines
from rehearsal.calibration.torch_engine.apart.together import Together
from rehearsal.calibration.torch_engine.carried import count as count_message
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes
from rehearsal.calibration.torch_engine.processes.rank import new_group
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import Pattern


class Feed(NamedTuple):
    """A connection between one partition and one server; `peer` is the other end."""

    peer: int
    group: dist.ProcessGroup

    def send(self, values: Tensor) -> dist.Work | None:
        """Start a send, unless it is empty."""
        return dist.isend(values, self.peer, self.group) if len(values) else None

    def receive(self, values: Tensor) -> dist.Work | None:
        """Start a receive, unless it is empty."""
        return dist.irecv(values, self.peer, self.group) if len(values) else None


def connect_partitions(whole: Plan, groups: Groups) -> list[Feed]:
    """This process's feeds, to every server or to every device; all create them."""
    devices = range(whole.world_size)
    feeds = []
    for both in product(devices, range(len(devices), num_processes(whole))):
        group = new_group(both, backend="gloo")
        if groups.rank in both:
            groups.carriers.add(group.group_name)
            feeds.append(Feed(both[groups.rank == both[0]], group))
    return feeds


class Partition(Together):
    """The client of one device, whose vectors hold the elements that it owns."""

    def __init__(self, lines: Lines, control: dist.ProcessGroup, feeds: Sequence[Feed]) -> None:
        """Keep the connections; `control` is the group of the replica's devices."""
        super().__init__(lines, control, control)
        self._feeds, self._devices = feeds, control.size()
        self._selected: list[Tensor] = []

    def announce(self, indices: Tensor) -> None:
        """Tell each server which of its elements this device owns.

        Args:
            indices: of the owned elements in the flattened whole model.
        """
        for feed, runs in zip(self._feeds, self._lines.division.held, strict=True):
            selected, on_server = _stored(indices, runs)
            self._selected.append(selected)
            _wait([feed.send(torch.tensor([len(selected)])), feed.send(on_server)])

    @override
    def push(self, numbers: Tensor, count: int = 1) -> None:
        """Start sending each server the elements that it stores."""
        self.settle()
        numbers = numbers.to("cpu", self._lines.pushed)
        for line in self._lines.own:
            self._sent += [line.begin_to_say(PUSH, count, 0), line.begin_to_hear(1)[1]]
        for feed, selected in zip(self._feeds, self._selected, strict=True):
            part = numbers[selected]
            self._track("push", part, feed.send(part))

    @override
    def begin_to_pull(self, like: Tensor, updates: int = 0) -> None:
        """Start receiving this device's elements from each server."""
        self._coming = torch.empty(like.shape, dtype=self._lines.pulled)
        self._sent += [line.begin_to_say(PULL, updates, 0) for line in self._lines.own]
        parts = self._coming.split([len(each) for each in self._selected])
        for feed, part in zip(self._feeds, parts, strict=True):
            self._track("pull", part, feed.receive(part))

    @override
    def pulled(self) -> Tensor:
        """The requested elements in this device's order, once they have arrived."""
        self.settle()
        ordered = torch.empty_like(self._coming)
        ordered[torch.cat(self._selected)] = self._coming
        return ordered

    def _track(self, pattern: Pattern, part: Tensor, work: dist.Work | None) -> None:
        count_message(pattern, "data", self._devices, self._devices * part.nbytes)
        if work is not None:
            self._sent.append(work)


class PartitionChannel:
    """A server's end of the feeds of one replica; see `Channel`."""

    def __init__(self, feeds: Sequence[Feed], dtype: torch.dtype) -> None:
        """Receive each partition's `announce`; pushes arrive in `dtype`."""
        self._feeds, self._dtype = feeds, dtype
        self._indices = []
        for feed in feeds:
            length = torch.empty(1, dtype=torch.int64)
            _wait([feed.receive(length)])
            self._indices.append(torch.empty(int(length), dtype=torch.int64))
            _wait([feed.receive(self._indices[-1])])

    def receive(self) -> Tensor:
        """One push, assembled from all partitions."""
        parts = [torch.empty(len(each), dtype=self._dtype) for each in self._indices]
        _wait(list(map(Feed.receive, self._feeds, parts)))
        arrived = torch.cat(parts)
        return torch.empty_like(arrived).index_copy_(0, torch.cat(self._indices), arrived)

    def send(self, values: Tensor) -> None:
        """Send every partition its elements of the server's shard."""
        parts = [values[each] for each in self._indices]
        _wait(list(map(Feed.send, self._feeds, parts)))


def _stored(indices: Tensor, runs: Sequence[Run]) -> tuple[Tensor, Tensor]:
    """Which of some indices lie in a server's runs, and where in its shard."""
    selected, on_server, offset = [indices[:0]], [indices[:0]], 0
    for begin, end in runs:
        selected.append(((indices >= begin) & (indices < end)).nonzero().flatten())
        on_server.append(indices[selected[-1]] - begin + offset)
        offset += end - begin
    return torch.cat(selected), torch.cat(on_server)


def _wait(works: Sequence[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()
