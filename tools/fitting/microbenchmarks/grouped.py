"""Build fit problems from grouped GEMM benchmarks.

The fused layers of an inference library give each GPU's base coefficients. Training libraries then
get a section per implementation, from single grouped GEMMs and from whole MoE layers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import (
    Direction,
    KernelWork,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)
from rehearsal.models.operators import Operator, Split
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.profiles.kernel_rates.grouped import grouped_section
from rehearsal.simulator.profiles.moe_software import GroupedGemmKernel, MoeSoftware
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.moe_host import CUBLAS_CALL
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Seconds
from tools.fitting.kernels import measured_time, parse_gemm_row
from tools.fitting.microbenchmarks.harness import (
    AICONFIGURATOR_SOURCE,
    BF16_BYTES,
    BURST_RANGES,
    HARNESS_RANGES,
    build_profile,
    burst_kernel_time,
    device_rates,
    harness_time,
)
from tools.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    FittedRates,
    ParamRange,
    ParamValues,
    column,
    group_rows,
    held_out_mask,
    median_times,
    range_in_unit,
    row_time,
)
from tools.fitting.microbenchmarks.published import (
    SIMUMAX_TABLES,
    iter_published_problems,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

GROUPED_GEMM_RANGES = {
    "grouped_efficiency": ParamRange(0.9, 0.3, 1.0),
    "grouped_overlap": ParamRange(0.5, 0.001, 1.0),
}
_FORWARD_RANGES = {
    "grouped_efficiency": ParamRange(0.9, 0.3, 1.2),
    "grouped_forward_time": range_in_unit("us", 1, 0.1, 10),
}
_BACKWARD_RANGES = {
    "grouped_backward": ParamRange(1.0, 0.5, 1.5),
    "grouped_backward_time": range_in_unit("us", 1, 0.1, 25),
}
_MIN_OVERLAP_ROWS = 10  # fewer cannot tell the overlap from the time per expert
_IMPLEMENTATIONS: Mapping[str, GroupedGemmKernel] = {
    "cublas": "transformer-engine",
    "hipblaslt": "transformer-engine",
    "grouped_gemm": "transformer-engine",  # tgale96/grouped_gemm also calls BLAS on four streams
    "torch._grouped_mm": "torch",
    "cutlass": "torch",  # Transformer Engine's option for the same CUTLASS kernel
    "triton": "triton",
    "primus-turbo": "triton",
}
"""Implementations by a word of the tables' `software` column."""
_DIRECTIONS: Mapping[str, tuple[Direction, ...]] = {
    "forward": ("forward",),
    "input": ("input",),
    "weight": ("weight",),
    "backward": ("input", "weight"),
    "both": ("forward", "input", "weight"),
}
_ACCUMULATION_BYTES = 3 * BF16_BYTES
_MSE_LOSS_BYTES = 7 * BF16_BYTES
"""Per output, forward and backward (pytorch/ao @41198b5, `bench_fwd_bwd_microseconds`)."""
_LIGER_WEIGHT_BYTES = 2 * BF16_BYTES + _ACCUMULATION_BYTES
"""Liger's benchmark scales its weights under autograd, so backward scales and accumulates."""
_BURST = BURST_RANGES["burst"].initial


class _Timing(NamedTuple):
    """The measured time of some kernels under one implementation of grouped GEMMs."""

    source: str
    device: str
    implementation: GroupedGemmKernel
    kernels: Sequence[KernelWork]
    time: Seconds


def _expert_times(
    device_name: str,
    kernels: Sequence[KernelWork],
    bytes_accessed: Any,
    profile: Profile,
    setup: ParamValues,
) -> Any:
    rates = device_rates(device_name, profile)
    gemm_time = sum(burst_kernel_time(kernel, rates, setup["burst"]) for kernel in kernels)
    return gemm_time + harness_time(bytes_accessed, rates, setup)


def iter_expert_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield a grouped-GEMM fit problem per device, from MoE runs with balanced routing."""
    all_rows = read_csv_rows(folder / "kernels/experts-forward.csv")
    balanced_rows = (row for row in all_rows if row["routing"] == "balanced")
    for (device_name,), device_rows in group_rows(balanced_rows, "device").items():
        hidden_size = column(device_rows, "hidden")
        ffn_size = column(device_rows, "expert_width")
        num_experts = column(device_rows, "experts")
        tokens_per_expert = (
            column(device_rows, "tokens") * column(device_rows, "top_k") / num_experts
        )
        num_local_experts = num_experts / column(device_rows, "expert_ranks")
        kernels = [
            replace(
                gemm_kernel(
                    "",
                    rows=tokens_per_expert,
                    columns=n,
                    inner=k,
                    batch=num_local_experts,
                    dtype_bytes=BF16_BYTES,
                ),
                kind="grouped",
            )
            for n, k in ((2 * ffn_size, hidden_size), (hidden_size, ffn_size))
        ]
        # Token permutation, the activation function and the weighted sum.
        bytes_accessed = (
            BF16_BYTES * num_local_experts * tokens_per_expert * (3 * hidden_size + 3 * ffn_size)
        )
        yield BenchmarkProblem(
            device=device_name,
            label="grouped GEMM",
            predict_times=partial(_expert_times, device_name, kernels, bytes_accessed),
            measured_times=median_times(device_rows),
            is_held_out=held_out_mask(device_rows, "hidden", "expert_width", "expert_ranks"),
            section="grouped",
            source=AICONFIGURATOR_SOURCE,
            ranges=GROUPED_GEMM_RANGES,
            setup=BURST_RANGES | HARNESS_RANGES,
        )


def _find_implementation(row: CsvRow) -> GroupedGemmKernel | None:
    words = row["software"].split()
    return next((_IMPLEMENTATIONS[word] for word in words if word in _IMPLEMENTATIONS), None)


def _build_kernels(operators: Sequence[Operator], direction: str) -> list[KernelWork]:
    shard = ShardSpec(samples=1)
    kernels = list[KernelWork]()
    for operator in operators:
        passes = {
            "forward": operator.forward,
            "input": operator.backward_input,
            "weight": operator.backward_weight,
        }
        for name in _DIRECTIONS[direction]:
            kernels += passes[name](shard)
    return kernels


def _iter_gemm_timings(folder: Path) -> Iterator[_Timing]:
    """Yield the timings of single grouped GEMMs, without those that their table doubts."""
    for row in read_csv_rows(folder / "components/grouped-gemm.csv"):
        implementation = _find_implementation(row)
        if implementation is None or row["note"].startswith("doubtful"):
            continue
        num_experts = int(row["experts"])
        columns = int(row["columns"])
        inner = int(row["inner"])
        rows = num_experts * int(row["rows_per_expert"])
        experts = ExpertLinear("", rows, inner, columns, num_experts, 1, Split.NONE)
        kernels = _build_kernels([experts], row["direction"])
        if row["direction"] in {"backward", "both"}:  # autograd adds to the old gradients
            num_gradients = experts.parameters + rows * inner
            kernels.append(memory_kernel("", _ACCUMULATION_BYTES * num_gradients))
        if row["direction"] == "both":
            kernels.append(memory_kernel("", _MSE_LOSS_BYTES * rows * columns))
        yield _Timing(row["source"], row["device"], implementation, kernels, row_time(row))


def _build_expert_operators(row: CsvRow, kernels: str) -> Sequence[Operator]:
    """Build the operators of a benchmark's MoE layer from dispatch to combine."""
    keys = {key: int(row[key]) for key in ("hidden", "experts", "top_k")}
    keys |= {"feed_forward": int(row["expert_width"]), "sequence_length": int(row["tokens"])}
    section = ModelSection.model_validate({"name": "mixtral-8x7b", "kernels": kernels, **keys})
    operators = build_model(section).layers[1].operators
    first, last = (i for i, operator in enumerate(operators) if isinstance(operator, TokenExchange))
    return operators[first : last + 1]


def _iter_layer_timings(folder: Path) -> Iterator[_Timing]:
    """Yield the timings of whole MoE layers. A loop's time is that of its host, and is left out."""
    for row in read_csv_rows(folder / "components/moe-layer.csv"):
        implementation = _find_implementation(row)
        if implementation is None:
            continue
        is_liger = row["source"].startswith("liger")
        operators = _build_expert_operators(row, "engine" if is_liger else "huggingface")
        kernels = _build_kernels(operators, row["direction"])
        if is_liger and row["direction"] == "backward":
            num_weights = sum(operator.parameters for operator in operators)
            kernels.append(memory_kernel("", _LIGER_WEIGHT_BYTES * num_weights))
        yield _Timing(row["source"], row["device"], implementation, kernels, row_time(row))


def _iter_simumax_timings(rates: FittedRates) -> Iterator[_Timing]:
    """Yield SimuMax's timings of Transformer Engine, without the offset of each machine.

    The offset is the error on the dense GEMMs of the same table.
    """
    for csv_name, device_name in SIMUMAX_TABLES.items():
        profile = build_profile(device_name, rates)
        dense = next(iter_published_problems(csv_name, "product", device_name))
        offset = float(np.median(dense.measured_times / dense.predict_times(profile, {})))
        for row in read_csv_rows(PUBLISHED_DIR / csv_name):
            if row["kind"] == "grouped":
                (kernel,), flop = parse_gemm_row(row, BF16_BYTES)
                kernel = replace(kernel, expert_direction=_DIRECTIONS[row["direction"]][0])
                source = f"calibration/published/{csv_name}"
                time = measured_time(row, flop)
                yield _Timing(source, device_name, "transformer-engine", [kernel], time / offset)


def _stack_kernels(timings: Sequence[_Timing]) -> list[tuple[list[int], KernelWork]]:
    """Return the experts' GEMMs as one kernel of arrays per direction, with each entry's row."""
    stacks = []
    for direction in _DIRECTIONS["both"]:
        entries = [
            (index, kernel)
            for index, timing in enumerate(timings)
            for kernel in timing.kernels
            if kernel.expert_direction == direction
        ]
        if entries:
            arrays: dict[str, Any] = {
                name: np.array([getattr(kernel, name) for _, kernel in entries], float)
                for name in ("flop", "bytes_accessed", "rows", "columns", "inner", "batch")
            }
            stacks.append(([index for index, _ in entries], replace(entries[0][1], **arrays)))
    return stacks


def _predict_timings(
    timings: Sequence[_Timing],
    stacks: Sequence[tuple[list[int], KernelWork]],
    profile: Profile,
    _: ParamValues,
) -> FloatArray:
    implementation = timings[0].implementation
    rates = device_rates(timings[0].device, replace(profile, moe=MoeSoftware(implementation)))
    times = np.array(
        [
            sum(analytical_kernel_time(k, rates) for k in timing.kernels if not k.expert_direction)
            for timing in timings
        ],
        float,
    )
    for indices, kernel in stacks:
        gemm_times = burst_kernel_time(kernel, rates, _BURST)
        if implementation == "transformer-engine":
            gemm_times = np.maximum(gemm_times, kernel.batch * CUBLAS_CALL * profile.host_forward)
        np.add.at(times, indices, gemm_times)
    return times


def _build_problem(timings: Sequence[_Timing]) -> BenchmarkProblem:
    """Build the problem of one implementation on one device, with the parameters that it shows."""
    device_name = timings[0].device
    implementation = timings[0].implementation
    directions = [{kernel.expert_direction for kernel in timing.kernels} for timing in timings]
    ranges = dict(_FORWARD_RANGES)
    fixed = {"grouped_backward": 1.0}
    if any("forward" not in row_directions for row_directions in directions):
        ranges = ranges | _BACKWARD_RANGES
        fixed = {}
    if len(timings) >= _MIN_OVERLAP_ROWS:
        ranges["grouped_overlap"] = GROUPED_GEMM_RANGES["grouped_overlap"]
    sources = [timing.source for timing in timings]
    return BenchmarkProblem(
        device=device_name,
        label=f"grouped GEMM, {implementation}",
        predict_times=partial(_predict_timings, timings, _stack_kernels(timings)),
        measured_times=np.array([timing.time for timing in timings]),
        is_held_out=_held_out_shapes(timings),
        section=grouped_section(implementation),
        source="; ".join(dict.fromkeys(sources)),
        ranges=ranges,
        fixed=fixed,
        profile_options={"grouped_gemm": implementation},
        row_sources=sources,
    )


def _held_out_shapes(timings: Sequence[_Timing]) -> Any:
    """Return a mask of every third shape, of which small tables also have at least one."""
    shapes = [
        next((k.batch, *sorted((k.rows, k.columns, k.inner))) for k in t.kernels if k.batch)
        for t in timings
    ]
    held_out = set(list(dict.fromkeys(shapes))[1::3])
    return np.array([shape in held_out for shape in shapes])


def iter_problems(folder: Path, rates: FittedRates) -> Iterator[BenchmarkProblem]:
    """Yield all grouped GEMM problems."""
    yield from iter_expert_problems(folder)
    groups: dict[tuple[str, str], list[_Timing]] = {}
    for timing in (
        *_iter_simumax_timings(rates),
        *_iter_gemm_timings(folder),
        *_iter_layer_timings(folder),
    ):
        groups.setdefault((timing.device, timing.implementation), []).append(timing)
    for _, timings in sorted(groups.items()):
        problem = _build_problem(timings)
        if len(timings) == 1:  # too few to fit, so it tests the inherited coefficients
            problem = problem._replace(section="", ranges={}, is_held_out=np.ones(1, bool))
        yield problem
