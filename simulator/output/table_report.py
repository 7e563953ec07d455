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

MAX_NOTES = 3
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
        conclusion: The answer, in one or two sentences.
        notes: What could change the decision, the most important first. The report shows
            `MAX_NOTES` lines of them, and all if it has details.
        assumed: The note on the assumptions that decide the result. It is always shown.
        details: What `--explain` adds, one paragraph per item; otherwise empty.
        commands: Shell commands that follow the details. They are never wrapped.
    """

    title: str
    conclusion: Sequence[str]
    table: Table
    notes: Sequence[str] = ()
    assumed: str = ""
    details: Sequence[str] = ()
    commands: Sequence[str] = ()

    def text(self) -> str:
        """Return the report for a terminal of `REPORT_WIDTH` columns."""
        sections = (
            wrap_paragraphs([self.title]),
            wrap_line(" ".join(self.conclusion)).splitlines(),
            self.table.wrap(REPORT_WIDTH),
            wrap_paragraphs(self._select_notes()),
            [*wrap_paragraphs(self.details), *self.commands],
        )
        return "\n\n".join("\n".join(lines) for lines in sections if lines)

    def to_html(self) -> str:
        """Return the same report for a notebook."""
        sections = (
            _render_lines("<p><b>{}</b></p>", [self.title]),
            _render_lines("<p>{}</p>", [" ".join(self.conclusion)]),
            self.table.to_html() if self.table.num_rows else "",
            _render_lines("<p><small>{}</small></p>", self._select_notes()),
            _render_lines("<p><small>{}</small></p>", self.details),
            _render_lines("<pre>{}</pre>", self.commands),
        )
        return "".join(sections)

    def _select_notes(self) -> Sequence[str]:
        """Return the first note, the assumptions, and as many more as `MAX_NOTES` lines hold."""
        notes = [*self.notes]
        assumed = [self.assumed] if self.assumed else []
        while not self.details and notes[1:] and len(wrap_paragraphs(notes + assumed)) > MAX_NOTES:
            notes.pop()
        return notes + assumed


def _render_lines(template: str, lines: Sequence[str]) -> str:
    def render_code(match: re.Match[str]) -> str:
        return f"<code>{_PYTHON_SPELLINGS.get(match[1], match[1])}</code>"

    html = re.sub(r"`([^`]+)`", render_code, "<br>".join(map(escape, lines)))
    return template.format(html) if any(lines) else ""
