"""The report's lines on unequal nodes or stages: the GPU types, the split, and the choices."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.labels import (
    CANNOT_LAUNCH,
    cluster_noun,
    format_stage_sizes,
    format_verdict,
    pluralize,
)
from rehearsal.simulator.output.reporting.text_layout import label_lines
from rehearsal.simulator.planning.libraries.launchable_splits import list_launchable_balances
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.text.overrides import format_set_options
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
from rehearsal.units import format_dollars, format_memory, format_quantity

_MIN_CHANGE = 0.005  # of a time; less is shown as none


def iter_mixed_rows(result: Prediction) -> Iterator[tuple[str, str]]:
    """Yield the labelled rows on each GPU type and on the choices; none if the work is even."""
    if not _has_choices(result):
        return
    yield from label_lines(f"{cluster_noun(result.plan.cluster)} types", _list_type_lines(result))
    balanced = predict_balanced(result)
    yield from label_lines("balanced", _list_balanced_lines(result, balanced))
    yield from label_lines("fastest only", _list_alone_lines(result, balanced))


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


def _list_balanced_lines(result: Prediction, balanced: MixedOption | None) -> list[str]:
    if balanced is None:
        return list(_iter_obstacles(result))
    ratio = balanced.outcome.step_time_s / result.step_time_s
    fits_better = result.status != "completed" and balanced.outcome.prediction.fits != "no"
    if ratio > 1 - _MIN_CHANGE and not fits_better:
        return [
            f"no faster with {format_set_options(balanced.overrides)}",
            *_iter_obstacles(result),
        ]
    split = list_split_lines(balanced.outcome.prediction)
    return [_format_option(result, balanced), *split, *_iter_obstacles(result)]


def _iter_obstacles(result: Prediction) -> Iterator[str]:
    """Yield why a balance that could help is not offered."""
    plan = result.plan
    launchable = list_launchable_balances(plan)
    for key in list_useful_balances(result):
        if key not in launchable:
            work = "micro-batch counts" if key == BATCH_BALANCE_KEY else "stages"
            software = plan.training.tool or plan.training.library
            yield f"{software} cannot launch the unequal {work} that would balance the work"
    if plan.batch.balance == "even" and has_unequal_lockstep(result):
        try:
            plan.replace({BATCH_BALANCE_KEY: "time"})
        except PlanError as error:
            yield from (f"{issue.key}: {issue.problem}" for issue in error.faults[:1])


def _list_alone_lines(result: Prediction, balanced: MixedOption | None) -> list[str]:
    if (device_name := find_fastest_device(get_resolved_plan(result))) is None:
        return []
    (fastest,) = (gpus for gpus in result.gpu_types if gpus.name == device_name)
    gpus_text = f"{fastest.gpus:,} x {fastest.device.name}"
    if (alone := predict_alone(result, device_name)) is None:
        return [f"{gpus_text} cannot run this layout; `simulate search` finds one for them"]
    lines = [f"{gpus_text}: {_format_option(result, alone)}"]
    if "no" in {result.fits, alone.outcome.prediction.fits}:
        return lines
    alone_time = alone.outcome.step_time_s
    others = pluralize(result.world_size - fastest.gpus, cluster_noun(result.plan.cluster))
    line = f"throughput with the other {others}: {alone_time / result.step_time_s - 1:+.0%}"
    if balanced and balanced.outcome.prediction.fits != "no":
        time = balanced.outcome.step_time_s
        if time < (1 - _MIN_CHANGE) * result.step_time_s:
            line += f", or {alone_time / time - 1:+.0%} if balanced"
    return [*lines, line]


def _format_option(result: Prediction, option: MixedOption) -> str:
    prediction, time, _ = option.outcome
    details = [f"time {time / result.step_time_s - 1:+.0%}"]
    if prediction.launch_problems:
        details.append(CANNOT_LAUNCH)
    elif prediction.fits != "yes" or result.fits != "yes":
        details.append(format_verdict(prediction.fits, is_oom=prediction.status != "completed"))
    options = format_set_options(option.overrides)
    return f"{format_quantity(time, 's')} ({', '.join(details)}) with {options}"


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
