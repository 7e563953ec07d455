"""Describe the changes that would avoid an OOM."""

from __future__ import annotations

from rehearsal.simulator.memory.quantized_loading import (
    HOST_LOADING_KEY,
    find_loading_oom,
    spell_host_loading,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.oom_remedies import MIN_NOTED_SLOWDOWN, Remedy, find_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import fits_in_memory
from rehearsal.simulator.prediction.results.prediction import Prediction, get_memory_plan
from rehearsal.units import format_memory


def format_oom_hint(plan: ResolvedPlan) -> str:
    """Describe the first change that avoids OOM."""
    return next(iter(list_oom_advice(predict(plan), limit=1)), "")


def list_oom_advice(result: Prediction, limit: int | None = None) -> list[str]:
    """Return the lines of `list_remedy_lines`, and what else could avoid an OOM."""
    plan = get_memory_plan(result)
    lines = list_remedy_lines(result, limit)
    if not lines and not fits_in_memory(plan):
        noun = cluster_noun(plan.cluster)
        larger = f"larger {noun}s" if find_loading_oom(plan) else f"more {noun}s"
        lines.append(f"no setting tried avoids OOM: use {larger} or a smaller model")
    has_own_host_memory = not plan.built_cluster.device.shares_host_memory
    if find_loading_oom(plan) and has_own_host_memory and not spell_host_loading(plan):
        lines.append(f"with transformers 4, which loads on the host, set {HOST_LOADING_KEY} = true")
    return lines


def list_remedy_lines(result: Prediction, limit: int | None = None) -> list[str]:
    """Return a line for each remedy, followed by an indented one with the library's options."""
    first_words = "it would be safe" if fits_in_memory(get_memory_plan(result)) else "it would fit"
    lines: list[str] = []
    for remedy in find_remedies(result)[:limit]:
        lines.append(f"{'or' if lines else first_words} with {_format_remedy(remedy, result)}")
        if remedy.options:
            lines.append(f"  {'; '.join(remedy.options)}")
    return lines


def _format_remedy(remedy: Remedy, result: Prediction) -> str:
    details = [f"peak {format_memory(remedy.memory_peak_bytes)}"]
    if remedy.fits != "yes":
        details.append("OOM risk")
    if remedy.host_memory_bytes and not result.memory_device.shares_host_memory:
        details.append(f"{format_memory(remedy.host_memory_bytes)} of host RAM per node")
    about = "about " if remedy.is_estimate else ""
    details.append(f"step time {about}x {remedy.step_time_ratio:.2f}")
    if remedy.slow_host_ratio > MIN_NOTED_SLOWDOWN * remedy.step_time_ratio:
        details.append(f"or x {remedy.slow_host_ratio:.1f} on a slow host")
    if remedy.changes_training:
        details.append("changes the training")
    if remedy.other_library:
        details.append("needs another library")
    return f"{format_settings(remedy.change)} ({', '.join(details)})"
