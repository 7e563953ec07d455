"""Benchmark all kernels, most important first, until the deadline."""

from __future__ import annotations

import itertools
import math
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from rehearsal.calibration.backend.models import build_module
from rehearsal.calibration.backend.models.registry import ModuleOptions, build_operator_module
from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.benchmark_grids import (
    BenchmarkGrid,
    iter_attention,
    iter_convolutions,
    iter_gemms,
)
from rehearsal.calibration.machine.built_in_times import build_benchmark_plan
from rehearsal.calibration.machine.operator_replay import OperatorReplay, record_operators
from rehearsal.calibration.machine.operator_timing import (
    OperatorCall,
    TimedKernel,
    iter_operator_calls,
    time_operator_calls,
)
from rehearsal.calibration.machine.step_benchmark import build_update_fn
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import memory_kernel
from rehearsal.models.model import Model
from rehearsal.models.operators import Convolution, Linear, Lstm
from rehearsal.simulator.profiles.measured_kernels import (
    COPY_FUNCTION,
    KernelMeasurement,
    KernelTable,
)
from rehearsal.units import Ratio, Seconds, parse_quantity

_CALLS_PER_ROUND = 64  # timed round-robin
_CALLS_PER_MODEL_ROUND = 10_000  # in effect, all calls of a model
_MAX_MEMORY_SHARE: Ratio = 0.5  # for the tensors of a round; its calls allocate more
_COPY_BYTES = int(parse_quantity("256 MiB", "B"))  # larger than any cache
LogFn = Callable[[str], None]

OPTIMIZERS = ("sgd", "momentum", "adam")


def iter_optimizer_calls(model: Model, dtype_name: str, device: str) -> Iterator[OperatorCall]:
    """Yield one optimizer step of the model for each optimizer, as `simulate run` takes it."""
    module = build_module(model, dtype=TORCH_DTYPES[dtype_name], device=device)
    parameters = list(module.parameters())
    num_params = sum(parameter.numel() for parameter in parameters)
    for parameter in parameters:
        parameter.grad = torch.full_like(parameter, 1e-3)
    for name in OPTIMIZERS:
        plan = build_benchmark_plan(dtype_name, {"training.optimizer": name})
        kernel = plan.optimizer.build_kernel("optimizer", num_params, f"{name} optimizer")
        yield OperatorCall((kernel,), build_update_fn(plan, parameters, device), is_backward=False)


def log_to_stderr(line: str) -> None:
    """Print a progress message to stderr."""
    sys.stderr.write(f"{line}\n")
    sys.stderr.flush()


@dataclass(slots=True, kw_only=True)
class KernelSweep:
    """Runs the kernel benchmarks for one dtype and collects their timings.

    Fields:
        deadline: The `time.monotonic` value after which no benchmark starts.
        is_complete: Whether every benchmark ran before the deadline.
        attention_kernel: The kernel that SDPA selects on this machine.
        copy: The timing of a large copy, once it is measured.
    """

    timer: BenchmarkTimer
    dtype_name: str = "fp32"
    deadline: Seconds = math.inf
    measurements: list[TimedKernel] = field(default_factory=list)
    log: LogFn = log_to_stderr
    is_complete: bool = True
    attention_kernel: str = "sdpa"
    copy: TimedKernel | None = None

    @property
    def tensor_options(self) -> TensorOptions:
        """The device and dtype of the benchmarked tensors."""
        device = torch.device(self.timer.device)
        return TensorOptions(device, TORCH_DTYPES[self.dtype_name])

    def run(self, grid: BenchmarkGrid) -> None:
        """Benchmark every GEMM, attention, convolution and model of a grid."""
        self.time_copy()  # now, because it may not fit after an OOM
        # cuBLAS warns if it is the first to need a CUDA context in autograd's thread.
        torch.ones(1, device=self.timer.device, requires_grad=True).exp().backward()
        with get_device(self.timer.device).tf32(enabled=self.dtype_name == "tf32"):
            # GEMMs first: their times are subtracted from operators that run several kernels.
            self._benchmark_operators("products", self._iter_gemm_replays(grid))
            if grid.attention:
                self._benchmark_operators("attention", self._iter_attention_replays(grid))
            self._benchmark_operators("convolutions", self._iter_convolution_replays(grid))
            for model, batch_sizes in grid.models:
                for batch_size in batch_sizes:
                    self.benchmark_model(model, batch_size)

    def time_copy(self) -> TimedKernel:
        """Return the timing of a copy that exceeds the caches, measuring it once.

        It gives the memory bandwidth. The fastest measured kernel would overstate that: views move
        no data, and small kernels run from the cache.
        """
        if self.copy is None:
            source, target = (torch.ones(_COPY_BYTES // 4, device=self.timer.device) for _ in "st")
            kernel = memory_kernel("copy", 2 * _COPY_BYTES, function=COPY_FUNCTION)
            launch = partial(target.copy_, source, non_blocking=True)
            call = OperatorCall((kernel,), launch, is_backward=False)
            (self.copy,) = time_operator_calls([call], self.timer, None)
        return self.copy

    def benchmark_model(self, model_config: Mapping[str, Any], batch_size: int) -> None:
        """Benchmark each operator and the optimizer step of the model in `model_config`."""
        model = model_from_config(model_config)
        options = self.tensor_options
        progress_label = f"operators of {model.name}, {batch_size} samples"
        lstm_gemms = self._lstm_gemm_replays(model, batch_size)
        if lstm_gemms:
            self._benchmark_operators(f"GEMMs in {progress_label}", iter(lstm_gemms))
        operator_replays = record_operators(
            model, batch_size, dtype=options.dtype, device=self.timer.device
        )
        optimizer_calls = iter_optimizer_calls(model, self.dtype_name, self.timer.device)
        self._benchmark_operators(
            progress_label, operator_replays, optimizer_calls, _CALLS_PER_MODEL_ROUND
        )

    def _benchmark_operators(
        self,
        label: str,
        operator_replays: Iterator[OperatorReplay],
        extra_calls: Iterable[OperatorCall] = (),
        calls_per_round: int = _CALLS_PER_ROUND,
    ) -> None:
        """Time the operators and `extra_calls`, `calls_per_round` at a time, until the deadline."""
        start = time.monotonic()
        num_before = len(self.measurements)
        dtype_bytes = float(self.tensor_options.dtype.itemsize)
        calls = (
            call for replay in operator_replays for call in iter_operator_calls(replay, dtype_bytes)
        )
        while round_calls := self._take_round(itertools.chain(calls, extra_calls), calls_per_round):
            if time.monotonic() > self.deadline:
                self.is_complete = False
                break
            kernel_table = (
                self.build_kernel_table() if any(map(_runs_multiple_kernels, round_calls)) else None
            )
            self.measurements += time_operator_calls(round_calls, self.timer, kernel_table)
            round_calls.clear()  # frees their tensors before the next round allocates its own
        elapsed = time.monotonic() - start
        num_points = len(self.measurements) - num_before
        self.log(f"{self.dtype_name} {label}: {num_points} points in {elapsed:.0f} s")

    def _take_round(self, calls: Iterator[OperatorCall], max_calls: int) -> list[OperatorCall]:
        """Return the next calls, and fewer if their tensors would fill the GPU."""
        device = get_device(self.timer.device)
        round_calls = []
        device.reset_peak_memory()
        for call in itertools.islice(calls, max_calls):
            round_calls.append(call)
            if (peak := device.peak_memory()) and peak > _MAX_MEMORY_SHARE * device.total_memory():
                break
        return round_calls

    def _iter_gemm_replays(self, grid: BenchmarkGrid) -> Iterator[OperatorReplay]:
        for operator, num_rows in iter_gemms(grid):
            inputs = torch.randn(num_rows, operator.in_features, **self.tensor_options._asdict())
            yield self._build_replay(operator, inputs.requires_grad_(), num_rows)

    def _iter_attention_replays(self, grid: BenchmarkGrid) -> Iterator[OperatorReplay]:
        options = self.tensor_options
        for operator in iter_attention(grid):
            shape = 1, operator.heads, operator.seq_len, operator.head_dim
            qkv = tuple(torch.randn(shape, **options._asdict()).requires_grad_() for _ in "qkv")
            self.attention_kernel = get_device(options.device).attention_kernel(*qkv[1:])
            module = build_operator_module(operator, ModuleOptions(options, 0.0))
            yield OperatorReplay(operator, module, (qkv,), 1)

    def _iter_convolution_replays(self, grid: BenchmarkGrid) -> Iterator[OperatorReplay]:
        for operator, batch_size in iter_convolutions(grid):
            image_size = math.isqrt(operator.input_elements // operator.channels_in)
            shape = batch_size, operator.channels_in, image_size, image_size
            inputs = torch.randn(shape, **self.tensor_options._asdict())
            yield self._build_replay(operator, inputs.requires_grad_(), batch_size)

    def _build_replay(
        self, operator: Linear | Convolution, inputs: torch.Tensor, batch_size: int
    ) -> OperatorReplay:
        module = build_operator_module(operator, ModuleOptions(self.tensor_options, 0.0))
        for parameter in module.parameters():
            torch.nn.init.normal_(parameter, std=0.02)
        return OperatorReplay(operator, module, (inputs,), batch_size)

    def _lstm_gemm_replays(self, model: Model, batch_size: int) -> list[OperatorReplay]:
        """Return the GEMMs inside LSTM layers, which run as a single operator."""
        gemm_replays = []
        layers = {id(layer): layer for layer in model.layers}.values()
        for operator in (operator for layer in layers for operator in layer.operators):
            if isinstance(operator, Lstm):
                gate_width = 4 * operator.hidden_size
                # The input projection covers all time steps at once; the recurrent one cannot.
                input_gemm = operator.input_size, batch_size * operator.num_steps
                for input_size, num_rows in (input_gemm, (operator.hidden_size, batch_size)):
                    inputs = torch.randn(num_rows, input_size, **self.tensor_options._asdict())
                    linear = Linear("product", 1, input_size, gate_width)
                    gemm_replays.append(
                        self._build_replay(linear, inputs.requires_grad_(), num_rows)
                    )
        return gemm_replays

    def build_kernel_table(self) -> KernelTable:
        """Return the measured kernel times by kernel name, with peak GEMM and copy rates."""
        points: dict[str, list[KernelMeasurement]] = {}
        copy = self.time_copy()
        for measurement in (copy, *self.measurements):
            points.setdefault(measurement.function, []).append(measurement.point)
        all_points = [measurement.point for measurement in self.measurements]
        return KernelTable(
            start=min(point.time for point in all_points),
            rate=max(point.flop / point.time for point in all_points) or 1.0,
            bandwidth=copy.point.bytes_accessed / copy.point.time,
            points={name: merge_duplicate_points(curve) for name, curve in points.items()},
        )

    def at_mean_speed(self) -> KernelSweep:
        """Return the measurements as they would be at the core's mean speed so far."""
        if not self.timer.core_speed:
            return self
        factor = self.timer.core_speed.mean_slowdown

        def rescale(timed: TimedKernel) -> TimedKernel:
            point = replace(timed.point, time=factor * timed.point.time)
            return timed._replace(point=point, host_time=factor * timed.host_time)

        measurements = [rescale(timed) for timed in self.measurements]
        return replace(self, measurements=measurements, copy=rescale(self.time_copy()))

    def median_spread(self) -> Ratio:
        """Return the median over kernels of the relative spread between repeated timings."""
        return statistics.median(measurement.spread for measurement in self.measurements)


def model_from_config(model_config: Mapping[str, Any]) -> Model:
    """Build a model from the keys of a plan's `[model]` section."""
    overrides = {key: value for key, value in model_config.items() if key != "name"}
    return create_model(str(model_config.get("name") or model_config.get("family")), overrides)


def merge_duplicate_points(points: list[KernelMeasurement]) -> tuple[KernelMeasurement, ...]:
    """Merge kernel measurements with equal dimensions, taking the median time."""
    points_by_dims: dict[tuple[float, ...], list[KernelMeasurement]] = {}
    for point in points:
        points_by_dims.setdefault(point.dims, []).append(point)
    return tuple(
        KernelMeasurement(
            dims,
            duplicates[0].flop,
            duplicates[0].bytes_accessed,
            statistics.median(point.time for point in duplicates),
        )
        for dims, duplicates in sorted(points_by_dims.items())
    )


def _runs_multiple_kernels(call: OperatorCall) -> bool:
    """Return whether a call runs several different kernels, as an LSTM does."""
    return len({kernel.function for kernel in call.kernels}) > 1
