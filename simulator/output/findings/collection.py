"""The findings of a result, as programs and notebooks get them."""

from __future__ import annotations

from dataclasses import asdict, fields
from typing import Any

from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.output.findings.as_html import render_findings
from rehearsal.simulator.output.findings.as_json import findings_to_json
from rehearsal.simulator.output.findings.as_text import format_findings
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import to_data_frame


class Findings(tuple[Finding, ...]):
    """The `findings` of a result: a tuple of `Finding`, which includes those of `--explain`."""

    __slots__ = ()

    def text(self) -> str:
        """Return them as the labelled lines of a report."""
        return format_findings(self)

    def to_json(self) -> list[dict[str, Any]]:
        """Return them as `--json` has them under `findings`."""
        return findings_to_json(self)

    def to_pandas(self) -> Any:
        """Return a DataFrame with a row per finding, and a column per field and field of `Effect`.

        Raises:
            MissingOptional: pandas is not installed.
        """
        rows = [*map(_flatten, self)]
        # Without any finding, a filter on a column must still work.
        return to_data_frame(rows).reindex(columns=[*_flatten(Finding("note", ""))])

    @notebook_html
    def _repr_html_(self) -> str:
        return render_findings(self) or "<p>No findings.</p>"


def _flatten(finding: Finding) -> dict[str, Any]:
    (row,) = findings_to_json([finding])
    del row["effect"]
    if finding.effect is None:
        return row | {field.name: None for field in fields(Effect)}
    return row | asdict(finding.effect)
