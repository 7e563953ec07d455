"""The changes with which a job would launch, or avoid an OOM."""

from __future__ import annotations

from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.memory.quantized_loading import (
    HOST_LOADING_KEY,
    find_loading_oom,
    spell_host_loading,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
from rehearsal.simulator.prediction.oom_remedies import MIN_NOTED_SLOWDOWN, Remedy, find_remedies
from rehearsal.simulator.prediction.proposals import resolve_proposal
from rehearsal.simulator.prediction.resolve import fits_in_memory
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_memory_plan,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.training_run.run_cost import count_run_steps
from rehearsal.units import Ratio, format_memory

_FUSED_LOSS_KEY = "model.fused_loss"


def list_verdict_findings(result: Prediction) -> list[Finding]:
    """Return how to launch a job or avoid its OOM; nothing if it fits safely."""
    if failures := list_launch_failures(get_resolved_plan(result)):
        hints = [Finding("remedy", f"{each.key}: {each.hint}", key=each.key) for each in failures]
        return [*hints, *_list_remedies(result)]
    if result.fits == "yes":
        return []
    if get_peak_verdict(result) == "yes":
        text = "it fits only with a fused loss, which the plan should state if the job has one"
        overrides = {_FUSED_LOSS_KEY: True}
        return [Finding("remedy", text, key=_FUSED_LOSS_KEY, overrides=overrides, plan=result.plan)]
    return list_oom_findings(result)


def list_oom_findings(result: Prediction, limit: int | None = None) -> list[Finding]:
    """Return the first `limit` remedies of an OOM, and what else could avoid it."""
    plan = get_memory_plan(result)
    findings = _list_remedies(result, limit)
    if not findings and not fits_in_memory(plan):
        noun = cluster_noun(plan.cluster)
        larger = f"larger {noun}s" if find_loading_oom(plan) else f"more {noun}s"
        text = f"no setting tried avoids OOM: use {larger} or a smaller model"
        findings.append(Finding("remedy", text))
    has_own_host_memory = not plan.built_cluster.device.shares_host_memory
    if find_loading_oom(plan) and has_own_host_memory and not spell_host_loading(plan):
        text = "transformers 4 loads the model on the host instead"
        overrides = {HOST_LOADING_KEY: True}
        findings.append(
            Finding("remedy", text, key=HOST_LOADING_KEY, overrides=overrides, plan=result.plan)
        )
    return findings


def _list_remedies(result: Prediction, limit: int | None = None) -> list[Finding]:
    return [_build_finding(remedy, result) for remedy in find_remedies(result)[:limit]]


def _build_finding(remedy: Remedy, result: Prediction) -> Finding:
    effect = Effect(
        step_time_s=remedy.step_time_ratio * result.step_time_s,
        time_ratio=remedy.step_time_ratio * _find_steps_ratio(remedy, result),
        memory_peak_bytes=remedy.memory_peak_bytes,
        memory_ratio=remedy.memory_peak_bytes / result.memory_peak_bytes,
        status="completed",
        fits=remedy.fits,
        changes_verdict=True,
        is_estimate=remedy.is_estimate,
    )
    figures = {}
    caveats = []
    if remedy.host_memory_bytes and not result.memory_device.shares_host_memory:
        figures["host_memory_bytes"] = remedy.host_memory_bytes
        caveats.append(f"{format_memory(remedy.host_memory_bytes)} of host RAM per node")
    if remedy.slow_host_ratio > MIN_NOTED_SLOWDOWN * remedy.step_time_ratio:
        figures["slow_host_ratio"] = remedy.slow_host_ratio
        caveats.append(f"time x {remedy.slow_host_ratio:.1f} on a slow host")
    if remedy.changes_training:
        caveats.append("changes the training")
    if remedy.other_library:
        caveats.append("needs another library")
    details = filter(None, [", ".join(caveats), "; ".join(remedy.options)])
    return Finding(
        "remedy",
        "",
        key=next(iter(remedy.change)),
        figures=figures,
        overrides=remedy.change,
        effect=effect,
        details=tuple(details),
        plan=result.plan,
    )


def _find_steps_ratio(remedy: Remedy, result: Prediction) -> Ratio:
    """Return the steps of the run with a remedy ÷ those without it; shorter samples need more."""
    if not (remedy.changes_training and result.cost):
        return 1.0
    return count_run_steps(resolve_proposal(result, remedy.change)) / result.cost.steps
