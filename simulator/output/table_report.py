"""The report of a sweep, a search or a comparison: its conclusion, one table, and notes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from rehearsal.simulator.output.reporting.text_layout import (
    REPORT_WIDTH,
    wrap_line,
    wrap_paragraphs,
)
from rehearsal.simulator.output.table import Table

RANGES_INTERRUPTED = "The ranges were interrupted; run it again for them and the conclusion."
_PYTHON_SPELLINGS = {
    "--explain": ".text(explain=True)",
    "--write best.toml": '.best.save("best.toml")',
    "simulate learn": "learn()",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TableReport:
    """The parts of a report, in the order in which text and HTML show them.

    Fields:
        conclusion: The answer, in a few sentences. A line break in it stays.
        notes: What explains the table or could change the decision, the most important first.
        assumed: The notes on the assumptions that decide the result.
        details: What `--explain` adds, one paragraph per item; otherwise empty.
        commands: Shell commands that follow the details. They are never wrapped.
    """

    title: str
    conclusion: Sequence[str]
    table: Table
    notes: Sequence[str] = ()
    assumed: Sequence[str] = ()
    details: Sequence[str] = ()
    commands: Sequence[str] = ()

    def text(self) -> str:
        """Return the report for a terminal of `REPORT_WIDTH` columns."""
        sections = (
            wrap_paragraphs([self.title]),
            [line for text in self._list_statements() for line in wrap_line(text).splitlines()],
            self.table.wrap(REPORT_WIDTH),
            wrap_paragraphs([*self.notes, *self.assumed]),
            [*wrap_paragraphs(self.details), *self.commands],
        )
        return "\n\n".join("\n".join(lines) for lines in sections if lines)

    def to_html(self) -> str:
        """Return the same report for a notebook."""
        sections = (
            _render_lines("<p><b>{}</b></p>", [self.title]),
            _render_lines("<p>{}</p>", self._list_statements()),
            self.table.to_html() if self.table.num_rows else "",
            _render_lines("<p><small>{}</small></p>", [*self.notes, *self.assumed]),
            _render_lines("<p><small>{}</small></p>", self.details),
            _render_lines("<pre>{}</pre>", self.commands),
        )
        return "".join(sections)

    def _list_statements(self) -> list[str]:
        return " ".join(self.conclusion).splitlines()


def _render_lines(template: str, lines: Sequence[str]) -> str:
    def render_code(match: re.Match[str]) -> str:
        return f"<code>{_PYTHON_SPELLINGS.get(match[1], match[1])}</code>"

    html = re.sub(r"`([^`]+)`", render_code, "<br>".join(map(escape, lines)))
    return template.format(html) if any(lines) else ""
