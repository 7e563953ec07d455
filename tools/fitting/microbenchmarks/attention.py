"""Build fit problems from attention benchmarks.

Inference kernels were timed on thousands of shapes, forward only. They determine how the rate
depends on the shape. The few timings of each training kernel then determine its rates, forward and
backward and by head dimension.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mode
from typing import Any

import numpy as np
from numpy.typing import NDArray

from rehearsal.models.kernel_work import AttentionWork, KernelWork, ShardSpec
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import (
    FP32_KERNEL,
    attention_kernels,
    forward_efficiency,
    kernel_coefficients,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import Device
from tools.fitting.microbenchmarks.attention_timings import (
    AttentionTiming,
    attention_operator,
    read_attention_timings,
)
from tools.fitting.microbenchmarks.harness import (
    AICONFIGURATOR_SOURCE,
    BF16_BYTES,
    BURST_RANGES,
    HARNESS_RANGES,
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
)
from tools.fitting.microbenchmarks.published import predict_kernel_times
from tools.fitting.published_tables import CsvRow, read_csv_rows

_RANGES = {
    # GeForce GPUs run above the clock of their data sheets.
    "attention_efficiency": ParamRange(0.6, 0.02, 1.1),
    "attention_sustained": ParamRange(0.6, 0.2, 1.1),
    "attention_ramp": ParamRange(0.5, 0.001, 8.0),
    "attention_tail": ParamRange(0.5, 0.001, 1.0),
    "attention_backward": ParamRange(0.9, 0.1, 1.5),
    "attention_backward_ramp": ParamRange(1.0, 0.1, 10.0),
    "attention_forward_64": ParamRange(0.9, 0.2, 1.5),
    "attention_forward_192": ParamRange(1.0, 0.2, 1.5),
    "attention_backward_64": ParamRange(0.9, 0.2, 1.5),
    "attention_backward_192": ParamRange(0.75, 0.1, 1.5),
    "attention_backward_256": ParamRange(0.75, 0.1, 1.5),
}
_SHAPE_DEFAULTS = {"attention_ramp": 0.5, "attention_tail": 0.5, "attention_sustained": 0.0}
"""For kernels that no inference benchmark resembles."""
_FORWARD_NAMES = ("attention_efficiency", *_SHAPE_DEFAULTS)
_NO_SOFTMAX_TERM = {"hidden_functions": 1.0}
"""The rate of each head dimension is fitted, and so includes the softmax."""
_POWER_LIMITED_KERNELS = frozenset({"flash-3", "cudnn", "aiter"})
_FACTORS_BY_CASE = {
    ("forward", 64): ("attention_forward_64",),
    ("forward", 192): ("attention_forward_192",),
    ("forward", 256): ("attention_forward_192",),
    ("backward", 64): ("attention_backward_64",),
    ("both", 64): ("attention_forward_64", "attention_backward_64"),
    ("backward", 192): ("attention_backward_192",),
    ("backward", 256): ("attention_backward_256",),
}
_HEAD_DIM_STEP = 64
_REFERENCE_HEAD_DIM = 128
_MIN_LENGTH_RATIO = 4  # of the longest to the shortest sequence, to fit the ramp
_HOLD_OUT_EVERY = 3


def iter_problems(folder: Path, rates: FittedRates) -> Iterator[BenchmarkProblem]:
    """Yield all attention problems, inference first. The caller fits each into `rates`."""
    yield from _iter_inference_problems(folder)
    inference_rates = deepcopy(rates)
    groups: dict[tuple[str, str], list[AttentionTiming]] = {}
    for timing in read_attention_timings(folder):
        groups.setdefault((timing.device, timing.kernel), []).append(timing)
    for timings in sorted(groups.values(), key=_fit_order):
        yield _build_training_problem(timings, inference_rates, rates)
    _add_aiter_fallback(rates)


def _attention_work(rows: Sequence[CsvRow]) -> KernelWork:
    """Combine all benchmarked attention forward kernels into one with array-valued fields."""
    kernels: list[KernelWork] = []
    for row in rows:
        operator = attention_operator({**row, "key_width": row["width"], "value_width": "0"})
        kernels += operator.forward(ShardSpec(float(row["batch"])))
    fields = ("heads", "unmasked_fraction", "flop", "special_ops", "exposed_bytes", "head_dim")
    stacked: Any = {
        key: np.array([getattr(kernel.attention, key) for kernel in kernels]) for key in fields
    }
    seq_len = column(rows, "tokens")
    return replace(kernels[0], rows=seq_len, columns=seq_len, attention=AttentionWork(**stacked))


def _attention_times(
    device_name: str, kernel: KernelWork, kv_cache_bytes: Any, profile: Profile, setup: ParamValues
) -> Any:
    rates = device_rates(device_name, profile)
    attention_time = burst_kernel_time(kernel, rates, setup["burst"])
    return attention_time + harness_time(kv_cache_bytes, rates, setup)


def _iter_inference_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield an attention-forward fit problem per device, holding out some shapes."""
    all_rows = read_csv_rows(folder / "kernels/attention-forward.csv")
    for (device_name,), device_rows in group_rows(all_rows, "device").items():
        kv_shape_columns = ("batch", "tokens", "kv_heads", "width")
        kv_cache_bytes = (
            4 * BF16_BYTES * np.prod([column(device_rows, key) for key in kv_shape_columns], axis=0)
        )
        predict = partial(
            _attention_times, device_name, _attention_work(device_rows), kv_cache_bytes
        )
        kernel_name = attention_kernels(load_device(device_name))[0]
        names = [*_FORWARD_NAMES]
        for head_dim in sorted({int(row["width"]) for row in device_rows}):
            names += _FACTORS_BY_CASE.get(("forward", head_dim), ())
        yield BenchmarkProblem(
            device=device_name,
            label="attention for inference",
            predict_times=predict,
            measured_times=median_times(device_rows),
            is_held_out=held_out_mask(device_rows, "tokens", "heads", "width", "window"),
            section=kernel_name,
            source=AICONFIGURATOR_SOURCE,
            ranges={name: _RANGES[name] for name in names},
            setup=BURST_RANGES | HARNESS_RANGES,
            fixed=_NO_SOFTMAX_TERM,
        )


def _fit_order(timings: Sequence[AttentionTiming]) -> tuple[bool, int, str, str]:
    """Sort first the timings that determine the most constants, since the others inherit them."""
    names = _fitted_names(timings)
    return "attention_backward" not in names, -len(names), timings[0].device, timings[0].kernel


def _build_training_problem(
    timings: Sequence[AttentionTiming], inference_rates: FittedRates, rates: FittedRates
) -> BenchmarkProblem:
    """Return the problem that fits one kernel on one device to all of its sources."""
    device = load_device(timings[0].device)
    kernel = timings[0].kernel
    names = _fitted_names(timings)
    seed = kernel_coefficients(device, attention_kernels(device)[0], inference_rates)
    constants = _SHAPE_DEFAULTS
    if "attention_efficiency" not in names:  # only wide heads, which need a reference
        others = {name: sections for name, sections in rates.items() if name != device.name}
        inherited = kernel_coefficients(device, kernel, others)
        constants = {name: inherited[name] for name in (*_FORWARD_NAMES, "attention_forward_64")}
    elif kernel in _POWER_LIMITED_KERNELS or _has_inference_twin(device, kernel, inference_rates):
        constants = {name: seed[name] for name in _FORWARD_NAMES} if seed else _SHAPE_DEFAULTS
        names.add("attention_sustained")
    if "attention_ramp" not in names and "attention_backward" in names:
        constants = constants | {"attention_backward_ramp": 1.0}
    if all(timing.operator.head_dim < _REFERENCE_HEAD_DIM for timing in timings):
        constants = constants | dict.fromkeys(_FACTORS_BY_CASE["both", _HEAD_DIM_STEP], 1.0)
    precision = "tf32" if kernel == FP32_KERNEL else "bf16"
    kernels_by_row = [timing.kernel_works for timing in timings]
    return BenchmarkProblem(
        device=device.name,
        label=f"attention {kernel}",
        predict_times=partial(
            predict_kernel_times, device.name, kernels_by_row, precision=precision
        ),
        measured_times=np.array([timing.time for timing in timings]),
        is_held_out=_hold_out_rows(timings),
        section=kernel,
        source="; ".join(sorted({timing.source for timing in timings})),
        ranges={
            name: bounds._replace(initial=constants.get(name) or bounds.initial)
            for name, bounds in _RANGES.items()
            if name in names
        },
        fixed={name: value for name, value in constants.items() if name not in names}
        | _NO_SOFTMAX_TERM,
        profile_options={"attention": kernel, "precision": precision},
        row_sources=[timing.project for timing in timings],
    )


def _has_inference_twin(device: Device, kernel: str, inference_rates: FittedRates) -> bool:
    """Return whether a kernel was also timed for inference, on a GPU with the same peaks."""
    return any(
        kernel in sections and load_device(name).peak == device.peak
        for name, sections in inference_rates.items()
    )


def _case(timing: AttentionTiming) -> tuple[str, int]:
    """Return a timing's direction, and the top of its range of head dimensions."""
    return timing.direction, _HEAD_DIM_STEP * math.ceil(timing.operator.head_dim / _HEAD_DIM_STEP)


def _fitted_names(timings: Sequence[AttentionTiming]) -> set[str]:
    """Return the constants that the timings determine; the others come from similar devices."""
    cases = set(map(_case, timings))
    factors = {name for case in cases for name in _FACTORS_BY_CASE.get(case, ())}
    narrowest = min(head_dim for _, head_dim in cases)
    if narrowest > _REFERENCE_HEAD_DIM:
        return factors
    has_reference = any(head_dim == _REFERENCE_HEAD_DIM for _, head_dim in cases)
    names = {"attention_efficiency", *(factors if has_reference else ())}
    if any(direction == "backward" for direction, _ in cases):
        names.add("attention_backward")
    lengths = [timing.operator.seq_len for timing in timings]
    if max(lengths) >= _MIN_LENGTH_RATIO * min(lengths):
        names.add("attention_ramp")
        if "attention_backward" in names:
            names.add("attention_backward_ramp")
    return names


def _hold_out_rows(timings: Sequence[AttentionTiming]) -> NDArray[np.bool_]:
    """Hold out every third timing of each case, so that every constant keeps some."""
    counts: Counter[tuple[str, int]] = Counter()
    cases = list(map(_case, timings))
    is_held_out = []
    for case in cases:
        counts[case] += 1
        is_held_out.append(counts[case] % _HOLD_OUT_EVERY == 0)
    if not any(is_held_out):
        is_held_out[cases.index(mode(cases))] = True
    return np.array(is_held_out)


def _add_aiter_fallback(rates: FittedRates) -> None:
    """Give AITER's backward pass above head dimension 192 the rate of Composable Kernel.

    Source: ROCm/aiter @607cc0d8, op_tests/cpp/mha/README.md, which lists no assembly kernel there.
    """
    for sections in rates.values():
        if "aiter" in sections and "ck" in sections:
            assembly, fallback = (
                forward_efficiency(sections[name]) * sections[name]["attention_backward"]
                for name in ("aiter", "ck")
            )
            factor = _RANGES["attention_backward_256"].initial * fallback / assembly
            sections["aiter"]["attention_backward_256"] = round(factor, 4)
