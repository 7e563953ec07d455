"""Record a rank's communication, FLOPs and tensor memory at the dispatcher.

A dispatch mode sees every operation, including the collectives of DDP, FSDP, DTensor and
pipelining. It knows nothing of the plan. It adds overhead, so timed steps run without it.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from fractions import Fraction
from threading import get_ident
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.utils.flop_counter import flop_registry
from typing_extensions import override

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.private_api.torch_api import (
    TorchDispatchMode,
    active_fake_mode,
    get_graph_task_id,
    get_local_tensor,
    get_overload_packet,
    get_schema,
    get_storage_id,
    resolve_process_group,
    tree_leaves,
)
from rehearsal.calibration.backend.training.training_task import CommStats
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.units import Bytes, Flop

# Each operator's pattern, and the argument that has NCCL's message size.
COMM_OPS: dict[str, tuple[str, str]] = {
    "c10d.allreduce_": ("all-reduce", "tensors"),
    "c10d.allreduce_coalesced_": ("all-reduce", "tensors"),
    "c10d._allgather_base_": ("all-gather", "output_tensor"),
    "c10d.allgather_": ("all-gather", "output_tensors"),
    "c10d.allgather_into_tensor_coalesced_": ("all-gather", "outputs"),
    "c10d._reduce_scatter_base_": ("reduce-scatter", "input_tensor"),
    "c10d.reduce_scatter_": ("reduce-scatter", "input_tensors"),
    "c10d.reduce_scatter_tensor_coalesced_": ("reduce-scatter", "inputs"),
    "c10d.broadcast_": ("broadcast", "tensors"),
    "c10d.reduce_": ("reduce", "tensors"),
    "c10d.alltoall_base_": ("all-to-all", "input"),
    "c10d.alltoall_": ("all-to-all", "input_tensors"),
    "c10d.send": ("send", "tensors"),
    "_c10d_functional.all_reduce": ("all-reduce", "input"),
    "_c10d_functional.all_reduce_": ("all-reduce", "input"),
    "_c10d_functional.all_reduce_coalesced": ("all-reduce", "inputs"),
    "_c10d_functional.all_gather_into_tensor": ("all-gather", ""),
    "_c10d_functional.reduce_scatter_tensor": ("reduce-scatter", "input"),
    "_c10d_functional.all_to_all_single": ("all-to-all", "input"),
    "_c10d_functional.broadcast": ("broadcast", "input"),
    "_c10d_functional.broadcast_": ("broadcast", "input"),
}
_IGNORED_OPS = {
    "c10d.recv_",  # counted where they are sent
    "c10d.recv_any_source_",
    "_c10d_functional.wait_tensor",
    "_c10d_functional._wrap_tensor_autograd",
}

_PARAMETER_SERVER_OPS = {"c10d.send": "push", "c10d.recv_": "pull"}
"""The patterns of a worker's sends and receives in a server group."""
_LIFT_FRESH = torch.ops.aten.lift_fresh.default
"""Dispatched by `torch.tensor`. Its schema declares a view, but the memory is new."""


class Recorder(TorchDispatchMode):
    """A dispatch mode that counts a rank's collectives, FLOPs and live tensor memory.

    Fields:
        axis_by_group_name: Parallelism axis of each process group.
        transport_group_names: Groups whose sends implement a custom collective. They add to
            `transport_bytes`, not to `comm_stats`.
        server_group_names: Groups that connect this worker to parameter servers.
        flop: FLOPs of GEMMs and convolutions, by torch's formulas.
    """

    def __init__(
        self,
        axis_by_group_name: Mapping[str, Axis],
        transport_group_names: Collection[str] = (),
        server_group_names: Collection[str] = (),
    ) -> None:
        super().__init__()
        self.axis_by_group_name = axis_by_group_name
        self.transport_group_names = transport_group_names
        self.server_group_names = server_group_names
        self.transport_bytes: Bytes = 0
        self.flop: Flop = 0
        self.live_bytes: Bytes = 0
        self.peak_bytes: Bytes = 0
        self._thread_id = get_ident()
        self._storage_bytes: dict[int, Bytes] = {}
        self._message_sizes: dict[tuple[str, Axis, int], list[int | Fraction]] = defaultdict(list)

    def track_tensors(self, tensors: Any) -> None:
        """Add the storages of existing tensors to the count of live tensor bytes."""
        for tensor in tree_leaves(tensors):
            if isinstance(tensor, torch.Tensor) and not tensor.is_meta:
                self._track_storage(get_storage(tensor))

    @property
    def comm_stats(self) -> tuple[CommStats, ...]:
        """Bytes and call counts of the messages that this rank took part in."""
        return tuple(
            CommStats(*message_kind, sum(sizes), len(sizes))
            for message_kind, sizes in sorted(self._message_sizes.items())
        )

    @property
    def message_sizes(self) -> Mapping[tuple[str, Axis, int], Sequence[int | Fraction]]:
        """The bytes of each message, by pattern, axis and group size."""
        return self._message_sizes

    def restart(self) -> None:
        """Discard the messages, FLOPs and peak so far. Live tensors stay counted."""
        self._message_sizes = defaultdict(list)
        self.transport_bytes = self.flop = 0
        self.peak_bytes = self.live_bytes

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record one operation and run it."""
        if any(issubclass(tensor_type, DTensor) for tensor_type in types):
            return NotImplemented  # DTensor redispatches on the local tensors
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if active_fake_mode():  # DTensor infers a shape, on tensors of the global size
            return result
        overload_packet = get_overload_packet(func)
        op_name = str(overload_packet)
        if overload_packet in flop_registry:
            self.flop += flop_registry[overload_packet](*args, **kwargs, out_val=result)
        if op_name.startswith(("c10d.", "_c10d_functional")):
            self._record_communication(op_name, func, args, kwargs, result)
        self._track_result(func, result)
        return result

    def _track_result(self, func: Any, result: Any) -> None:
        """Count an op's output as live memory, unless it is one of Gloo's staging copies.

        NCCL has no such copies. Gloo makes them on its own threads, or inside a
        collective, where they first show as the base of a view.
        """
        is_backward = get_graph_task_id() >= 0
        # On CUDA, the backward pass runs on autograd's own thread.
        if get_ident() != self._thread_id and not is_backward:
            return
        if getattr(func, "is_view", False) and func is not _LIFT_FRESH:
            return
        previous_live = self.live_bytes
        previous_peak = self.peak_bytes
        self.track_tensors(result)
        if _is_in_place(func):
            # An untracked in-place target, such as a DDP bucket, existed all along.
            self.peak_bytes = previous_peak + max(self.live_bytes - previous_live, 0)

    def _record_communication(
        self, name: str, func: Any, args: Any, kwargs: Any, result: Any
    ) -> None:
        argument_names = [argument.name for argument in get_schema(func).arguments]
        arguments = {**dict(zip(argument_names, args, strict=False)), **kwargs}
        if (
            name in _PARAMETER_SERVER_OPS
            and _get_call_group(arguments).group_name in self.server_group_names
        ):
            self.record_message(
                _PARAMETER_SERVER_OPS[name], "data", 1, _nbytes(arguments["tensors"])
            )
            return
        if name in _IGNORED_OPS:
            return
        if name not in COMM_OPS:
            raise ExecutionError(f"cannot record the communication of {name}")
        pattern, message_argument = COMM_OPS[name]
        group = _get_call_group(arguments)
        if group.group_name in self.transport_group_names:
            self.transport_bytes += _nbytes(arguments[message_argument])
            return
        axis = self.axis_by_group_name.get(group.group_name)
        if axis is None and group.size() == 1:  # it sends nothing
            return
        if axis is None:
            raise ExecutionError(
                f"{name} ran in a process group that belongs to no parallelism dimension"
            )
        num_bytes = _nbytes(arguments[message_argument] if message_argument else result)
        if pattern == "send" and axis == "context":
            pattern = "neighbour-exchange"  # the simultaneous sends form one message
        group_size = 1 if pattern == "send" else group.size()
        self.record_message(pattern, axis, group_size, num_bytes)

    def record_message(
        self, pattern: str, axis: Axis, group_size: int, num_bytes: int | Fraction
    ) -> None:
        """Record one collective or message, which may be implemented by many sends.

        Args:
            group_size: Number of ranks that record this same message.
        """
        self._message_sizes[pattern, axis, group_size].append(num_bytes)

    def make_rollback(self) -> Callable[[], None]:
        """Return a function that discards all messages recorded from now on."""
        num_messages_by_kind = {
            message_kind: len(sizes) for message_kind, sizes in self._message_sizes.items()
        }

        def roll_back() -> None:
            earlier_messages = {
                message_kind: self._message_sizes[message_kind][:num_messages]
                for message_kind, num_messages in num_messages_by_kind.items()
            }
            self._message_sizes = defaultdict(list, earlier_messages)

        return roll_back

    @contextmanager
    def track_resizes(self) -> Iterator[None]:
        """Also count storages that are resized in place, which no operator shows.

        That is how FSDP frees and restores all-gathered parameters.
        """
        original_resize = torch.UntypedStorage.resize_

        def tracked_resize(storage: torch.UntypedStorage, size: int) -> Any:
            result = original_resize(storage, size)
            self._track_storage(storage)
            return result

        torch.UntypedStorage.resize_ = tracked_resize
        try:
            yield
        finally:
            torch.UntypedStorage.resize_ = original_resize

    def _track_storage(self, storage: torch.UntypedStorage) -> None:
        """Count a storage's current size as live memory until the storage is freed."""
        address = get_storage_id(storage)
        # A strong reference would keep the storage alive and inflate the peak.
        if address not in self._storage_bytes:
            weakref.finalize(storage, self._untrack_storage, address)
        num_bytes = storage.nbytes()
        self.live_bytes += num_bytes - self._storage_bytes.get(address, 0)
        self._storage_bytes[address] = num_bytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def _untrack_storage(self, address: int) -> None:
        self.live_bytes -= self._storage_bytes.pop(address)


class RecordingSender(Protocol):
    """An object that reports its sends to a `Recorder`, which cannot intercept them.

    Fields:
        recorder: None except in the step whose communication is being counted.
    """

    recorder: Recorder | None


def get_storage(tensor: torch.Tensor) -> torch.UntypedStorage:
    """Return the storage of a tensor, or of a DTensor's local shard."""
    if isinstance(tensor, DTensor):
        tensor = get_local_tensor(tensor)
    return tensor.untyped_storage()


def _nbytes(tensors: Any) -> int:
    return sum(tensor.nbytes for tensor in tree_leaves(tensors))


def _is_in_place(func: Any) -> bool:
    """Return whether an operation writes its result into one of its arguments."""
    returns = schema.returns if (schema := get_schema(func)) else ()
    is_written = (result.alias_info and result.alias_info.is_write for result in returns)
    return bool(returns) and all(is_written) and "resize" not in func.__name__


def _get_call_group(arguments: Mapping[str, Any]) -> dist.ProcessGroup:
    """Return a call's process group, which may be passed boxed or by name."""
    group = arguments.get("process_group", arguments.get("group_name"))
    if isinstance(group, str):
        return resolve_process_group(group)
    if isinstance(group, dist.ProcessGroup):
        return group
    return dist.ProcessGroup.unbox(group)
