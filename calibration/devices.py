"""One interface for everything that differs between a CPU and a CUDA GPU.

No other module calls `torch.cuda`, so the code that cannot run without a GPU is all
here. `make test-cuda` runs it on the mock GPU.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.futures import Future
from torch.nn import functional
from torch.nn.attention import SDPBackend
from torch.profiler import ProfilerActivity
from typing_extensions import override

from rehearsal.calibration.backend.private_api.torch_api import (
    choose_sdpa_backend,
    cpu_attention,
    cpu_attention_backward,
    cudnn_attention,
    cudnn_attention_backward,
    efficient_attention,
    efficient_attention_backward,
    flash_attention,
    flash_attention_backward,
    sleep_on_gpu,
)
from rehearsal.calibration.host_resources import name_cpu_thread
from rehearsal.calibration.mock_gpu import is_mock_device
from rehearsal.simulator.process.resource_limits import physical_memory
from rehearsal.units import Bytes, Seconds, parse_quantity

_MILLISECOND = parse_quantity("1 ms", "s")
_CYCLES_PER_SECOND = 2_000_000_000  # approximate GPU clock rate
_CAPTURE_WARMUP_STEPS = 3  # steps, as in PyTorch's notes on CUDA graphs
_MIN_FP8_CAPABILITY = (8, 9)  # compute capability
_AMPERE_CAPABILITY = (8, 0)  # the first with bf16, TF32 and FlashAttention
_MAX_FLASH_HEAD_DIM = 192  # largest that the backward pass supports on all such GPUs
_LSE_ALIGNMENT = 32  # queries, in the memory-efficient attention kernel
_KERNEL_BY_SDPA_BACKEND = {
    SDPBackend.FLASH_ATTENTION.value: "flash-2",
    SDPBackend.CUDNN_ATTENTION.value: "cudnn",
    SDPBackend.EFFICIENT_ATTENTION.value: "efficient",
}

QKV = tuple[Tensor, Tensor, Tensor]
"""Queries, keys and values: batch x heads x tokens x one common head dimension, a multiple of 8."""


class AttentionOutput(NamedTuple):
    """The outputs of a fused attention kernel.

    Fields:
        output: Shape (batch, heads, queries, head_dim).
        lse: Log-sum-exp of the scores, shape (batch, heads, queries).
    """

    output: Tensor
    lse: Tensor
    backward_args: tuple[Any, ...] = ()


class Device:
    """A single CPU thread. `Cuda` overrides what differs on a GPU.

    Fields:
        backend: The torch.distributed backend for this device's tensors.
        activities: The activities that torch.profiler records.
        is_asynchronous: Whether a kernel launch returns before the kernel has run.
    """

    backend: ClassVar[str] = "gloo"
    activities: ClassVar[tuple[ProfilerActivity, ...]] = (ProfilerActivity.CPU,)
    is_asynchronous: ClassVar[bool] = False

    def device_count(self) -> int:
        """Return the number of such devices visible to this process."""
        return 1

    def set_device(self, local_rank: int) -> None:
        """Make the device of `local_rank` the current device."""

    def synchronize(self) -> None:
        """Wait for all launched kernels and collectives."""

    def measure_time(
        self, fn: Callable[[], object], *, delay: Seconds = 0.0, align: Callable[[], object] = list
    ) -> Seconds:
        """Run `fn` and return the time until the device has finished [s].

        Args:
            fn: Launches the kernels.
            delay: Time for which a GPU is kept busy first, to hide launch overhead [s].
            align: Launches untimed work after the delay, such as a collective that ranks leave
                together.
        """
        del delay
        align()
        start = time.perf_counter()
        fn()
        return time.perf_counter() - start

    def reset_peak_memory(self) -> None:
        """Restart the allocator's peak statistics."""

    def peak_memory(self) -> Bytes | None:
        """Return the peak allocated memory since the last reset, if tracked [B]."""
        return None

    def peak_reserved_memory(self) -> Bytes | None:
        """Return the peak allocated plus cached memory since the last reset, if tracked [B]."""
        return None

    def memory_overhead(self) -> Bytes:
        """Return the memory used by the CUDA context and library buffers [B]."""
        return 0.0

    def empty_cache(self) -> None:
        """Return the allocator's unused blocks to the driver."""

    def cache_size(self) -> Bytes:
        """Return the size of the GPU's L2 cache, or 0 on a CPU [B]."""
        return 0.0

    @contextmanager
    def tf32(self, *, enabled: bool) -> Iterator[None]:
        """Allow or forbid TF32 in both fp32 GEMMs and fp32 convolutions."""
        del enabled
        yield

    def supported_dtypes(self) -> tuple[str, ...]:
        """Return the dtypes worth calibrating, most commonly used first."""
        return ("fp32",)

    def has_fp8(self) -> bool:
        """Return whether the device supports FP8 GEMMs."""
        return False

    def capture_graph(self, step: Callable[[], None]) -> Callable[[], None]:
        """Return a function that replays `step` as a CUDA graph, or `step` on a CPU."""
        return step

    def has_graphs(self) -> bool:
        """Return whether this process holds CUDA graphs."""
        return False

    def current_stream(self) -> int:
        """Return the handle of the stream on which kernels are now launched."""
        return 0

    def run_on_side_stream(self, fn: Callable[[], object], tensor: Tensor) -> Future[Tensor]:
        """Run `fn`, which uses `tensor`, on a side stream. A CPU runs it at once."""
        fn()
        future: Future[Tensor] = Future()
        future.set_result(tensor)
        return future

    def attention_kernel(self, queries: Tensor, values: Tensor, *, is_causal: bool = True) -> str:
        """Return the `training.attention_kernel` that SDPA runs on such heads."""
        del queries, values, is_causal
        return "sdpa"

    def attention(self, qkv: QKV, *, is_causal: bool, scale: float) -> AttentionOutput:
        """Run fused attention. Unlike the public SDPA, also return the log-sum-exp."""
        return AttentionOutput(*cpu_attention(*qkv, is_causal=is_causal, scale=scale))

    def attention_backward(
        self,
        grad: Tensor,
        qkv: QKV,
        forward_output: AttentionOutput,
        *,
        is_causal: bool,
        scale: float,
    ) -> Sequence[Tensor]:
        """Return the gradients of `qkv`.

        `forward_output` may have been merged over several blocks of keys.
        """
        tensors = (grad, *qkv, forward_output.output, forward_output.lse)
        return tuple(cpu_attention_backward(*tensors, 0.0, is_causal, scale=scale))

    def name(self) -> str:
        """Return the product name."""
        return name_cpu_thread()

    def is_mock(self) -> bool:
        """Return whether this is the mock GPU, which computes no values."""
        return is_mock_device(self.name())

    def total_memory(self) -> Bytes:
        """Return the memory capacity [B]."""
        return physical_memory()

    def versions(self) -> dict[str, str]:
        """Return the versions of the compute and communication libraries."""
        return {"torch": str(torch.__version__)}


class Cuda(Device):
    """The current GPU of a CUDA or ROCm build of torch."""

    backend = "nccl"
    activities = (ProfilerActivity.CPU, ProfilerActivity.CUDA)
    is_asynchronous = True
    _side_stream: torch.cuda.Stream | None = None

    @override
    def device_count(self) -> int:
        return int(torch.cuda.device_count())

    @override
    def set_device(self, local_rank: int) -> None:
        # Slurm's --gpus-per-task shows each rank only its own GPU, as number 0.
        torch.cuda.set_device(local_rank % self.device_count())

    @staticmethod
    def is_initialized() -> bool:
        """Return whether this process has used a GPU."""
        return bool(torch.cuda.is_initialized())

    @staticmethod
    def create_timing_event() -> torch.cuda.Event:
        """Return an event whose time can be read once it is recorded."""
        return torch.cuda.Event(enable_timing=True)

    @staticmethod
    def use_new_stream() -> torch.cuda.StreamContext:
        """Return a context whose work waits for no other stream."""
        return torch.cuda.stream(torch.cuda.Stream())

    @override
    def synchronize(self) -> None:
        torch.cuda.synchronize()

    @override
    def measure_time(
        self, fn: Callable[[], object], *, delay: Seconds = 0.0, align: Callable[[], object] = list
    ) -> Seconds:
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        self.synchronize()
        if delay:
            sleep_on_gpu(int(delay * _CYCLES_PER_SECOND))
        align()
        start.record()
        fn()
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
        matmul = torch.backends.cuda.matmul
        cudnn = torch.backends.cudnn
        previous = matmul.allow_tf32, cudnn.allow_tf32
        matmul.allow_tf32 = cudnn.allow_tf32 = enabled
        try:
            yield
        finally:
            matmul.allow_tf32, cudnn.allow_tf32 = previous

    @override
    def supported_dtypes(self) -> tuple[str, ...]:
        if torch.cuda.get_device_capability() < _AMPERE_CAPABILITY:
            return ("fp16", "fp32")
        return ("bf16", "fp32", "tf32", "fp16")

    @override
    def has_fp8(self) -> bool:
        return bool(torch.cuda.get_device_capability() >= _MIN_FP8_CAPABILITY)

    @override
    def capture_graph(self, step: Callable[[], None]) -> Callable[[], None]:
        # PyTorch requires the warm-up before a capture to run on a side stream.
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(_CAPTURE_WARMUP_STEPS):
                step()
        torch.cuda.current_stream().wait_stream(stream)
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step()
        replay: Callable[[], None] = graph.replay
        return replay

    @override
    def has_graphs(self) -> bool:
        # `isinstance` would wake the lazy modules and proxies of some libraries.
        return any(issubclass(type(item), torch.cuda.CUDAGraph) for item in gc.get_objects())

    @override
    def current_stream(self) -> int:
        return int(torch.cuda.current_stream().cuda_stream)

    @override
    def run_on_side_stream(self, fn: Callable[[], object], tensor: Tensor) -> Future[Tensor]:
        if self._side_stream is None:
            self._side_stream = torch.cuda.Stream()
        self._side_stream.wait_stream(torch.cuda.current_stream())
        future: Future[Tensor] = Future(devices=[tensor.device])
        with torch.cuda.stream(self._side_stream):
            fn()
            tensor.record_stream(self._side_stream)
            future.set_result(tensor)  # waiting on the future syncs with this stream
        return future

    @override
    def attention_kernel(self, queries: Tensor, values: Tensor, *, is_causal: bool = True) -> str:
        if torch.version.hip or queries.dtype == torch.float32:
            return "sdpa"  # which has only one kernel for these
        backend = choose_sdpa_backend(queries, queries, values, is_causal=is_causal)
        return _KERNEL_BY_SDPA_BACKEND.get(backend, "sdpa")

    @override
    def attention(self, qkv: QKV, *, is_causal: bool, scale: float) -> AttentionOutput:
        if _prefers_cudnn(qkv, is_causal=is_causal):
            output, lse, *state, _ = cudnn_attention(
                *qkv, None, compute_log_sumexp=True, is_causal=is_causal, scale=scale
            )
            # Recent versions of torch give the log-sum-exp a fourth dimension of size 1.
            return AttentionOutput(output, lse.flatten(2), (lse.shape, *state))
        if _supports_flash_attention(qkv[0]):
            output, lse, *state, _ = flash_attention(*qkv, is_causal=is_causal, scale=scale)
        else:
            output, lse, *state = efficient_attention(
                *qkv, None, compute_log_sumexp=True, is_causal=is_causal, scale=scale
            )
        return AttentionOutput(output, lse[..., : output.shape[2]], tuple(state))

    @override
    def attention_backward(
        self,
        grad: Tensor,
        qkv: QKV,
        forward_output: AttentionOutput,
        *,
        is_causal: bool,
        scale: float,
    ) -> Sequence[Tensor]:
        lse = forward_output.lse
        if _prefers_cudnn(qkv, is_causal=is_causal):
            lse_shape, *lengths, seed, offset = forward_output.backward_args
            kernel = cudnn_attention_backward
            tensors = (grad, *qkv, forward_output.output, lse.view(lse_shape), seed, offset)
            return tuple(kernel(*tensors, None, *lengths, 0.0, is_causal, scale=scale))
        if _supports_flash_attention(qkv[0]):
            *lengths, seed, offset = forward_output.backward_args
            kernel = flash_attention_backward
            extra_args = (*lengths, 0.0, is_causal, seed, offset)
            return tuple(kernel(grad, *qkv, forward_output.output, lse, *extra_args, scale=scale))
        if not torch.version.hip:
            # `attention` trimmed the padding of the log-sum-exp, which the CUDA kernel expects.
            padding = -lse.shape[-1] % _LSE_ALIGNMENT
            lse = functional.pad(lse, (0, padding), value=float("inf"))
        kernel = efficient_attention_backward
        extra_args = (*forward_output.backward_args, 0.0, [True, True, True, False], is_causal)
        return tuple(
            kernel(grad, *qkv, None, forward_output.output, lse, *extra_args, scale=scale)[:3]
        )

    def uuid(self) -> str:
        """Return the GPU's UUID, which does not depend on CUDA_VISIBLE_DEVICES."""
        return str(torch.cuda.get_device_properties().uuid)

    def num_sms(self) -> int:
        """Return the number of SMs, or of AMD's compute units."""
        return int(torch.cuda.get_device_properties().multi_processor_count)

    def num_allocator_retries(self) -> int:
        """Return how often the allocator has released its cache to find memory."""
        return int(torch.cuda.memory_stats()["num_alloc_retries"])

    def free_memory(self) -> Bytes:
        """Return the memory that this process can still allocate [B]."""
        self.empty_cache()
        return float(torch.cuda.mem_get_info()[0])

    @override
    def name(self) -> str:
        return str(torch.cuda.get_device_name())

    @override
    def total_memory(self) -> Bytes:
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


def _prefers_cudnn(qkv: QKV, *, is_causal: bool) -> bool:
    """Return whether SDPA would train on these tensors with cuDNN's kernel."""
    with torch.enable_grad():  # the backward kernel supports fewer shapes
        inputs = (tensor.detach().requires_grad_() for tensor in qkv)
        backend = choose_sdpa_backend(*inputs, is_causal=is_causal)
    return bool(backend == SDPBackend.CUDNN_ATTENTION.value)


def _supports_flash_attention(queries: Tensor) -> bool:
    """Return whether FlashAttention accepts these queries on the current GPU."""
    is_supported_input = queries.dtype.itemsize == 2 and queries.shape[-1] <= _MAX_FLASH_HEAD_DIM
    return bool(torch.cuda.get_device_capability() >= _AMPERE_CAPABILITY and is_supported_input)


def get_device(name: str | torch.device) -> Device:
    """Return the `Device` for a torch device such as `cpu` or `cuda`."""
    return Cuda() if torch.device(name).type == "cuda" else Device()
