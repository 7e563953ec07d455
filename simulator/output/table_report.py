"""The report of a sweep, a search or a comparison: its conclusion, one table, and notes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH, wrap_paragraphs
from rehearsal.simulator.output.table import Table


@dataclass(frozen=True, slots=True, kw_only=True)
class TableReport:
    """The parts of a report, in the order in which text and HTML show them.

    Fields:
        conclusion: The answer, one paragraph per item.
        command: The lines of a shell command that the conclusion recommends.
        caption: What the table's cells are, if its headings do not say so.
        legend: What is needed to read the table, besides its own `notes`.
        details: Further findings, and the defaults and guesses behind the figures.
    """

    title: str
    conclusion: Sequence[str]
    command: Sequence[str] = ()
    caption: str = ""
    table: Table
    legend: Sequence[str] = ()
    details: Sequence[str] = ()

    def text(self) -> str:
        """Return the report for a terminal of `REPORT_WIDTH` columns."""
        sections = (
            wrap_paragraphs([self.title]),
            wrap_paragraphs(self.conclusion),
            self.command,
            [*wrap_paragraphs([self.caption]), *self.table.wrap(REPORT_WIDTH)],
            wrap_paragraphs([*self.table.notes, *self.legend]),
            wrap_paragraphs(self.details),
        )
        return "\n\n".join("\n".join(lines) for lines in sections if lines)

    def to_html(self) -> str:
        """Return the same report for a notebook."""
        sections = (
            _render_lines("<p><b>{}</b></p>", [self.title]),
            *(_render_lines("<p>{}</p>", [paragraph]) for paragraph in self.conclusion),
            _render_lines("<pre>{}</pre>", self.command),
            _render_lines("<p>{}</p>", [self.caption]),
            *(block.to_html() for block in self.table.split(REPORT_WIDTH)),
            _render_lines("<p><small>{}</small></p>", [*self.table.notes, *self.legend]),
            _render_lines("<p><small>{}</small></p>", self.details),
        )
        return "".join(sections)


def _render_lines(template: str, lines: Sequence[str]) -> str:
    return template.format("<br>".join(map(escape, lines))) if any(lines) else ""
