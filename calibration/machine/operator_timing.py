"""Time the forward and backward kernels of one operator run in isolation."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from rehearsal.calibration.machine.operator_replay import OperatorReplay, flatten_tensors
from rehearsal.calibration.machine.timer import BenchmarkFn, BenchmarkTimer, CallTiming
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators import Convolution, Linear
from rehearsal.simulator.profiles.measured_kernels import (
    GEMM_PREFIX,
    KernelMeasurement,
    KernelTable,
)
from rehearsal.simulator.timing.kernel_interpolation import interpolate_kernel_time, kernel_dims
from rehearsal.units import Ratio, Seconds

_STANDALONE_PREFIXES = (GEMM_PREFIX, "bias ")  # kernels benchmarked on their own


class TimedKernel(NamedTuple):
    """The benchmark result of one kernel.

    Fields:
        function: The name of what it computes.
        point: Its dimensions and device time.
        host_time: Its launch time [s].
        spread: Half the interquartile range of its timings, over their median.
        kernels: The kernels of the call, whose mean time `point` has.
    """

    function: str
    point: KernelMeasurement
    host_time: Seconds
    spread: Ratio
    kernels: tuple[KernelWork, ...]


@dataclass(frozen=True, slots=True)
class OperatorCall:
    """A forward or backward call to benchmark, and the kernels it is expected to launch."""

    kernels: tuple[KernelWork, ...]
    fn: BenchmarkFn
    is_backward: bool

    def __call__(self) -> object:
        """Launch the kernels."""
        return self.fn()


def time_operator_calls(
    operator_calls: Sequence[OperatorCall], timer: BenchmarkTimer, kernel_table: KernelTable | None
) -> Iterator[TimedKernel]:
    """Time the calls round-robin and yield a measurement per kernel.

    `kernel_table` holds earlier measurements, which are subtracted from calls that run several
    different kernels.
    """
    empty_backward = OperatorCall((), _make_empty_backward(timer.device), is_backward=True)
    backward_calls = [call for call in operator_calls if call.is_backward]
    # Time autograd's overhead after each backward call: the first of a round is cold.
    interleaved = [call for call in backward_calls for call in (call, empty_backward)]
    forward_calls = [call for call in operator_calls if not call.is_backward]
    calls = [*forward_calls, *interleaved]
    timings = timer.measure(calls)
    overhead_timings = [
        timing for call, timing in zip(calls, timings, strict=True) if call is empty_backward
    ]
    for call, timing in zip(calls, timings, strict=True):
        net_timing = _subtract_overhead(timing, overhead_timings) if call.is_backward else timing
        if call is not empty_backward:
            yield from _split_by_function(call.kernels, net_timing, kernel_table)


def iter_operator_calls(replay: OperatorReplay, dtype_bytes: float) -> Iterator[OperatorCall]:
    """Yield the forward and backward calls of one operator."""
    shard = ShardSpec(replay.batch_size, dtype_bytes=dtype_bytes)
    if isinstance(replay.operator, Linear):  # its module uses one fused weight matrix
        replay = replay._replace(operator=replace(replay.operator, is_unfused=False))
    if kernels := replay.operator.forward(shard):
        yield OperatorCall(kernels, replay.forward, is_backward=False)
    outputs = [tensor for tensor in flatten_tensors(replay.forward()) if tensor.requires_grad]
    if not outputs:
        return
    for kernels, grad_targets in _iter_backward_kernels(replay, shard):
        if kernels and grad_targets:
            grad_outputs = [torch.ones_like(tensor) for tensor in outputs]
            call = partial(_compute_gradients, outputs, grad_targets, grad_outputs)
            yield OperatorCall(kernels, call, is_backward=True)


def _iter_backward_kernels(
    replay: OperatorReplay, shard: ShardSpec
) -> Iterator[tuple[tuple[KernelWork, ...], list[Tensor]]]:
    """Yield groups of backward kernels and the tensors whose gradients they compute."""
    operator = replay.operator
    dgrad_kernels = operator.backward_input(shard)
    wgrad_kernels = operator.backward_weight(shard)
    if isinstance(operator, Linear | Convolution):
        parameters = replay.parameters()
        yield dgrad_kernels, replay.inputs_requiring_grad()
        yield wgrad_kernels[:1], parameters[:1]
        # Torch cannot compute a convolution's bias gradient without the weight's.
        if isinstance(operator, Linear):
            yield wgrad_kernels[1:], parameters[1:]
    else:
        grad_targets = [*replay.inputs_requiring_grad(), *replay.parameters()]
        yield (*dgrad_kernels, *wgrad_kernels), grad_targets


def _compute_gradients(
    outputs: list[Tensor], grad_targets: list[Tensor], grad_outputs: list[Tensor]
) -> tuple[Tensor, ...]:
    """Compute gradients, retaining the graph for the next repetition."""
    gradients: tuple[Tensor, ...] = torch.autograd.grad(
        outputs, grad_targets, grad_outputs, retain_graph=True, allow_unused=True
    )
    return gradients


def _make_empty_backward(device: str) -> BenchmarkFn:
    """Return a backward pass that does no work, to time autograd's overhead."""
    scalar = torch.zeros(1, device=device, requires_grad=True)
    return partial(_compute_gradients, [scalar.view(1)], [scalar], [torch.ones(1, device=device)])


def _subtract_overhead(timing: CallTiming, overhead_timings: Sequence[CallTiming]) -> CallTiming:
    """Subtract autograd's overhead, keeping at least a tenth of the time."""
    device_overhead = statistics.median(overhead.device_time for overhead in overhead_timings)
    host_overhead = statistics.median(overhead.host_time for overhead in overhead_timings)
    return CallTiming(
        max(timing.device_time - device_overhead, timing.device_time / 10),
        max(timing.host_time - host_overhead, timing.host_time / 10),
        timing.spread,
    )


def _split_by_function(
    kernels: Sequence[KernelWork], timing: CallTiming, kernel_table: KernelTable | None
) -> Iterator[TimedKernel]:
    """Attribute the time of one call to the kernels that it ran.

    Kernels that were measured before keep their time. The others split the remainder equally.
    """
    named_kernels = [kernel for kernel in kernels if kernel.function]
    functions = {kernel.function for kernel in named_kernels}
    if len(functions) == 1:
        yield _make_measurement(named_kernels, timing)
        return
    remaining_time = timing.device_time
    unmeasured = []
    for kernel in named_kernels:
        is_standalone = kernel.function.startswith(_STANDALONE_PREFIXES)
        known_time = None
        if kernel_table and is_standalone:
            known_time = interpolate_kernel_time(kernel, kernel_table)
        if known_time is None:
            unmeasured.append(kernel)
        else:
            remaining_time -= known_time
    if unmeasured and len({kernel.function for kernel in unmeasured}) == 1:
        remaining_time = max(remaining_time, timing.device_time / 20)
        remaining_timing = CallTiming(remaining_time, timing.host_time, timing.spread)
        yield _make_measurement(unmeasured, remaining_timing)


def _make_measurement(kernels: Sequence[KernelWork], timing: CallTiming) -> TimedKernel:
    kernel = kernels[0]
    num_kernels = len(kernels)
    point = KernelMeasurement(
        kernel_dims(kernel), kernel.flop, kernel.bytes_accessed, timing.device_time / num_kernels
    )
    return TimedKernel(
        kernel.function, point, timing.host_time / num_kernels, timing.spread, tuple(kernels)
    )
