"""What a rank really sends, computes and keeps: recorded below every library.

A dispatch mode sees each operation that reaches torch's dispatcher: collectives of
DDP, FSDP, DTensor, pipelining and our own, whoever asks for them. Nothing here knows
the plan. It slows what it sees, so steps that are timed run without it.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from fractions import Fraction
from threading import get_ident
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch._guards import active_fake_mode
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry
from typing_extensions import override

from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.task import Calls
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.units import Bytes, Flop

# What each call is, and which of its arguments is the message in NCCL's convention.
_CALLS: dict[str, tuple[str, str]] = {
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
_SILENT = {
    "c10d.recv_",  # counted where they are sent
    "c10d.recv_any_source_",
    "_c10d_functional.wait_tensor",
    "_c10d_functional._wrap_tensor_autograd",
}

_SERVED = {"c10d.send": "push", "c10d.recv_": "pull"}
"""What a worker sends to servers, and receives from them."""
_LITERAL = torch.ops.aten.lift_fresh.default
"""What `torch.tensor` dispatches: a view by its schema, but of new memory."""


class Recorder(TorchDispatchMode):
    """Counts messages by pattern and axis, and the bytes of live tensors.

    Fields:
        axes: of process groups, by their names; others are refused.
        carriers: names of groups whose sends carry out messages counted as a whole.
        served: names of groups in which this worker pushes to servers, and pulls.
        carried: bytes of those sends [B].
        flop: of products and convolutions, by torch's own counts [FLOP].
        live, peak: bytes of tensors that are there now, and that were at most [B].
    """

    def __init__(
        self, axes: Mapping[str, Axis], carriers: Collection[str] = (), served: Collection[str] = ()
    ) -> None:
        super().__init__()
        self.axes, self.carriers, self.served = axes, carriers, served
        self.carried: Bytes = 0
        self.flop: Flop = 0
        self.live: Bytes = 0
        self.peak: Bytes = 0
        self._thread = get_ident()
        self._sizes: dict[int, Bytes] = {}
        self._calls: dict[tuple[str, Axis, int], list[int | Fraction]] = defaultdict(list)

    def hold(self, tensors: Any) -> None:
        """Count tensors that were there before."""
        for tensor in tree_leaves(tensors):
            if isinstance(tensor, torch.Tensor) and not tensor.is_meta:
                self._keep(storage_of(tensor))

    @property
    def calls(self) -> tuple[Calls, ...]:
        """What this rank took part in sending."""
        return tuple(
            Calls(*key, sum(sizes), len(sizes)) for key, sizes in sorted(self._calls.items())
        )

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record one operation and run it."""
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented  # it comes again, in terms of local tensors
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if active_fake_mode():  # DTensor infers a shape, on tensors of the global size
            return result
        packet = getattr(func, "_overloadpacket", func)
        name = str(packet)
        if packet in flop_registry:
            self.flop += flop_registry[packet](*args, **kwargs, out_val=result)
        if name.startswith(("c10d.", "_c10d_functional")):
            self._record(name, func, args, kwargs, result)
        self._hold_result(func, result)
        return result

    def _hold_result(self, func: Any, result: Any) -> None:
        """Count an operation's result, unless it is a staging copy of Gloo's.

        NCCL has no such copies. Gloo makes them on its own threads, or inside a
        collective, where they first show as the base of a view.
        """
        is_backward = torch._C._current_graph_task_id() >= 0  # noqa: SLF001 - CUDA's has its own thread
        if get_ident() != self._thread and not is_backward:
            return
        if getattr(func, "is_view", False) and func is not _LITERAL:
            return
        live, peak = self.live, self.peak
        self.hold(result)
        if _is_in_place(func):
            # A storage that is new here was there all along, as DDP's buckets are.
            self.peak = peak + max(self.live - live, 0)

    def _record(self, name: str, func: Any, args: Any, kwargs: Any, result: Any) -> None:
        names = [argument.name for argument in func._schema.arguments]  # noqa: SLF001 - no other way
        values = {**dict(zip(names, args, strict=False)), **kwargs}
        if name in _SERVED and _group(values).group_name in self.served:
            size = sum(tensor.nbytes for tensor in tree_leaves(values["tensors"]))
            self.count(_SERVED[name], "data", 1, size)
            return
        if name in _SILENT:
            return
        if name not in _CALLS:
            raise RunError(f"cannot record the communication of {name}")
        pattern, part = _CALLS[name]
        group = _group(values)
        if group.group_name in self.carriers:
            self.carried += sum(sent.nbytes for sent in tree_leaves(values[part]))
            return
        axis = self.axes.get(group.group_name)
        if axis is None:
            raise RunError(
                f"{name} ran in a process group that belongs to no parallelism dimension"
            )
        message = tree_leaves(values[part] if part else result)
        size = sum(tensor.nbytes for tensor in message)
        if pattern == "send" and axis == "context":
            pattern = "neighbour-exchange"  # all ranks send at once: one message of all
        members = 1 if pattern == "send" else group.size()
        self.count(pattern, axis, members, size)

    def count(self, pattern: str, axis: Axis, members: int, size: int | Fraction) -> None:
        """Count a message, such as one that is made of many sends.

        Args:
            pattern: what it does.
            axis: whose group.
            members: ranks that count the same [1].
            size: of the message [B].
        """
        self._calls[pattern, axis, members].append(size)

    def rollback(self) -> Callable[[], None]:
        """A function that removes all messages counted from now until it is called."""
        lengths = {key: len(sizes) for key, sizes in self._calls.items()}

        def roll_back() -> None:
            kept = {key: self._calls[key][:length] for key, length in lengths.items()}
            self._calls = defaultdict(list, kept)

        return roll_back

    @contextmanager
    def following_resizes(self) -> Iterator[None]:
        """Also count storages that are resized in place, which no operator shows.

        That is how FSDP frees and restores all-gathered parameters.
        """
        resize = torch.UntypedStorage.resize_

        def resized(storage: torch.UntypedStorage, size: int) -> Any:
            result = resize(storage, size)
            self._keep(storage)
            return result

        torch.UntypedStorage.resize_ = resized
        try:
            yield
        finally:
            torch.UntypedStorage.resize_ = resize

    def _keep(self, storage: torch.UntypedStorage) -> None:
        """Count a storage at its current size until it is freed."""
        address = storage._cdata  # noqa: SLF001 - what views of one storage share
        if address not in self._sizes:
            weakref.finalize(storage, self._drop, address)
        size = storage.nbytes()
        self.live += size - self._sizes.get(address, 0)
        self._sizes[address] = size
        self.peak = max(self.peak, self.live)

    def _drop(self, address: int) -> None:
        self.live -= self._sizes.pop(address)


class Sender(Protocol):
    """What counts its own messages, which the dispatcher of a step does not see.

    Fields:
        recorder: of the step that is recorded; None in others.
    """

    recorder: Recorder | None


def storage_of(tensor: torch.Tensor) -> torch.UntypedStorage:
    """The memory of a tensor, or of a DTensor's local shard; views share it."""
    if isinstance(tensor, DTensor):
        tensor = tensor._local_tensor  # noqa: SLF001 - its part, without an operation
    return tensor.untyped_storage()


def _is_in_place(func: Any) -> bool:
    """Whether an operation writes its result into memory that it was given."""
    returns = func._schema.returns if hasattr(func, "_schema") else ()  # noqa: SLF001 - no other way
    is_written = (each.alias_info and each.alias_info.is_write for each in returns)
    return bool(returns) and all(is_written) and "resize" not in func.__name__


def _group(values: Mapping[str, Any]) -> dist.ProcessGroup:
    """Group of a call: itself, boxed, or by name."""
    given = values.get("process_group", values.get("group_name"))
    if isinstance(given, str):
        return dist.distributed_c10d._resolve_process_group(given)  # noqa: SLF001 - no other way
    if isinstance(given, dist.ProcessGroup):
        return given
    return dist.ProcessGroup.unbox(given)
