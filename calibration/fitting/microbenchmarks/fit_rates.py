"""Fit each GPU's kernel rates to microbenchmarks, report errors and format them as TOML."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import tomlkit

from rehearsal.calibration.fitting.kernels import (
    PUBLISHED_DIR,
    measured_time,
    parse_attention_row,
    parse_gemm_row,
)
from rehearsal.calibration.fitting.microbenchmarks import collectives, kernels
from rehearsal.calibration.fitting.microbenchmarks.kernels import (
    ATTENTION_RANGES,
    GROUPED_GEMM_RANGES,
    device_rates,
)
from rehearsal.calibration.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    CsvRow,
    ParamRange,
    ParamValues,
    fit_parameters,
    group_rows,
    held_out_mask,
    read_csv_rows,
)
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.pricing.analytical_kernel_times import analytical_kernel_time
from rehearsal.topologies.catalogue import get_device
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.kernel_rates import (
    FORMAT_VERSION,
    KernelRates,
    RateSections,
    attention_kernels,
    microbenchmark_profile_fields,
    replace_profile_fields,
)
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile

REQUIRED_CSV_FILES = (
    "products.csv",
    "attention-forward.csv",
    "experts-forward.csv",
    "block-forward.csv",
    "elementwise-fp32.csv",
    "nccl-one-node.csv",
    "nccl-a100-nodes.csv",
)

_FittedRates = dict[str, dict[str, dict[str, Any]]]
_NO_OVERLAP_CONSTANTS = {
    "hidden_functions": 0.0,
    "attention_backward": 1.0,
    "attention_tail": 0.5,
    "attention_sustained": 0.0,
}

PUBLISHED_PREFIX = "calibration/published"
_DEFAULTS_BY_CSV_FILE = {  # default device and attention kernel
    "kernels-a100-pcie.csv": ("a100-pcie-80gb", ""),
    "kernels-b200.csv": ("b200-sxm-180gb", "cudnn"),
    "flash-attention.csv": ("", "flash-2"),
    "flash-attention-2022.csv": ("", "flash-1"),
    "attention-2026.csv": ("", "cudnn"),
}
_BACKWARD_RANGES = {"attention_backward": ParamRange(1.0, 0.3, 2.0)}
_FORWARD_BACKWARD_RANGES = {
    key: ATTENTION_RANGES[key] for key in ("attention_efficiency", "attention_ramp")
}
_DEVICES_WITHOUT_MOE_DATA = {"a100-pcie-80gb"}  # no Ampere GPU was timed with balanced experts
_MIN_KERNEL_TIME = 1e-4  # Python call overhead dominates shorter kernels
_KERNELS_WITH_MEASURED_FORWARD = {
    ("ampere", "flash-2"),
    ("hopper", "cudnn"),
    ("blackwell", "cudnn"),
}


def _predict_times(
    device_name: str,
    kernels_by_row: Sequence[Sequence[KernelWork]],
    profile: Profile,
    _: ParamValues,
) -> FloatArray:
    rates = device_rates(device_name, profile)
    return np.array(
        [
            sum(analytical_kernel_time(kernel, rates) for kernel in kernels)
            for kernels in kernels_by_row
        ]
    )


def _parse_benchmark_row(row: CsvRow) -> tuple[Sequence[KernelWork], float]:
    is_attention = row["kind"] == "attention"
    kernels, flop = parse_attention_row(row) if is_attention else parse_gemm_row(row, 2.0)
    return kernels, measured_time(row, flop)


def iter_training_kernel_problems() -> Iterator[BenchmarkProblem]:
    """Yield a fit problem per published kernel benchmark, device and kind of kernel."""
    for csv_name, (default_device, kernel_name) in _DEFAULTS_BY_CSV_FILE.items():
        all_rows = (
            {"device": default_device, **row} for row in read_csv_rows(PUBLISHED_DIR / csv_name)
        )
        long_rows = (row for row in all_rows if _parse_benchmark_row(row)[1] >= _MIN_KERNEL_TIME)
        for (device_name, kind), rows in group_rows(long_rows, "device", "kind").items():
            if not attention_kernels(get_device(device_name)):
                continue
            kernels_by_row, times = zip(*map(_parse_benchmark_row, rows), strict=True)
            section, ranges, is_held_out = "", {}, np.ones(len(rows), bool)
            if kind == "attention" and kernel_name:
                section, architecture = kernel_name, get_device(device_name).architecture
                has_forward = (architecture, kernel_name) in _KERNELS_WITH_MEASURED_FORWARD
                ranges = _BACKWARD_RANGES if has_forward else _FORWARD_BACKWARD_RANGES
                is_held_out = held_out_mask(rows, "tokens", "heads", "key_width")
            elif kind == "grouped" and device_name in _DEVICES_WITHOUT_MOE_DATA:
                section, ranges = "grouped", GROUPED_GEMM_RANGES
                is_held_out = held_out_mask(rows, "batch", "rows", "columns", "inner")
            yield BenchmarkProblem(
                device=device_name,
                section=section,
                label=f"{csv_name} {kind}",
                source=f"{PUBLISHED_PREFIX}/{csv_name}",
                ranges=ranges,
                setup={},
                predict_times=partial(_predict_times, device_name, kernels_by_row),
                measured_times=np.array(times),
                is_held_out=is_held_out,
            )


class BenchmarkScore(NamedTuple):
    """Median absolute kernel-time errors on the held-out shapes of one benchmark.

    Fields:
        error: With the fitted rates.
        bias: The median signed error.
        in_step: With the GPU power-throttled from the start, as in a training step.
        inherited: With only the rates fitted on other devices.
        unfitted: On all shapes, before fitting to this benchmark.
    """

    label: str
    device: str
    num_rows: int
    error: float
    bias: float
    in_step: float
    inherited: float
    unfitted: float


def _build_profile(problem: BenchmarkProblem, rates: KernelRates) -> Profile:
    """Build the calibration profile for a benchmark's device, dtype and attention kernel."""
    datasheet, section = get_device(problem.device), problem.section
    if "attention_backward" in problem.ranges and section not in rates.get(datasheet.name, {}):
        section = ""  # inherit the forward pass from the measured kernel
    is_dtype_section = "narrow_efficiency" in problem.ranges
    fields = microbenchmark_profile_fields(
        datasheet, section if is_dtype_section else "bf16", section, rates
    )
    return replace_profile_fields(load_profile(datasheet.profile), fields)


def _time_ratios(problem: BenchmarkProblem, profile: Profile, setup: ParamValues) -> FloatArray:
    ratios: FloatArray = problem.predict_times(profile, setup) / problem.measured_times
    return ratios


def _fit_benchmark(problem: BenchmarkProblem, rates: _FittedRates) -> ParamValues:
    """Fit a benchmark's constants into `rates`; return the benchmark-only parameters."""
    if not problem.ranges and not problem.setup:
        return {}
    base_profile, fixed = _build_profile(problem, rates), {}
    if "attention_backward" in problem.ranges:
        fixed = {key: getattr(base_profile, key) for key in kernels.ATTENTION_RANGES}
    elif "attention_efficiency" in problem.ranges and not problem.setup:
        fixed = _NO_OVERLAP_CONSTANTS

    def training_ratios(values: ParamValues) -> FloatArray:
        fields: dict[str, Any] = fixed | {key: values[key] for key in problem.ranges}
        return _time_ratios(problem, replace(base_profile, **fields), values)[~problem.is_held_out]

    values = fit_parameters({**problem.ranges, **problem.setup}, training_ratios)
    if not problem.section:
        return values
    section = rates.setdefault(problem.device, {}).setdefault(problem.section, {})
    section["source"] = "; ".join(filter(None, (section.get("source"), problem.source)))
    section |= fixed | {key: values[key] for key in problem.ranges or problem.setup}
    return {key: values[key] for key in problem.setup}


def fit_kernel_rates(
    folder: Path, progress: Callable[[str], None]
) -> tuple[KernelRates, list[BenchmarkScore]]:
    """Fit kernel rates to the benchmark CSVs in `folder`; return them and their errors."""
    rates: _FittedRates = {}
    progress("NVLink")
    for device_name, links in collectives.fit_nvlink(folder):
        rates[device_name] = {"links": dict(links)}
    solved = []
    for problem in _iter_problems(folder):
        progress(f"{problem.label} on {problem.device}")
        if problem.source.startswith(PUBLISHED_PREFIX):
            initial_ratios = _time_ratios(problem, _build_profile(problem, rates), {})
        else:
            initial_ratios = np.full(1, np.nan)
        solved.append((problem, _fit_benchmark(problem, rates), _median_error(initial_ratios)))
    _copy_cudnn_backward(rates)
    return rates, [_score_problem(*solution, rates) for solution in solved]


def _copy_cudnn_backward(rates: _FittedRates) -> None:
    """Use cuDNN's backward efficiency for FlashAttention-3, which no benchmark measured."""
    for sections in rates.values():
        if "flash-3" in sections and "cudnn" in sections:
            flash, cudnn = sections["flash-3"], sections["cudnn"]
            flash["attention_backward"] = cudnn["attention_backward"]
            flash["source"] += "; backward assumed to be as cuDNN's"
            cudnn["source"] += "; forward assumed to be as FlashAttention-3's"


def _iter_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield all kernel and collective fit problems, each after those it depends on."""
    yield from kernels.iter_elementwise_problems(folder)
    # BF16 first, because the low-precision fits build on its coefficients.
    yield from sorted(
        kernels.iter_gemm_problems(folder), key=lambda problem: problem.section != "gemm"
    )
    yield from kernels.iter_attention_problems(folder)
    yield from kernels.iter_expert_problems(folder)
    yield from collectives.iter_collective_problems(folder)
    yield from iter_training_kernel_problems()


def _median_error(ratios: FloatArray) -> float:
    return float(np.median(np.abs(ratios - 1)))


def _score_problem(
    problem: BenchmarkProblem, setup: ParamValues, unfitted: float, rates: KernelRates
) -> BenchmarkScore:
    other_devices = {name: sections for name, sections in rates.items() if name != problem.device}
    profile = _build_profile(problem, rates)
    inherited_profile = _build_profile(problem, other_devices)
    fitted_ratios, in_step_ratios, inherited_ratios = (
        _time_ratios(problem, variant, values)[problem.is_held_out]
        for variant, values in (
            (profile, setup),
            (profile, {**setup, "burst": 0.0}),
            (inherited_profile, setup),
        )
    )
    return BenchmarkScore(
        label=problem.label,
        device=problem.device,
        num_rows=len(fitted_ratios),
        error=_median_error(fitted_ratios),
        bias=float(np.median(fitted_ratios - 1)),
        in_step=_median_error(in_step_ratios),
        inherited=_median_error(inherited_ratios),
        unfitted=unfitted,
    )


def format_rates_file(sections: RateSections) -> str:
    """Format a device's kernel rates as TOML."""
    document: Mapping[str, Any] = {"format": FORMAT_VERSION, **sections}
    command = "python -m rehearsal.calibration.fitting.microbenchmarks FOLDER --write"
    return f"# Written by `{command}`.\n{tomlkit.dumps(document)}"
