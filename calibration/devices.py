"""What differs between a CPU and a CUDA GPU, behind one interface.

No other module calls `torch.cuda`, so the code that cannot run without a GPU is all
here. `tests/torch/test_devices.py` checks these calls against torch's signatures.
"""

from __future__ import annotations

import platform
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.futures import Future
from torch.nn import functional
from torch.profiler import ProfilerActivity
from typing_extensions import override

from rehearsal.topologies.units import Bytes, Seconds, parse_quantity

_MILLISECOND = parse_quantity("1 ms", "s")
_CYCLES_PER_SECOND = 2_000_000_000  # of a GPU, roughly
_CAPTURE_WARM_UP = 3  # steps, as in PyTorch's notes on CUDA graphs
_FIRST_WITH_FP8 = (8, 9)  # compute capability
_AMPERE = (8, 0)  # the first with bf16, TF32 and FlashAttention
_FLASH_WIDTH = 192  # largest head dimension that all such GPUs can differentiate
_LSE_ALIGNMENT = 32  # queries, in the memory-efficient attention kernel

Heads = tuple[Tensor, Tensor, Tensor]
"""Queries, keys and values: batch x heads x tokens x one common head dimension."""


class Attended(NamedTuple):
    """Result of a fused attention kernel.

    Fields:
        output: batch x heads x queries x head dimension.
        lse: log-sum-exp of the scores, batch x heads x queries.
        state: further arguments of the backward kernel.
    """

    output: Tensor
    lse: Tensor
    state: tuple[Any, ...] = ()


class Device:
    """One CPU thread. `Cuda` overrides what differs on a GPU.

    Fields:
        backend: the torch.distributed backend that carries this device's tensors.
        activities: what the profiler records.
        is_asynchronous: whether kernels run after the call that launches them returns.
    """

    backend: ClassVar[str] = "gloo"
    activities: ClassVar[tuple[ProfilerActivity, ...]] = (ProfilerActivity.CPU,)
    is_asynchronous: ClassVar[bool] = False

    def count(self) -> int:
        """Number of such devices that this process can see [1]."""
        return 1

    def select(self, local_rank: int) -> None:
        """Make the device of a node's n-th rank the current one."""

    def synchronize(self) -> None:
        """Wait for all launched kernels and collectives."""

    def timed(self, work: Callable[[], object], *, delay: Seconds = 0.0) -> Seconds:
        """Run `work` and return the time until the device has finished it [s].

        Args:
            work: launches the kernels.
            delay: for which a GPU is held first, so that launch time is hidden [s].
        """
        del delay
        begin = time.perf_counter()
        work()
        return time.perf_counter() - begin

    def reset_peak_memory(self) -> None:
        """Restart the allocator's peak statistics."""

    def peak_memory(self) -> Bytes | None:
        """Peak allocated since the last reset; None without such statistics [B]."""
        return None

    def peak_reserved_memory(self) -> Bytes | None:
        """Like `peak_memory`, including the allocator's cached blocks [B]."""
        return None

    def memory_overhead(self) -> Bytes:
        """Device memory used outside the allocator: context, library buffers [B]."""
        return 0.0

    def empty_cache(self) -> None:
        """Return the allocator's unused blocks to the driver."""

    def cache_size(self) -> Bytes:
        """Size of the cache that back-to-back kernel launches would reuse [B]."""
        return 0.0

    @contextmanager
    def tf32(self, *, enabled: bool) -> Iterator[None]:
        """Allow or forbid TF32 in both fp32 GEMMs and fp32 convolutions."""
        del enabled
        yield

    def formats(self) -> tuple[str, ...]:
        """Number formats worth calibrating, the most used first."""
        return ("fp32",)

    def has_fp8(self) -> bool:
        """Whether the device has fp8 GEMMs."""
        return False

    def captured(self, step: Callable[[], None]) -> Callable[[], None]:
        """A function that replays `step` as a CUDA graph; on a CPU, `step` itself."""
        return step

    def in_background(self, work: Callable[[], object], tensor: Tensor) -> Future[Tensor]:
        """Launch `work` on `tensor` beside the current stream; a CPU runs it now."""
        work()
        future: Future[Tensor] = Future()
        future.set_result(tensor)
        return future

    def attention(self, heads: Heads, *, is_causal: bool, scale: float) -> Attended:
        """Fused attention. The public function does not return the log-sum-exp."""
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu  # noqa: SLF001
        return Attended(*kernel(*heads, is_causal=is_causal, scale=scale))

    def attention_backward(
        self, grad: Tensor, heads: Heads, of: Attended, *, is_causal: bool, scale: float
    ) -> Sequence[Tensor]:
        """Gradients of `heads`; `of` may be merged over several blocks of keys."""
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward  # noqa: SLF001
        return tuple(kernel(grad, *heads, of.output, of.lse, 0.0, is_causal, scale=scale))

    def name(self) -> str:
        """Product name."""
        return f"one thread of {platform.machine()}"

    def memory(self) -> Bytes:
        """Capacity [B]."""
        lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
        (total,) = (line for line in lines if line.startswith("MemTotal"))
        return parse_quantity(f"{total.split()[1]} KiB", "B")

    def versions(self) -> dict[str, str]:
        """Versions of the libraries that compute and communicate."""
        return {"torch": str(torch.__version__)}


class Cuda(Device):
    """The current GPU of a CUDA or ROCm build of torch."""

    backend = "nccl"
    activities = (ProfilerActivity.CPU, ProfilerActivity.CUDA)
    is_asynchronous = True
    _background: torch.cuda.Stream | None = None

    @override
    def count(self) -> int:
        return int(torch.cuda.device_count())

    @override
    def select(self, local_rank: int) -> None:
        # Slurm's --gpus-per-task shows each rank only its own GPU, as number 0.
        torch.cuda.set_device(local_rank % self.count())

    @override
    def synchronize(self) -> None:
        torch.cuda.synchronize()

    @override
    def timed(self, work: Callable[[], object], *, delay: Seconds = 0.0) -> Seconds:
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        self.synchronize()
        if delay:
            torch.cuda._sleep(int(delay * _CYCLES_PER_SECOND))  # noqa: SLF001 - no public equivalent
        start.record()
        work()
        if not delay:
            # An event waits for its own stream only; NCCL and FSDP use others.
            self.synchronize()
        end.record()
        self.synchronize()
        return float(start.elapsed_time(end)) * _MILLISECOND

    @override
    def reset_peak_memory(self) -> None:
        self.synchronize()
        torch.cuda.reset_peak_memory_stats()

    @override
    def peak_memory(self) -> Bytes:
        return float(torch.cuda.max_memory_allocated())

    @override
    def peak_reserved_memory(self) -> Bytes:
        return float(torch.cuda.max_memory_reserved())

    @override
    def memory_overhead(self) -> Bytes:
        free, total = torch.cuda.mem_get_info()
        return float(total - free - torch.cuda.memory_reserved())

    @override
    def empty_cache(self) -> None:
        torch.cuda.empty_cache()

    @override
    def cache_size(self) -> Bytes:
        return float(torch.cuda.get_device_properties().L2_cache_size)

    @override
    @contextmanager
    def tf32(self, *, enabled: bool) -> Iterator[None]:
        # By default torch uses TF32 for convolutions but not for GEMMs.
        matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
        before = matmul.allow_tf32, cudnn.allow_tf32
        matmul.allow_tf32 = cudnn.allow_tf32 = enabled
        try:
            yield
        finally:
            matmul.allow_tf32, cudnn.allow_tf32 = before

    @override
    def formats(self) -> tuple[str, ...]:
        if torch.cuda.get_device_capability() < _AMPERE:
            return ("fp16", "fp32")
        return ("bf16", "fp32", "tf32", "fp16")

    @override
    def has_fp8(self) -> bool:
        return bool(torch.cuda.get_device_capability() >= _FIRST_WITH_FP8)

    @override
    def captured(self, step: Callable[[], None]) -> Callable[[], None]:
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(_CAPTURE_WARM_UP):
                step()
        torch.cuda.current_stream().wait_stream(stream)
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step()
        replay: Callable[[], None] = graph.replay
        return replay

    @override
    def in_background(self, work: Callable[[], object], tensor: Tensor) -> Future[Tensor]:
        if self._background is None:
            self._background = torch.cuda.Stream()
        self._background.wait_stream(torch.cuda.current_stream())
        future: Future[Tensor] = Future(devices=[tensor.device])
        with torch.cuda.stream(self._background):
            work()
            tensor.record_stream(self._background)
            future.set_result(tensor)  # whoever waits for it waits for this stream
        return future

    @override
    def attention(self, heads: Heads, *, is_causal: bool, scale: float) -> Attended:
        aten = torch.ops.aten
        if _has_flash(heads[0]):
            output, lse, *state, _ = aten._scaled_dot_product_flash_attention(  # noqa: SLF001
                *heads, is_causal=is_causal, scale=scale
            )
        else:
            output, lse, *state = aten._scaled_dot_product_efficient_attention(  # noqa: SLF001
                *heads, None, compute_log_sumexp=True, is_causal=is_causal, scale=scale
            )
        return Attended(output, lse[..., : output.shape[2]], tuple(state))

    @override
    def attention_backward(
        self, grad: Tensor, heads: Heads, of: Attended, *, is_causal: bool, scale: float
    ) -> Sequence[Tensor]:
        aten, lse = torch.ops.aten, of.lse
        if _has_flash(heads[0]):
            *lengths, seed, offset = of.state
            kernel = aten._scaled_dot_product_flash_attention_backward  # noqa: SLF001
            rest = (*lengths, 0.0, is_causal, seed, offset)
            return tuple(kernel(grad, *heads, of.output, lse, *rest, scale=scale))
        if not torch.version.hip:
            missing = -lse.shape[-1] % _LSE_ALIGNMENT
            lse = functional.pad(lse, (0, missing), value=float("inf"))
        kernel = aten._scaled_dot_product_efficient_attention_backward  # noqa: SLF001
        rest = (*of.state, 0.0, [True, True, True, False], is_causal)
        return tuple(kernel(grad, *heads, None, of.output, lse, *rest, scale=scale)[:3])

    def uuid(self) -> str:
        """What tells this GPU from others, whatever CUDA_VISIBLE_DEVICES says."""
        return str(torch.cuda.get_device_properties().uuid)

    def free_memory(self) -> Bytes:
        """Memory that this process can still allocate [B]."""
        self.empty_cache()
        return float(torch.cuda.mem_get_info()[0])

    @override
    def name(self) -> str:
        return str(torch.cuda.get_device_name())

    @override
    def memory(self) -> Bytes:
        return float(torch.cuda.get_device_properties().total_memory)

    @override
    def versions(self) -> dict[str, str]:
        hip = torch.version.hip
        return {
            **super().versions(),
            **({"rocm": str(hip)} if hip else {"cuda": str(torch.version.cuda)}),
            "cudnn": str(torch.backends.cudnn.version()),
            "nccl": ".".join(map(str, torch.cuda.nccl.version())),
        }


def _has_flash(queries: Tensor) -> bool:
    """Whether FlashAttention takes such queries on the current GPU."""
    fits = queries.dtype.itemsize == 2 and queries.shape[-1] <= _FLASH_WIDTH
    return bool(torch.cuda.get_device_capability() >= _AMPERE and fits)


def device_of(name: str | torch.device) -> Device:
    """The `Device` for a torch device such as `cpu` or `cuda`."""
    return Cuda() if torch.device(name).type == "cuda" else Device()
