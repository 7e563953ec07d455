"""The form of every answer with a table: labelled lines, the table, and labelled findings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from html import escape

from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.as_html import render_findings, render_folded
from rehearsal.simulator.output.findings.as_text import describe_finding, format_findings
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH, wrap_line
from rehearsal.simulator.output.table import Table

RANGES_INTERRUPTED = Finding(
    "incomplete", "the ranges were interrupted; run it again for them and the conclusion"
)
_DETAILS_HEADING = "  further findings, which do not change the decision"


class Answer:
    """A title, some tables and the findings about them, which their severity puts in place.

    Args:
        findings: In any order, and with duplicates; None stands for no finding.
        name_rows: Names some rows by their indices, as for `merge_findings`.
    """

    def __init__(
        self,
        title: str,
        tables: Sequence[Table],
        findings: Iterable[Finding | None],
        name_rows: Callable[[Sequence[int]], str] | None = None,
    ) -> None:
        self.title = title
        self.tables = [table for table in tables if table.num_rows]
        listed = [*filter(None, findings)]
        for table in tables:
            if table.constants:
                pairs = ", ".join(f"{name} = {cell}" for name, cell in table.constants.items())
                listed.append(Finding("legend", f"in every row: {pairs}", is_relevant=False))
        self.findings = Findings(merge_findings(listed, name_rows))

    @property
    def conclusion(self) -> str:
        """The lines above the table, each with its label, and not wrapped."""
        above = select_findings(self.findings, "answer")
        return "\n".join(f"{finding.kind}: {describe_finding(finding)}" for finding in above)

    def text(self, *, explain: bool = False) -> str:
        """Return the answer for a terminal; `explain` adds the findings that are not relevant."""
        sections = [
            wrap_line(self.title),
            format_findings(select_findings(self.findings, "answer")),
            *("\n".join(table.wrap(REPORT_WIDTH)) for table in self.tables),
            format_findings(select_findings(self.findings, "warning", "notice")),
        ]
        details = select_findings(self.findings, "detail")
        if explain:
            sections.append(format_details(details))
        elif details:
            sections.append("  --explain adds further findings")
        return "\n\n".join(filter(None, sections))

    def to_html(self) -> str:
        """Return the same answer for a notebook, with the findings of `explain` folded."""
        sections = [
            f"<p><b>{escape(self.title)}</b></p>",
            render_findings(select_findings(self.findings, "answer")),
            *(table.to_html() for table in self.tables),
            render_findings(select_findings(self.findings, "warning", "notice")),
            render_folded(select_findings(self.findings, "detail")),
        ]
        return "".join(sections)


def frame_report(body: str, findings: Iterable[Finding], title: str = "") -> str:
    """Give the form of an `Answer` to figures that are already text, without any `--explain`."""
    merged = merge_findings(findings)
    above = format_findings(select_findings(merged, "answer"))
    below = format_findings(select_findings(merged, "warning", "notice", "detail"))
    return "\n\n".join(filter(None, [title, above, body, below]))


def select_findings(findings: Iterable[Finding], *severities: str) -> list[Finding]:
    """Return the findings that have one of some severities."""
    return [finding for finding in findings if finding.severity in severities]


def format_details(findings: Sequence[Finding]) -> str:
    """Format the findings that `--explain` adds, under a heading; empty if there are none."""
    return f"{_DETAILS_HEADING}\n{format_findings(findings)}" if findings else ""
