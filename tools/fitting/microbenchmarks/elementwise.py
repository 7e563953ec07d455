"""Build fit problems from benchmarks of memory-bound kernels."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.attention_layers.attention_softmax import scores_kernel_kind
from rehearsal.models.elementwise import elementwise_costs as costs
from rehearsal.models.elementwise.memory_passes import MemoryPass, build_passes
from rehearsal.models.kernel_work import KernelKind, KernelWork, memory_kernel
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.elementwise import (
    PATTERN_PREFIX,
    STREAMING_SECTION,
    memory_pass_rates,
)
from rehearsal.simulator.profiles.kernel_rates.references import measured_vendor, peak_16_bit
from rehearsal.simulator.profiles.memory_pass_rate import MemoryPassRate
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.kernel_times.memory_bound import memory_bound_time
from rehearsal.units import parse_quantity
from tools.fitting.microbenchmarks.harness import (
    BF16_BYTES,
    FP32_BYTES,
    VIDUR_SOURCE,
    device_rates,
)
from tools.fitting.microbenchmarks.problem import (
    MICROSECOND,
    BenchmarkProblem,
    FittedRates,
    ParamRange,
    ParamValues,
    column,
    group_rows,
    held_out_mask,
    row_time,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

_KERNELS_FILE = PUBLISHED_DIR / "elementwise-kernels.csv"
_SOURCES = {
    "cudnn": "NVIDIA/cudnn-frontend @3929da2 (MIT)",
    "hta": "facebookresearch/HolisticTraceAnalysis @f4d0062 (MIT)",
    "liger": "linkedin/Liger-Kernel @ead96b61 (BSD-2-Clause)",
    "nanogpt": "KellerJordan/modded-nanogpt @80d68aff (MIT)",
    "neusight": "sitar-lab/NeuSight @6945927 (MIT)",
    "tracelens": "AMD-AGI/TraceLens @171dd747 (MIT)",
}
_STREAMING = "streaming"
# Both start slow, because a limit that does not bind has no gradient.
_EFFICIENCY = {"efficiency": ParamRange(0.5, 0.05, 1.0)}
_CYCLES = {"cycles": ParamRange(6.0, 0.1, 20.0)}
_RANGES_BY_PATTERN: Mapping[str, Mapping[str, ParamRange]] = {
    _STREAMING: {"memory_efficiency": ParamRange(0.75, 0.3, 1.0)},
    **dict.fromkeys(("fused", "norm-backward", "batch-norm"), _EFFICIENCY),
    **dict.fromkeys(("reduction", "strided", "layer-norm", "softmax", "fused-loss"), _CYCLES),
    **dict.fromkeys(("activation", "pool", "pool-backward"), _CYCLES),
}
"""What limits each pattern, in the order of fitting: unfused operators also contain reductions."""
_LAUNCH_TIME = 2 * MICROSECOND
"""The GEMM fit determines a GPU's own value later; the kernels that are fitted here are long."""
_MIN_FITTED_ELEMENTS = parse_quantity("32 MiB", "B") / BF16_BYTES
"""Smaller operators in the Python benchmarks are partly limited by the host."""
_MIN_ROWS_TO_HOLD_OUT = 6
_NEUSIGHT_PASSES = {"add": 3, "gelu": 2, "softmax": 2}  # reads and writes per element

# The benchmark's weight is in fp32. The output and its gradient are then too, which adds 2 bytes in
# forward, and in backward a downcast (6) and 10 bytes in the kernels for the two gradients.
_RMS_WITH_FP32_WEIGHT = costs.TRANSFORMERS_NORM["rms"]._replace(
    forward_bytes=38.0,
    backward_bytes=108.0,
    forward_passes=build_passes("strided", 6, 8, 6) + build_passes("reduction", 4),
    backward_passes=build_passes("strided", 10, 8, 6, 8, 4) + build_passes("reduction", 4),
)
_LOSS_ON_FP32 = costs.LOSS["eager"]._replace(
    forward_bytes=costs.LOSS["eager"].forward_bytes - 6.0, forward_passes=(), launches=(5, 5)
)
_COST_BY_OPERATOR = {
    ("cross-entropy-fp32", "eager"): _LOSS_ON_FP32,
    ("relu-squared", "eager"): costs.ACTIVATION["relu2"],
    ("rope", "eager"): costs.TRANSFORMERS_ROPE,
    ("rope", "liger"): costs.FUSED_ROPE,
    ("swiglu-on-halves", "eager"): costs.gate_on_halves(costs.GATE["eager"]),
    ("swiglu-on-halves", "liger"): costs.GATE["engine"],
    ("rms-norm", "eager"): _RMS_WITH_FP32_WEIGHT,
    ("rms-norm", "liger"): costs.LIGER_NORM,
    ("rms-norm", "cudnn"): costs.RMS_NORM["engine"],
    ("rms-norm", "torch fused operator"): costs.RMS_NORM["fused-norm"],
    ("rms-norm", "torch.compile"): costs.RMS_NORM["compiled"],
    ("layer-norm", "cudnn"): costs.LAYER_NORM["engine"],
    ("layer-norm", "torch fused operator"): costs.LAYER_NORM["eager"],
    ("layer-norm", "torch.compile"): costs.LAYER_NORM["compiled"],
}
"""The model of each operator and software in `components/elementwise.csv`."""


class _Timing(NamedTuple):
    """One measured operator; its first pass names the pattern that it determines."""

    source: str
    device: str
    kernel: KernelWork
    time: float

    @property
    def pattern(self) -> str:
        return self.kernel.passes[0].pattern if self.kernel.passes else _STREAMING


def _single_kernel(pattern: Any, num_bytes: float, elements: float, launches: float) -> KernelWork:
    passes = () if pattern == _STREAMING else (MemoryPass(pattern, num_bytes, elements),)
    kind: KernelKind = "maps" if pattern == "batch-norm" else "memory"
    return memory_kernel("", num_bytes, launches=launches, kind=kind, passes=passes)


def _operator_kernel(row: CsvRow) -> KernelWork:
    """Return the work of a row of `components/elementwise.csv`."""
    cost = _COST_BY_OPERATOR[row["operator"], row["software"]]
    elements = int(row["rows"]) * int(row["columns"])
    is_backward = row["direction"] == "backward"
    return memory_kernel(
        "",
        elements * (cost.backward_bytes if is_backward else cost.forward_bytes),
        launches=cost.launches[is_backward],
        passes=cost.passes(elements)[is_backward],
    )


def _read_timings(folder: Path) -> Iterator[_Timing]:
    """Yield the kernels and operators that are long enough to fit."""
    for row in read_csv_rows(_KERNELS_FILE):
        elements = int(row["elements"])
        num_bytes = elements * float(row["bytes_per_element"])
        kernel = _single_kernel(row["pattern"], num_bytes, elements, int(row["launches"]))
        yield _Timing(row["source"], row["device"], kernel, row_time(row))
    for row in read_csv_rows(folder / "components/elementwise.csv"):
        kernel = _operator_kernel(row)
        time = row_time(row)
        is_long = int(row["rows"]) * int(row["columns"]) >= _MIN_FITTED_ELEMENTS
        # The cache serves an unknown part of the loss's repeated reads.
        if is_long and not row["operator"].startswith("cross-entropy"):
            yield _Timing(row["source"].partition("-")[0], row["device"], kernel, time)
    for row in read_csv_rows(folder / "kernels/elementwise-fp32.csv"):
        function = row["function"]
        columns = int(row["columns"])
        if function in _NEUSIGHT_PASSES and measured_vendor(load_device(row["device"])):
            is_softmax = function == "softmax" and scores_kernel_kind(columns) == "scores"
            elements = int(row["rows"]) * columns
            num_bytes = FP32_BYTES * _NEUSIGHT_PASSES[function] * elements
            kernel = _single_kernel("softmax" if is_softmax else _STREAMING, num_bytes, elements, 1)
            # Memory limits the L4's softmax, so it says nothing about the cycles.
            if not (is_softmax and row["device"] == "l4"):
                yield _Timing("neusight", row["device"], kernel, row_time(row))


def _predict_times(
    timings: Sequence[_Timing], rates: FittedRates, profile: Profile, values: ParamValues
) -> Any:
    """Return the times of one device's kernels, with `values` as the rate of their pattern."""
    device = load_device(timings[0].device)
    pattern = timings[0].pattern
    if pattern != _STREAMING:
        rate = MemoryPassRate(values.get("efficiency", 1.0), values.get("cycles", 0.0))
        profile = replace(
            profile, memory_passes={**memory_pass_rates(device, rates), pattern: rate}
        )
    achieved = DeviceRates(device, profile, peak_16_bit(device), peak_16_bit(device))
    return np.array(
        [
            timing.kernel.launches * _LAUNCH_TIME + memory_bound_time(timing.kernel, achieved)
            for timing in timings
        ]
    )


def _build_problem(timings: Sequence[_Timing], rates: FittedRates) -> BenchmarkProblem:
    """Build the fit of one pattern on one device."""
    device_name = timings[0].device
    pattern = timings[0].pattern
    ranges = _RANGES_BY_PATTERN[pattern]
    is_streaming = pattern == _STREAMING
    sources = [_SOURCES[timing.source] for timing in timings]
    if pattern == "batch-norm" and measured_vendor(load_device(device_name)) == "amd":
        ranges = _CYCLES  # PyTorch's own kernels, which are far from the bandwidth
    has_spare_rows = len(timings) >= _MIN_ROWS_TO_HOLD_OUT
    return BenchmarkProblem(
        device=device_name,
        label=f"element-wise {pattern}",
        predict_times=partial(_predict_times, timings, rates),
        measured_times=np.array([timing.time for timing in timings]),
        is_held_out=has_spare_rows & (np.arange(len(timings)) % 3 == 1),
        section=STREAMING_SECTION if is_streaming else PATTERN_PREFIX + pattern,
        source="; ".join(sorted(set(sources))),
        ranges=ranges if is_streaming else {},
        setup={} if is_streaming else ranges,
        row_sources=sources,
    )


def iter_problems(folder: Path, rates: FittedRates) -> Iterator[BenchmarkProblem]:
    """Yield a fit problem for each access pattern and device, on tensors beyond the L2 cache."""
    timings = list(_read_timings(folder))
    for pattern in _RANGES_BY_PATTERN:
        matching = [timing for timing in timings if timing.pattern == pattern]
        for device_name in sorted({timing.device for timing in matching}):
            yield _build_problem([row for row in matching if row.device == device_name], rates)
    yield from _iter_block_problems(folder)


def _memory_bound_times(device_name: str, num_bytes: Any, profile: Profile, _: ParamValues) -> Any:
    return analytical_kernel_time(memory_kernel("", num_bytes), device_rates(device_name, profile))


def _iter_block_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield the kernels of a transformer block, which are only scored.

    Its adds hit the cache, and its norms and activations are specific to one serving library.
    """
    block_rows = read_csv_rows(folder / "kernels/block-forward.csv")
    for (device_name,), device_rows in group_rows(block_rows, "device").items():
        hidden_size = column(device_rows, "hidden")
        ffn_size = column(device_rows, "feed_forward") / column(device_rows, "tensor")
        is_held_out = held_out_mask(device_rows, "hidden", "tokens")
        for kernel_name, elements_accessed in (
            ("add", 3 * hidden_size),
            ("activation", 3 * ffn_size),
            ("norm", 2 * hidden_size),
        ):
            predict = partial(
                _memory_bound_times,
                device_name,
                BF16_BYTES * elements_accessed * column(device_rows, "tokens"),
            )
            times = column(device_rows, f"{kernel_name}_us") * MICROSECOND
            label = f"element-wise {kernel_name}"
            yield BenchmarkProblem(
                device=device_name,
                label=label,
                predict_times=predict,
                measured_times=times,
                is_held_out=is_held_out,
                section="elementwise",
                source=VIDUR_SOURCE,
            )
