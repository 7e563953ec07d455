"""Replace the kernels of torch's collectives with ones that fill their outputs from local data.

What torch's own fake group writes depends on the release, and its receives write nothing.
Uninitialized memory then spreads NaNs, on which a GPU draws less power and so runs faster.

Here gathers repeat the local shard, reduce-scatter and all-to-all copy local data, and a receive
copies the last tensor sent. All-reduce leaves the local term. Eager, functional and compiled
collectives all reach these kernels, so they are counted here too, without a dispatch mode.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import cycle
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.backend.measuring.dispatch_recorder import COMM_OPS
from rehearsal.calibration.backend.private_api.torch_api import (
    FakeWork,
    create_work_from_future,
    get_schema,
)
from rehearsal.calibration.devices import Device

_RECEIVES = ("recv_", "recv_any_source_")
_UNCOUNTED_OPS = (*_RECEIVES, "allgather_coalesced_", "gather_", "scatter_")
_NUM_RANDOM_VALUES = 65_521  # a prime, so that the rows of a matrix differ
_RANDOM_STD = 0.02  # as of initial weights


class CollectiveCounts:
    """What the fake collectives of one step did.

    Fields:
        calls: By pattern, group size and message size.
        group_calls: The same, with the name of the process group in place of its size.
        copies: By the bytes written, and whether the copy ran on a side stream.
    """

    def __init__(self, device: Device) -> None:
        self.calls: Counter[tuple[str, int, int]] = Counter()
        self.group_calls: Counter[tuple[str, str, int]] = Counter()
        self.copies: Counter[tuple[int, bool]] = Counter()
        self._device = device
        self._compute_stream = device.current_stream()

    def record(self, name: str, arguments: dict[str, Any], written: list[int]) -> None:
        """Count a call of an operator, given the bytes that it wrote to each output."""
        group = dist.ProcessGroup.unbox(arguments["process_group"])
        if (group_size := group.size()) == 1:
            return
        is_on_side_stream = self._device.current_stream() != self._compute_stream
        self.copies.update((num_bytes, is_on_side_stream) for num_bytes in written if num_bytes)
        if name not in _UNCOUNTED_OPS:
            pattern, message = COMM_OPS[f"c10d.{name}"]
            num_bytes = sum(tensor.nbytes for tensor in _flatten(arguments[message]))
            self.calls[pattern, 1 if pattern == "send" else group_size, num_bytes] += 1
            self.group_calls[pattern, group.group_name, num_bytes] += 1


class _FakeCollectives:
    """The kernels and their state. A process has one instance, as it has one dispatcher."""

    def __init__(self) -> None:
        self._library = torch.library.Library("c10d", "IMPL")
        self._counts: CollectiveCounts | None = None
        self._get_last_sent: Callable[[], Tensor | None] = lambda: None

    def install(self) -> None:
        """Replace the kernels for all process groups, until the process ends."""
        counted = [name.removeprefix("c10d.") for name in COMM_OPS if name.startswith("c10d.")]
        with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
            for name in (*counted, *_UNCOUNTED_OPS):
                kernel = torch.compiler.disable(self._build_kernel(name))
                for dispatch_key in ("CPU", "CUDA"):
                    self._library.impl(name, kernel, dispatch_key)

    @contextmanager
    def count(self, device: Device) -> Iterator[CollectiveCounts]:
        """Count the collectives within the context."""
        self._counts = CollectiveCounts(device)
        try:
            yield self._counts
        finally:
            self._counts = None

    def _build_kernel(self, name: str) -> Callable[..., Any]:
        schema = get_schema(getattr(torch.ops.c10d, name).default)
        argument_names = [argument.name for argument in schema.arguments]
        has_outputs = "output" in argument_names[0]
        returns_tensors = len(schema.returns) > 1
        finished_work = FakeWork().boxed()

        def kernel(*args: Any) -> Any:
            arguments = dict(zip(argument_names, args, strict=False))
            tensors = _flatten(args[0])
            sources: list[Tensor] | list[Tensor | None] = []
            if has_outputs:
                sources = _flatten(args[1]) or [None]
            elif name in _RECEIVES:
                sources = [self._get_last_sent()]
            elif name == "broadcast_" and arguments["root_rank"]:
                sources = [None]
            elif name == "send":  # a strong reference would raise the peak memory
                self._get_last_sent = weakref.ref(tensors[0])
            written = list(map(_fill, tensors, cycle(sources)))
            if self._counts:
                self._counts.record(name, arguments, written)
            work = _make_work_with_result(tensors) if name == "allreduce_" else finished_work
            return (args[0], work) if returns_tensors else work

        return kernel


FAKE_COLLECTIVES = _FakeCollectives()


def _flatten(tensors: Any) -> list[Tensor]:
    if isinstance(tensors, Tensor):
        return [tensors]
    return [tensor for part in tensors for tensor in _flatten(part)]


def _fill(output: Tensor, source: Tensor | None) -> int:
    """Fill `output` by repeating or truncating `source`, and return the bytes written."""
    if source is None or not source.numel() or source.dtype != output.dtype:
        source = _make_random_values(output.dtype, output.device)
    # Like a collective, `data` leaves autograd's version counters alone.
    target = output.data.contiguous().view(-1)
    values = source.data.reshape(-1)
    size = target.numel()
    period = values.numel()
    start = min(period, size) if target.data_ptr() == values.data_ptr() else 0  # in place
    end = max(size - size % period, start)
    if end > start:
        target[start:end].view(-1, period).copy_(values)
    if size > end:
        target[end:].copy_(values[: size - end])
    if not output.is_contiguous():
        output.data.copy_(target.view(output.shape))
    return int((size - start) * output.element_size())


@cache
def _make_random_values(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return values for a message without a local counterpart. Integers round to zero."""
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(_NUM_RANDOM_VALUES, generator=generator, device="cpu")
    return (_RANDOM_STD * values).to(device, dtype)


def _make_work_with_result(tensors: list[Tensor]) -> Any:
    """Return a finished handle whose future holds the tensors, which DDP reads from it."""
    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(tensors)
    return create_work_from_future(future).boxed()
