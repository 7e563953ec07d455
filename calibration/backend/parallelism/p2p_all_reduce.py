"""All-reduce gradients or parameters with the predicted algorithm and rank order.

On a network topology or with a named algorithm, the run must send the simulated messages, so
point-to-point sends replace the backend's all-reduce, unless NCCL can run it. They overlap with the
backward pass on a background thread, or on a separate GPU stream.

Limits: one all-reduce runs at a time. A size that was not simulated, such as one of DDP's initial
buckets, runs like the nearest one. The backend still handles a ring that is split over NICs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
    run_predicted_collective,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.processes.rank_loop import new_group
from rehearsal.calibration.backend.training.training_task import ProfiledSpan
from rehearsal.calibration.devices import get_device
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder


class GradientTransport:
    """Runs all-reduces and batches of sends one after the other, while the rank computes.

    Fields:
        recorder: Counts the all-reduces of one measured step; None at other times.
    """

    def __init__(self, message_layouts: Iterable[MessageLayout], groups: ProcessGroups) -> None:
        """Create the process group; all ranks must call this together."""
        self._specs: dict[tuple[str, frozenset[int]], list[tuple[MessageLayout, DeviceGroup]]] = {}
        self._rank = dist.get_rank()  # not `groups.rank`, which counts from 0 in each worker
        self._groups = groups
        for message_layout in message_layouts:
            for group in (group for group in message_layout.groups if self._rank in group):
                specs = self._specs.setdefault((message_layout.pattern, frozenset(group)), [])
                specs.append((message_layout, group))
        self._group = new_group()  # isolates these messages from all others
        self._device = None if groups.device == "cpu" else get_device(groups.device)
        if self._device is not None:
            groups.transport_group_names.add(self._group.group_name)
            # NCCL needs all ranks in a group's first call, which a batch may not have.
            dist.all_reduce(torch.zeros(1, device=groups.device), group=self._group)
        self._executor = ThreadPoolExecutor(max_workers=1)
        self.recorder: Recorder | None = None
        self.gpu_algorithms: set[str] = set()  # those that have replaced NCCL's all-reduce
        self._spans: list[ProfiledSpan] = []  # by `time.perf_counter`

    def handles(self, group: dist.ProcessGroup, pattern: str = "all-reduce") -> bool:
        """Return whether the simulated step has such a collective in `group`."""
        return (pattern, _get_ranks(group)) in self._specs

    def start_all_reduce(self, tensor: Tensor, group: dist.ProcessGroup) -> Future[Tensor]:
        """Start an in-place all-reduce of a flat tensor, and return its future."""
        return self.start("all-reduce", partial(self._all_reduce, tensor, group), tensor)

    def start_all_gather(self, tensor: Tensor, group: dist.ProcessGroup) -> Future[Tensor]:
        """Start filling a flat tensor, of whose `tensor_split` each rank has its own part."""
        return self.start("all-gather", partial(self.all_gather, tensor, group), tensor)

    def start_exchange(
        self, receives: Sequence[tuple[int, Tensor]], sends: Sequence[tuple[int, Tensor]]
    ) -> Future[Tensor]:
        """Start one batch of `(global rank, tensor)` messages. Keep the tensors until it ends."""
        ranks = range(self._group.size())
        _, tensor = (receives or sends)[0]
        peers = P2PCommunicator(
            group_ranks=ranks, rank=self._rank, group=self._group, timeout=None, logged_as="send"
        )
        return self.start(
            "send", lambda: peers.wait(peers.batch_isend_irecv(receives, sends)), tensor
        )

    def start(self, name: str, run: Callable[[], None], tensor: Tensor) -> Future[Tensor]:
        """Queue a function that communicates, and return the future of the tensor that it fills."""
        if self._device is not None:
            # NCCL calls from two threads could be ordered differently on each rank.
            return self._device.run_on_side_stream(run, tensor)
        future: Future[Tensor] = Future()
        self._executor.submit(self._run_in_thread, name, run, tensor, future)
        return future

    def spans_since(self, since: Seconds) -> tuple[ProfiledSpan, ...]:
        """Return timeline spans of the messages that started after `since`, relative to it."""
        return tuple(
            span._replace(start=span.start - since, end=span.end - since)
            for span in self._spans
            if span.start >= since
        )

    def close(self) -> None:
        """Stop the background thread."""
        self._executor.shutdown()

    def _run_in_thread(
        self, name: str, run: Callable[[], None], tensor: Tensor, future: Future[Tensor]
    ) -> None:
        try:
            start = time.perf_counter()
            run()
            self._spans.append(ProfiledSpan(name, "communication", start, time.perf_counter()))
        except Exception as error:  # noqa: BLE001 - re-raised in the waiting thread
            future.set_exception(error)
        else:
            future.set_result(tensor)

    def _find_spec(
        self, pattern: str, tensor: Tensor, group: dist.ProcessGroup
    ) -> tuple[MessageLayout, P2PCommunicator]:
        message_layout, group_ranks = min(
            self._specs[pattern, _get_ranks(group)],
            key=lambda spec: abs(spec[0].size - tensor.nbytes),
        )
        rank = group_ranks.index(self._rank)
        peers = P2PCommunicator(group_ranks=group_ranks, rank=rank, group=self._group, timeout=None)
        return message_layout, peers

    def all_gather(self, tensor: Tensor, group: dist.ProcessGroup) -> None:
        """Run an all-gather within a function that `start` has queued."""
        shards = tensor.detach().tensor_split(group.size())
        if not self.handles(group, "all-gather"):
            dist.all_gather_into_tensor(tensor, shards[group.rank()], group=group)
            return
        message_layout, peers = self._find_spec("all-gather", tensor, group)
        own = shards[group.rank()]
        width = len(shards[0])
        padded = torch.nn.functional.pad(own, (0, width - len(own)))
        rows = run_predicted_collective(message_layout, padded, peers).view(-1, width)
        for rank, row in zip(peers.group_ranks, rows, strict=True):
            shard = shards[dist.get_group_rank(group, rank)]
            shard.copy_(row[: len(shard)])

    def _all_reduce(self, tensor: Tensor, group: dist.ProcessGroup) -> None:
        if not self.handles(group):
            dist.all_reduce(tensor, group=group)
            return
        message_layout, peers = self._find_spec("all-reduce", tensor, group)
        self.gpu_algorithms |= {message_layout.algorithm} if self._device else set()
        with torch.no_grad():
            run_predicted_collective(message_layout, tensor, peers)
        if self.recorder is not None:
            axis = self._groups.axis_by_group_name[group.group_name]
            self.recorder.record_message("all-reduce", axis, group.size(), tensor.nbytes)


class TransportedGroup:
    """A process group whose all-reduces a transport runs, for code that takes only a group."""

    def __init__(self, group: dist.ProcessGroup, transport: GradientTransport) -> None:
        self._group = group
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        """Leave all other collectives to the group."""
        return getattr(self._group, name)

    def allreduce(self, tensors: list[Tensor], _options: Any) -> FutureWork:
        """Start summing the one tensor of `dist.all_reduce`."""
        future = self._transport.start_all_reduce(tensors[0].view(-1), self._group)
        return FutureWork(future.then(partial(_replace_result, tensors)))


class FutureWork(NamedTuple):
    """The `dist.Work` of a collective that completes with a future."""

    future: Future[Any]

    def wait(self) -> None:
        """Wait for the collective."""
        self.future.wait()

    def get_future(self) -> Future[Any]:
        """Return the future of the collective's tensors."""
        return self.future


def _replace_result(tensors: list[Tensor], future: Future[Tensor]) -> list[Tensor]:
    future.value()  # which raises the error of a failed collective
    return tensors


def _get_ranks(group: dist.ProcessGroup) -> frozenset[int]:
    return frozenset(dist.get_process_group_ranks(group))
