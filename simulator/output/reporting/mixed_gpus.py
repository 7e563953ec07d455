"""The report's lines on unequal nodes or stages: the GPU types, the split, and the choices."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.output.reporting.labels import (
    cluster_noun,
    format_stage_sizes,
    pluralize,
)
from rehearsal.simulator.output.reporting.text_layout import label_lines
from rehearsal.simulator.planning.libraries.launchable_splits import list_launchable_balances
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.variants import GROUPS_KEY
from rehearsal.simulator.prediction.mixed_options import (
    MixedOption,
    find_fastest_device,
    has_unequal_lockstep,
    list_useful_balances,
    predict_alone,
    predict_balanced,
)
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_resolved_plan,
    list_gpu_type_costs,
)
from rehearsal.units import format_dollars, format_memory

_MIN_CHANGE = 0.005  # of a time; less is shown as none


def list_type_rows(result: Prediction) -> list[tuple[str, str]]:
    """Return a labelled row for each GPU type; none if there is only one."""
    return label_lines(f"{cluster_noun(result.plan.cluster)} types", _list_type_lines(result))


def list_mixed_findings(result: Prediction) -> list[Finding]:
    """Return the options to balance the work and to use the fastest GPUs; none if it is even."""
    if not _has_choices(result):
        return []
    balanced = predict_balanced(result)
    findings = [_build_balanced(result, balanced)] if balanced else []
    return [*findings, *_list_alone(result, balanced), *_iter_obstacles(result)]


def _has_choices(result: Prediction) -> bool:
    return result.plan.cluster.has_unequal_nodes or bool(list_useful_balances(result))


def _list_type_lines(result: Prediction) -> list[str]:
    if len(result.gpu_types) < 2:
        return []
    lines = []
    for gpus, cost in zip(result.gpu_types, list_gpu_type_costs(result), strict=True):
        peak, capacity = map(format_memory, (gpus.memory_peak_bytes, gpus.device.memory))
        line = f"{gpus.gpus:,} x {gpus.device.name}: peak {peak} of {capacity}"
        line += f", idle {gpus.idle_s / result.step_time_s:.0%}"
        if cost.run_usd is not None:
            line += f", {format_dollars(cost.run_usd)} for the run"
        elif cost.price is not None:
            line += f", {format_dollars(cost.price * gpus.gpus)} per hour"
        lines.append(line)
    return lines


def _build_balanced(result: Prediction, balanced: MixedOption) -> Finding:
    ratio = balanced.outcome.step_time_s / result.step_time_s
    fits_better = result.status != "completed" and balanced.outcome.prediction.fits != "no"
    if ratio > 1 - _MIN_CHANGE and not fits_better:
        finding = _build_option(result, "balancing the work is no faster", balanced)
        return replace(finding, is_relevant=False)
    finding = _build_option(result, "balance the work by speed", balanced)
    return replace(finding, details=tuple(list_split_lines(balanced.outcome.prediction)))


def _iter_obstacles(result: Prediction) -> Iterator[Finding]:
    """Yield why a balance that could help is not offered."""
    plan = result.plan
    launchable = list_launchable_balances(plan)
    for key in list_useful_balances(result):
        if key not in launchable:
            work = "micro-batch counts" if key == BATCH_BALANCE_KEY else "stages"
            software = plan.training.tool or plan.training.library
            text = f"{software} cannot launch the unequal {work} that would balance the work"
            yield Finding("note", text, key=key)
    if plan.batch.balance == "even" and has_unequal_lockstep(result):
        try:
            plan.replace({BATCH_BALANCE_KEY: "time"})
        except PlanError as error:
            issue = error.faults[0]
            yield Finding("note", f"{issue.key}: {issue.problem}", key=issue.key)


def _list_alone(result: Prediction, balanced: MixedOption | None) -> list[Finding]:
    if (device_name := find_fastest_device(get_resolved_plan(result))) is None:
        return []
    (fastest,) = (gpus for gpus in result.gpu_types if gpus.name == device_name)
    gpus_text = f"{fastest.gpus:,} x {fastest.device.name}"
    if (alone := predict_alone(result, device_name)) is None:
        text = f"the {gpus_text} alone cannot run this layout; search for one that they can"
        return [Finding("option", text, key=GROUPS_KEY, command="simulate search PLAN")]
    finding = replace(_build_option(result, f"use only the {gpus_text}", alone), key=GROUPS_KEY)
    if "no" in {result.fits, alone.outcome.prediction.fits}:
        return [finding]
    alone_time = alone.outcome.step_time_s
    others = pluralize(result.world_size - fastest.gpus, cluster_noun(result.plan.cluster))
    figures = {"speedup": alone_time / result.step_time_s}
    line = f"throughput with the other {others}: {figures['speedup'] - 1:+.0%}"
    if balanced and balanced.outcome.prediction.fits != "no":
        time = balanced.outcome.step_time_s
        if time < (1 - _MIN_CHANGE) * result.step_time_s:
            figures["balanced_speedup"] = alone_time / time
            line += f", or {alone_time / time - 1:+.0%} if balanced"
    return [replace(finding, figures=figures, details=(line,))]


def _build_option(result: Prediction, text: str, option: MixedOption) -> Finding:
    prediction, time, is_estimate = option.outcome
    effect = Effect(
        step_time_s=time,
        time_ratio=time / result.step_time_s,
        memory_peak_bytes=prediction.memory_peak_bytes,
        memory_ratio=prediction.memory_peak_bytes / result.memory_peak_bytes,
        status=prediction.status,
        fits=prediction.fits,
        changes_verdict=(prediction.status, prediction.fits) != (result.status, result.fits),
        changes_winner=time < (1 - _MIN_CHANGE) * result.step_time_s,
        is_estimate=is_estimate,
    )
    overrides = option.overrides
    key = next(iter(overrides))
    return Finding("option", text, key=key, overrides=overrides, effect=effect, plan=result.plan)


def list_split_lines(result: Prediction) -> list[str]:
    """Return the layers of each stage and the micro-batches of each replica, if they differ."""
    plan = get_resolved_plan(result)
    if not plan.work_split:
        return []
    lines = []
    if (blocks := plan.work_split.blocks_per_stage) and len(set(blocks)) > 1:
        lines.append(f"layers per stage: {format_stage_sizes(blocks)}")
    if counts := plan.work_split.microbatches:
        shares = sorted(Counter(counts).items(), reverse=True)
        texts = (f"{count} on {pluralize(n, 'replica')}" for count, n in shares)
        lines.append(f"micro-batches: {', '.join(texts)}")
    return lines


def mixed_options_to_json(result: Prediction) -> dict[str, Any]:
    """Return the JSON keys of the choices on uneven work; null for one that does not exist."""
    if not _has_choices(result):
        return {}
    balanced = predict_balanced(result)
    device_name = find_fastest_device(get_resolved_plan(result))
    alone = predict_alone(result, device_name) if device_name else None
    return {
        "balanced": balanced and balanced.to_json(),
        "fastest_type_alone": alone and {"device": device_name, **alone.to_json()},
    }
