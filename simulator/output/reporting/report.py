"""The text report of a training step: the summary, then time, memory and traffic."""

# ruff: noqa: PLC0415 - optional sections import their modules only when printed

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

from rehearsal.simulator.output.reporting.communication_table import format_communication_table
from rehearsal.simulator.output.reporting.critical_path import (
    PASS_LEGEND,
    build_footnotes,
    compute_contributions,
)
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    MEMORY_LABELS,
    cluster_noun,
    device_noun,
    pluralize,
)
from rehearsal.simulator.output.reporting.oom_advice import format_oom_hint
from rehearsal.simulator.output.reporting.rollout import format_rollout
from rehearsal.simulator.output.reporting.summary import (
    format_heading,
    format_memory_fit,
    format_summary,
    scale_interval,
)
from rehearsal.simulator.planning.node_devices import has_mixed_devices
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

__all__ = ["format_heading", "format_memory_fit", "format_oom_hint", "text_report"]

_BAR_WIDTH = 24
_MIN_VISIBLE_FRACTION: Ratio = 5e-5  # smaller components of the step get no line


def text_report(result: Prediction, *, num_contributions: int = 5) -> str:
    """Return the complete text report of a prediction."""
    step = result.rollout.update if result.rollout else result
    report_sections = [
        format_heading(result),
        format_summary(result),
        format_rollout(result.rollout) if result.rollout else "",
        _format_breakdown(result),
        _format_workers(result),
        _format_cost(result),
        _format_memory(result),
        _format_host_memory(result),
        "  one policy update in detail" if result.rollout else "",
        format_communication_table(step),
        _format_network(step),
        _format_contributions(step, num_contributions),
        f"  {result.engine} engine, plan hash {str(result.provenance['plan_sha256'])[:12]}",
    ]
    return "\n\n".join(block for block in report_sections if block) + "\n"


def _format_workers(result: Prediction) -> str:
    if result.run is None:
        return ""
    from rehearsal.simulator.output.reporting.workers import format_workers

    return format_workers(result.run)


def _format_cost(result: Prediction) -> str:
    run_section, cost = result.plan.run, result.cost
    if cost is None or run_section is None:
        return ""
    from rehearsal.simulator.output.reporting.run_cost_report import format_run_cost

    interval = scale_interval(result, cost.time_s)
    return format_run_cost(cost, run_section, interval, cluster_noun(result.plan.cluster))


def _format_row(label: str, amount: str, fraction: Ratio, mark: str = "") -> str:
    """Format a row of a breakdown, which ends with `mark` or else with a bar for `fraction`."""
    mark = mark or "█" * round(_BAR_WIDTH * min(fraction, 1))
    return f"    {label:<25}{amount:>9}{fraction:>8.1%}  {mark}".rstrip()


def _format_breakdown(result: Prediction) -> str:
    device_name = cluster_noun(result.plan.cluster)
    lines = [f"  step time breakdown (mean over {device_name}s)"]
    for component, seconds in asdict(result.breakdown).items():
        step_fraction = seconds / result.step_time_s
        if step_fraction < _MIN_VISIBLE_FRACTION:
            continue
        time_text = format_quantity(seconds, "s")
        lines.append(_format_row(COMPONENT_LABELS[component], time_text, step_fraction))
        if component == "compute_s":
            lines += _iter_straggler_lines(result, device_name)
    return "\n".join(lines)


def _iter_straggler_lines(result: Prediction, device_name: str) -> Iterator[str]:
    """Yield a line on the time spent waiting for the slowest device, if any."""
    if result.rollout:  # its compute time is partly the generators'
        return
    straggler_fraction = 1 - 1 / result.job.cost_model.straggler_factor
    # The cost model folds this wait into the compute time, so it is recovered from the factor.
    wait_time = straggler_fraction * result.breakdown.compute_s
    if wait_time / result.step_time_s >= _MIN_VISIBLE_FRACTION:
        time_text = format_quantity(wait_time, "s")
        devices_text = pluralize(result.job.plan.world_size, device_name)
        yield f"      includes {time_text} waiting for the slowest of {devices_text}"


def _format_memory(result: Prediction) -> str:
    capacity = result.memory_device.memory
    qualifiers = []
    if has_mixed_devices(result.plan.cluster):
        qualifiers.append(result.memory_device.name)
    if result.job.plan.parallelism.pipeline > 1:
        qualifiers.append(f"pipeline rank {result.memory_rank}")
    location = f" ({', '.join(qualifiers)})" if qualifiers else ""
    peak_text, capacity_text = format_memory(result.memory_peak_bytes), format_memory(capacity)
    device_name = device_noun(result.memory_device)
    lines = [
        f"  peak memory per {device_name}{location}: {peak_text} of {capacity_text}",
        f"    reached in the {result.memory_when}",
    ]
    lines += [
        _format_row(MEMORY_LABELS[category], format_memory(num_bytes), num_bytes / capacity)
        for category, num_bytes in result.memory.parts().items()
        if num_bytes
    ]
    if result.memory.updating:
        states_text = format_memory(result.memory.states)
        lines.append(f"    model states alone take {states_text} during the optimizer step")
    return "\n".join(lines)


def _format_host_memory(result: Prediction) -> str:
    host_memory = result.host_memory
    if not host_memory.total:
        return ""
    lines = [f"  host RAM per node for offloading: {format_memory(host_memory.total)}"]
    lines += [
        f"    {MEMORY_LABELS[category]:<25}{format_memory(num_bytes):>9}"
        for category, num_bytes in asdict(host_memory).items()
        if num_bytes
    ]
    return "\n".join(lines)


def _format_network(result: Prediction) -> str:
    if result.routed is None:
        return ""
    from rehearsal.simulator.output.reporting.network import format_network, format_oversubscription

    text = format_network(result)
    if result.engine == "analytical" and (reason := format_oversubscription(result)):
        text += f"\n    {reason}"
    return text


def _format_contributions(result: Prediction, num_shown: int) -> str:
    lines = [f"  largest contributions to the critical path ({PASS_LEGEND})"]
    contributions = compute_contributions(result)[:num_shown]
    footnote_marks, footnotes = build_footnotes(contributions)
    for contribution, mark in zip(contributions, footnote_marks, strict=True):
        time = format_quantity(contribution.time, "s")
        lines.append(_format_row(contribution.name, time, contribution.step_fraction, mark))
    lines += [f"    {note}" for note in footnotes]
    return "\n".join(lines)
