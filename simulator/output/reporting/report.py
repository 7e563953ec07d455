"""The text report of a training step: labelled figures, the two breakdowns and the findings."""

from __future__ import annotations

from rehearsal.simulator.output.findings.answer import select_findings
from rehearsal.simulator.output.findings.as_text import format_findings
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    MEMORY_LABELS,
    MIN_VISIBLE_FRACTION,
    cluster_noun,
    device_noun,
    list_components,
)
from rehearsal.simulator.output.reporting.report_findings import list_findings
from rehearsal.simulator.output.reporting.summary import (
    format_heading,
    format_summary,
)
from rehearsal.simulator.output.reporting.text_layout import (
    join_side_by_side,
)
from rehearsal.simulator.output.reporting.update_only import name_step
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Ratio, format_memory, format_quantity

_BAR_WIDTH = 7
_PARTIAL_BLOCKS = " ▏▎▍▌▋▊▉"
_EXPLAIN_HINT = "  --explain adds all assumptions, the collectives and the critical path"


def text_report(
    result: Prediction, *, explain: bool = False, num_contributions: int | None = None
) -> str:
    """Return the text report of a prediction.

    Args:
        explain: Add the sections of `--explain`.
        num_contributions: Add them too, with this many parts of the critical path.
    """
    explain = explain or num_contributions is not None
    findings = list_findings(result, is_complete=explain)
    sections = [
        format_heading(result),
        format_summary(result),
        join_side_by_side(_list_time_lines(result), _list_memory_lines(result)),
        format_findings(select_findings(findings, "warning", "notice")),
    ]
    if explain:
        from rehearsal.simulator.output.reporting.explanation import format_explanation  # noqa: PLC0415 - most reports do without it

        sections.append(format_explanation(result, num_contributions))
    else:
        sections.append(_EXPLAIN_HINT)
    return "\n\n".join(filter(None, sections))


def _format_row(label: str, amount: str, fraction: Ratio) -> str:
    """Format a row of a breakdown, with a bar for `fraction`."""
    num_blocks, remainder = divmod(_BAR_WIDTH * min(fraction, 1), 1)
    bar = "█" * int(num_blocks) + _PARTIAL_BLOCKS[int(remainder * len(_PARTIAL_BLOCKS))]
    return f"    {label:<23}{amount:>9} {fraction:>4.0%} {bar}".rstrip()


def _list_time_lines(result: Prediction) -> list[str]:
    """Return the breakdown of the step time, which is by phase for an RL step."""
    if record := result.rollout:
        overlap_text = " (generation overlaps)" if record.section.max_staleness else ""
        heading = f"  phases of an RL step{overlap_text}"
        times = {PHASE_LABELS[name]: time for name, time in record.step.times.items()}
    else:
        noun = cluster_noun(result.plan.cluster)
        heading = f"  {name_step(result.plan)} time breakdown (mean over {noun}s)"
        components = list_components(result.breakdown)
        times = {COMPONENT_LABELS[name]: time for name, time in components.items()}
    rows = (
        _format_row(label, format_quantity(time, "s"), time / result.step_time_s)
        for label, time in times.items()
        if time >= MIN_VISIBLE_FRACTION * result.step_time_s
    )
    return [heading, *rows]


def _list_memory_lines(result: Prediction) -> list[str]:
    device = result.memory_device
    rows = (
        _format_row(MEMORY_LABELS[category], format_memory(num_bytes), num_bytes / device.memory)
        for category, num_bytes in result.memory.parts().items()
        if num_bytes
    )
    return [f"  peak memory per {device_noun(device)} (share of capacity)", *rows]
