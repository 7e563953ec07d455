"""Render the sections of the HTML report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape
from math import log

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import select_findings
from rehearsal.simulator.output.findings.as_html import render_findings
from rehearsal.simulator.output.html_page.html_elements import (
    BarRow,
    render_bar_table,
    render_collapsible,
    render_fact_table,
    render_paragraph,
    render_section,
)
from rehearsal.simulator.output.html_page.sensitivity import Sensitivity
from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.bottleneck import format_bottleneck
from rehearsal.simulator.output.reporting.calibration_notes import iter_calibration_rows
from rehearsal.simulator.output.reporting.citations import format_sources
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    MEMORY_LABELS,
    MIN_VISIBLE_FRACTION,
    cluster_noun,
    device_noun,
    list_components,
)
from rehearsal.simulator.output.reporting.mixed_gpus import list_type_rows
from rehearsal.simulator.output.reporting.narrowing_advice import (
    rank_unknowns,
)
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.rollout import (
    iter_rollout_rows,
    list_phase_memory,
)
from rehearsal.simulator.output.reporting.run_budget import describe_budget, get_run_range
from rehearsal.simulator.output.reporting.run_cost_report import format_cost_rows
from rehearsal.simulator.output.reporting.sites import iter_site_rows
from rehearsal.simulator.output.reporting.summary import (
    describe_random_start,
    format_calibration,
    format_causal_mfu,
    format_hardware,
    format_interval_label,
    format_memory_fit,
    get_throughput,
    list_layout_lines,
    memory_verdict,
    scale_interval,
)
from rehearsal.simulator.output.reporting.table_formatting import (
    format_mfu,
    format_rate,
    format_seconds,
)
from rehearsal.simulator.output.reporting.update_only import name_step
from rehearsal.simulator.output.reporting.vision_notes import describe_vision
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_resolved_plan,
)
from rehearsal.units import (
    Ratio,
    Seconds,
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)


def render_headline(result: Prediction, findings: Sequence[Finding]) -> str:
    """Render the title, the predicted time with its interval, and the findings of the screen."""
    title = result.plan.title or result.job.model.name
    hardware_line = format_hardware(result)
    lead_in = f"One {name_step(result.plan)} takes"
    headline = _spell_out_unit(format_quantity(result.step_time_s, "s"))
    low, high = map(format_seconds, get_uncertainty(result).interval.times(result.step_time_s))
    budget = ""
    if cost := result.cost:
        lead_in = "The full run takes"
        headline = _spell_out_unit(format_duration(cost.time_s))
        if cost.money is not None:
            headline += f" and {_format_rounded_cost(cost.money)}"
        low, high = map(format_duration, scale_interval(result, cost.time_s))
        if cost.money and (run_range := get_run_range(result)):
            lowest, highest = map(_format_rounded_cost, run_range.cost_interval)
            high += f", and {lowest} to {highest}"
        budget = f"A budget of {describe_budget(result)}."
    if result.status == "out_of_memory":
        lead_in = lead_in.replace("takes", "would take, if it fit in memory,")
    elif result.status == "cannot_launch":
        lead_in = lead_in.replace("takes", "would take, if it could launch,")
    interval_label = format_interval_label(is_measured=get_uncertainty(result).is_measured)
    return "".join(
        [
            f"<header><h1>{escape(title)}</h1>{render_paragraph(hardware_line)}</header>",
            render_paragraph("" if result.fits == "yes" else format_memory_fit(result), "warning"),
            render_paragraph(lead_in, "what"),
            f'<p class="answer"><strong>{escape(headline)}</strong></p>',
            render_paragraph(f"{interval_label}: {low} to {high}", "between"),
            render_paragraph(budget, "between"),
            *(render_paragraph(": ".join(row), "between") for row in iter_calibration_rows(result)),
            render_fact_table(_iter_key_metrics(result), "figures"),
            render_fact_table(_iter_context_rows(result), "rows"),
            render_findings(select_findings(findings, "warning", "notice"), is_notebook=False),
        ]
    )


def _spell_out_unit(time: str) -> str:
    """Replace the unit symbol of a formatted time with a word.

    >>> _spell_out_unit("63.2 d"), _spell_out_unit("5.31 ms")
    ('63.2 days', '5.31 ms')
    """
    number, unit = time.split(" ")
    unit_names = {"d": "days", "h": "hours", "min": "minutes", "s": "seconds"}
    return f"{number} {unit_names.get(unit, unit)}"


def _format_rounded_cost(cost: float) -> str:
    """Format a cost in dollars to three significant digits.

    >>> _format_rounded_cost(1_158_029.0), _format_rounded_cost(2.5)
    ('$1,160,000', '$2.50')
    """
    return format_dollars(float(f"{cost:.3g}"))


def _iter_key_metrics(result: Prediction) -> Iterator[tuple[str, ...]]:
    device_name = cluster_noun(result.plan.cluster)
    peak_text = format_memory(result.memory_peak_bytes)
    capacity_text = format_memory(result.memory_device.memory)
    yield (
        f"peak memory per {device_name}",
        f"{peak_text} of {capacity_text}",
        memory_verdict(result),
    )
    if result.cost:
        yield "step time", format_quantity(result.step_time_s, "s")
    throughput, unit = get_throughput(result)
    yield (
        f"{unit} per {device_name}",
        format_rate(throughput / result.world_size),
        f"{format_rate(throughput)} total",
    )
    yield "MFU", format_mfu(result.mfu), format_causal_mfu(result)


def _iter_context_rows(result: Prediction) -> Iterator[tuple[str, ...]]:
    if start := describe_random_start(result):
        yield "other starts", start
    yield "bottleneck", format_bottleneck(result)
    if site_rows := list(iter_site_rows(result)):
        yield "sites", "; ".join(text for _, text in site_rows)
    yield "layout", "; ".join(list_layout_lines(result))
    yield from list_type_rows(result)
    if lines := describe_vision(get_resolved_plan(result).built_model):
        yield "vision", "; ".join(lines)
    yield "accuracy", format_accuracy(result)


def render_further_findings(findings: Sequence[Finding]) -> str:
    """Render the findings that do not change the decision, such as most assumptions."""
    details = render_findings(select_findings(findings, "detail"), is_notebook=False)
    return render_section("Further findings", details)


def render_run_cost(result: Prediction) -> str:
    """Render the time and cost of the full training run, if the plan has a `[run]` section."""
    cost = result.cost
    run_section = result.plan.run
    if cost is None or run_section is None:
        return ""
    time_row = "time", format_duration(cost.time_s), f"{cost.steps:,} steps"
    noun = cluster_noun(result.plan.cluster)
    detail_rows = format_cost_rows(cost, run_section, get_uncertainty(result), noun)
    return render_section("Full run", render_fact_table([time_row, *detail_rows], "rows"))


def render_phases(result: Prediction) -> str:
    """Render the phases of an RL step as bars; generation starts with training if they overlap."""
    if (record := result.rollout) is None:
        return ""
    bar_rows = []
    start = 0.0
    phases = record.step.times
    for (phase, seconds), memory in zip(phases.items(), list_phase_memory(record), strict=True):
        fraction = seconds / result.step_time_s
        start = 1 - fraction if phase == "weight_sync" else start
        cells = format_quantity(seconds, "s"), f"{fraction:.1%}", memory
        bar_rows.append(BarRow(PHASE_LABELS[phase], cells, start, min(start + fraction, 1.0)))
        start += 0.0 if phase == "generation" and record.step.is_overlapped else fraction
    table_html = render_bar_table(["phase", "time", "share", "peak memory"], bar_rows)
    details_html = render_fact_table(iter_rollout_rows(record), "rows")
    return render_section("Phases of an RL step", table_html, details_html)


def render_breakdown(result: Prediction) -> str:
    """Render the components of the step time as a waterfall of bars."""
    bar_rows = []
    start = 0.0
    for component, seconds in list_components(result.breakdown).items():
        step_fraction = seconds / result.step_time_s
        if step_fraction >= MIN_VISIBLE_FRACTION:
            cells = format_quantity(seconds, "s"), f"{step_fraction:.1%}"
            bar_rows.append(
                BarRow(COMPONENT_LABELS[component], cells, start, start + step_fraction)
            )
            start += step_fraction
    table_html = render_bar_table(["part of the step", "time", "share"], bar_rows)
    caption = ""
    if host_bytes := result.host_memory.total:
        caption = f"Offloading takes {format_memory(host_bytes)} of host RAM per node."
    return render_section("Step time breakdown", table_html, render_paragraph(caption))


def render_memory(result: Prediction) -> str:
    """Render peak memory by category, as bars up to the device's capacity."""
    capacity = result.memory_device.memory
    axis_limit = max(capacity, result.memory_peak_bytes)
    bar_rows = []
    start = 0.0
    for category, num_bytes in result.memory.parts().items():
        if num_bytes / capacity >= MIN_VISIBLE_FRACTION:
            cells = format_memory(num_bytes), f"{num_bytes / capacity:.1%}"
            end = start + num_bytes / axis_limit
            bar_rows.append(BarRow(MEMORY_LABELS[category], cells, start, end))
            start = end
    peak_text = format_memory(result.memory_peak_bytes)
    capacity_text = format_memory(capacity)
    device_name = device_noun(result.memory_device)
    text = f"{peak_text} of {capacity_text}, reached in the {result.memory_when}."
    table_html = render_bar_table(["category", "size", "of capacity"], bar_rows)
    return render_section(f"Peak memory per {device_name}", render_paragraph(text), table_html)


def render_unknowns(result: Prediction) -> str:
    """Render the unknowns as a tornado chart: a bar from each one's fast end to its slow end."""
    ranking = rank_unknowns(result)
    if not (effects := ranking.shown):
        return ""
    # On a log scale, half and twice the time are equally far from the prediction.
    lowest = min(ranking.time, *(effect.fast_s for effect in effects))
    highest = max(ranking.time, *(effect.slow_s for effect in effects))

    def locate(time: Seconds) -> Ratio:
        return log(time / lowest) / log(highest / lowest)

    bar_rows = []
    for effect in effects:
        cells = format_seconds(effect.fast_s), format_seconds(effect.slow_s)
        start, end = locate(effect.fast_s), locate(effect.slow_s)
        bar_rows.append(BarRow(effect.title, cells, start, end))
    caption = (
        f"The {name_step(result.plan)} time with one unknown at a time at its ends, on a log scale."
        f" The line is the prediction, {format_seconds(ranking.time)}."
    )
    headings = ["unknown", "fast end", "slow end"]
    table_html = render_bar_table(headings, bar_rows, axis=locate(ranking.time))
    return render_section("What the interval is made of", render_paragraph(caption), table_html)


def render_sensitivity(sensitivities: Sequence[Sensitivity], caveat: str) -> str:
    """Render a bar chart of the settings that change the training time most."""
    max_log_change = max(
        (abs(sensitivity.log_change) for sensitivity in sensitivities), default=1.0
    )
    bar_rows = []
    for sensitivity in sensitivities:
        end = 0.5 + 0.5 * sensitivity.log_change / max_log_change
        change_text = f"{sensitivity.time_change:+.0%}".replace("-", "−")
        if sensitivity.is_estimate:
            change_text = f"about {change_text}"
        values_text = f"{sensitivity.before} → {sensitivity.after}"
        if not sensitivity.fits:
            values_text += " (OOM)"
        start, end = sorted((0.5, end))
        is_slower = sensitivity.time_change > 0
        bar_rows.append(
            BarRow(sensitivity.label, (change_text,), start, end, is_slower, values_text)
        )
    if not bar_rows:
        return ""
    caption = (
        "Change in training time per sample when one setting changes. "
        "Solid bars to the left save time; hollow bars to the right add time."
    )
    table_html = render_bar_table(["", "time"], bar_rows, axis=0.5)
    return render_section(
        "Sensitivity", render_paragraph(f"{caption} {caveat}".strip()), table_html
    )


def render_provenance(result: Prediction) -> str:
    """Render the calibration profile, versions, citations and plan behind the result."""
    provenance = result.provenance
    versions = f"Rehearsal {provenance['rehearsal']}, Python {provenance['python']}"
    provenance_rows = [
        ("calibration", format_calibration(result)),
        ("versions", versions, f"{result.engine} engine, seed {provenance['seed']}"),
        ("plan hash", str(provenance["plan_sha256"])[:12]),
    ]
    return render_section(
        "Provenance",
        render_fact_table(provenance_rows, "rows"),
        render_collapsible("Sources", format_sources(result)),
        render_collapsible("Text report", text_report(result, explain=True)),
        render_collapsible("Plan file", str(result.plan)),
    )
