"""Compare measured single-device step times of many models with their predictions."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from rehearsal.calibration.backend.validating.memory_comparison import (
    MemoryComparison,
    compare_allocator_peaks,
)
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.single_device_plans import (
    build_single_device_plan,
    format_model_name,
)
from rehearsal.calibration.machine.step_benchmark import ExecutionMode, measure_step, resolve_as_run
from rehearsal.calibration.machine.validation_models import STUDIES
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Seconds, format_quantity

MODES_BY_DEVICE: Mapping[str, tuple[ExecutionMode, ...]] = {
    "cuda": ("eager", "graph", "compiled"),
    "cpu": ("eager",),
}
_REPORT_DIGITS = 4
_PEAK_KEYS = {"allocated": "peak", "reserved": "reserved"}
_SUMMARIES = (
    ("eager", "error", "steps"),
    ("graph", "error", "steps"),
    ("eager", "peak_error", "peak memory"),
    ("eager", "reserved_error", "reserved memory"),
)
"""The execution mode, the column and the name of each summarized error."""


def iter_step_comparisons(
    profile: Path, device: str, study: str, deadline: Seconds, skipped: list[str]
) -> Iterator[dict[str, Any]]:
    """Yield measured and predicted step times per model, batch size and execution mode.

    Eager steps come first, then CUDA graphs. Compiled steps are last, because they take minutes and
    have no prediction.

    Args:
        profile: The path of this machine's profile.
        device: `cuda` or `cpu`.
        study: A key of `STUDIES`.
        deadline: The `time.monotonic` value after which no step starts.
        skipped: Receives each skipped case and the reason.
    """
    precision = get_device(device).supported_dtypes()[0]
    for mode in MODES_BY_DEVICE[device]:
        if mode == "compiled" and get_device(device).is_mock():
            skipped.append("steps: compiled: Triton needs a driver, which the mock GPU lacks")
            continue
        for model, batch_size in _iter_cases_round_robin(study):
            case_label = f"steps: {mode} {format_model_name(model)} x {batch_size}"
            if time.monotonic() > deadline:
                skipped.append(f"{case_label}: skipped, time budget used up")
                continue
            dtypes = {"precision": precision, "gradient_precision": precision}
            written = build_single_device_plan(model, batch_size, profile, **dtypes)
            plan = resolve_as_run(written, device)
            try:
                yield _compare_step(plan, format_model_name(model), device, mode)
            except (RuntimeError, torch.OutOfMemoryError) as error:
                reason = str(error).partition("\n")[0]
                skipped.append(f"{case_label}: {reason}")
            get_device(device).empty_cache()


def _iter_cases_round_robin(study: str) -> Iterator[tuple[Mapping[str, Any], int]]:
    """Yield the first batch size of every model, then the second, and so on."""
    cases = STUDIES[study]
    for index in range(max(len(batch_sizes) for _, batch_sizes in cases)):
        for model, batch_sizes in cases:
            if index < len(batch_sizes):
                yield model, batch_sizes[index]


def _compare_step(
    plan: ResolvedPlan, name: str, device: str, mode: ExecutionMode
) -> dict[str, Any]:
    """Return the predicted and measured time and peak memory of one training step."""
    profile = _without_launch_overhead(plan.profile) if mode == "graph" else plan.profile
    predicted = predict(plan, profile=profile)
    step = measure_step(plan, device, mode=mode)
    comparison: dict[str, Any] = {
        "model": name,
        "samples": plan.batch.global_,
        "format": plan.training.precision,
        "mode": mode,
    }
    if not get_device(device).is_mock():
        comparison["measured"] = format_quantity(step.time, "s", _REPORT_DIGITS)
        comparison["spread"] = round(step.spread, _REPORT_DIGITS)
        if mode != "compiled":
            comparison["predicted"] = format_quantity(predicted.step_time_s, "s", _REPORT_DIGITS)
            comparison["error"] = round(predicted.step_time_s / step.time - 1, _REPORT_DIGITS)
    allocated = None if math.isnan(step.peak_memory) else step.peak_memory
    peaks = compare_allocator_peaks(predicted.memory, allocated, step.peak_reserved_memory)
    return comparison | format_peak_columns(peaks)


def format_peak_columns(peaks: Mapping[str, MemoryComparison]) -> dict[str, Any]:
    """Return the keys of `results.toml` for the allocated and the reserved peak."""
    columns: dict[str, Any] = {}
    for name, peak in peaks.items():
        key = _PEAK_KEYS[name]
        columns[key] = format_quantity(peak.measured, "B", _REPORT_DIGITS)
        columns[f"predicted_{key}"] = format_quantity(peak.predicted, "B", _REPORT_DIGITS)
        columns[f"{key}_error"] = round(peak.error, _REPORT_DIGITS)
    return columns


def _without_launch_overhead(profile: Profile) -> Profile:
    """Return the profile of a CUDA graph replay, which has no launch overhead."""
    return replace(profile, host_forward=0.0, host_backward=0.0, host_pass=0.0, host_step=0.0)


def summarize_comparisons(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the median and worst errors of step time and eager peak memory."""
    summary = []
    for mode, error_key, name in _SUMMARIES:
        compared = [
            comparison
            for comparison in rows
            if comparison["mode"] == mode and error_key in comparison
        ]
        if not compared:
            continue
        worst = max(compared, key=lambda row: abs(row[error_key]))
        summary.append(
            {
                "of": f"{mode} {name}",
                "rows": len(compared),
                "median_error": round(
                    statistics.median(abs(comparison[error_key]) for comparison in compared), 4
                ),
                "worst_error": worst[error_key],
                "worst": f"{worst['model']} x {worst['samples']}",
            }
        )
    return summary
