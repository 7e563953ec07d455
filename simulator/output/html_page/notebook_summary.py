"""Render a prediction for a notebook: the summary of the HTML report, with the details folded."""

from __future__ import annotations

from rehearsal.simulator.output.html_page import report_sections
from rehearsal.simulator.output.html_page.html_elements import (
    render_collapsible,
    render_paragraph,
)
from rehearsal.simulator.output.reporting.report_findings import list_findings
from rehearsal.simulator.prediction.results.prediction import Prediction


def render_summary(result: Prediction, text: str, trials: str) -> str:
    """Render a prediction as an HTML fragment.

    Args:
        result: The prediction.
        text: The text report.
        trials: The summary of Monte Carlo trials, if any.
    """
    findings = list_findings(result)
    parts = (
        # The notebook's table of contents must not list the result.
        report_sections.render_headline(result, findings).replace("h1>", "b>"),
        render_paragraph(trials.strip()),
        _fold(report_sections.render_further_findings(findings)),
        _fold(report_sections.render_unknowns(result)),
        _fold(report_sections.render_run_cost(result)),
        _fold(report_sections.render_phases(result)),
        _fold(report_sections.render_breakdown(result)),
        _fold(report_sections.render_memory(result)),
        render_collapsible("Text report", text),
    )
    return f'<div class="prediction">{"".join(parts)}</div>'


def _fold(section: str) -> str:
    """Turn a section into a collapsed element whose summary is the section's heading."""
    return section.replace("section>", "details>").replace("h2>", "summary>")
