"""Render findings as an HTML table of labelled lines."""

from __future__ import annotations

import re
from collections.abc import Iterable
from html import escape
from itertools import groupby

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.as_text import list_statements

_LEFT = 'style="text-align:left"'  # JupyterLab aligns right, and drops untrusted style sheets
_CODE = re.compile(r"`([^`]+)`")
_PYTHON_SPELLINGS = {
    "--explain": ".text(explain=True)",
    "--write best.toml": '.best.save("best.toml")',
    "simulate learn": "learn()",
}


def render_findings(findings: Iterable[Finding], *, is_notebook: bool = True) -> str:
    """Render findings as a table without headings; nothing if there are none.

    Args:
        is_notebook: Give the Python call in place of an option of the command line.
    """
    spellings = _PYTHON_SPELLINGS if is_notebook else {}
    rows = []
    for kind, group in groupby(findings, key=lambda finding: finding.kind):
        for index, finding in enumerate(group):
            label = "" if index else kind
            cell = _render_cell(finding, spellings)
            rows.append(
                f'<tr class="is-{finding.severity}"><th scope="row" {_LEFT}>{escape(label)}</th>'
                f"<td {_LEFT}>{cell}</td></tr>"
            )
    return f'<table class="rows findings"><tbody>{"".join(rows)}</tbody></table>' if rows else ""


def _render_cell(finding: Finding, spellings: dict[str, str]) -> str:
    def render_code(code: str) -> str:
        return f"<code>{spellings.get(code, code)}</code>"

    statements = [
        _CODE.sub(lambda match: render_code(match[1]), escape(statement))
        for statement in list_statements(finding)
    ]
    lines = [*statements[:1], *(f"<small>{statement}</small>" for statement in statements[1:])]
    if finding.command:
        lines.append(render_code(escape(finding.command)))
    return "<br>".join(lines)


def render_folded(findings: Iterable[Finding], *, is_notebook: bool = True) -> str:
    """Render findings that are not on the screen in a collapsed element; nothing without any."""
    listed = list(findings)
    if not listed:
        return ""
    table = render_findings(listed, is_notebook=is_notebook)
    return f"<details><summary>Further findings ({len(listed)})</summary>{table}</details>"
