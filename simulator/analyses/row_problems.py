"""Why some rows of a table cannot run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.points import describe_issues

NameRows = Callable[[Sequence[int]], str]


def list_problem_findings(rows: Mapping[int, Any], name_rows: NameRows) -> list[Finding]:
    """Return one line for the rows whose issue has one key; `--explain` has the others' words.

    Args:
        rows: Points of training plans or of collectives, by their index in the result's rows.
        name_rows: As for `Answer`.
    """
    by_key: dict[tuple[str, str], dict[str, list[int]]] = {}
    for row, point in rows.items():
        for issue in point.issues:
            by_text = by_key.setdefault((point.status, issue.key), {})
            by_text.setdefault(describe_issues([issue]), []).append(row)
    findings = []
    for (_, key), by_text in by_key.items():
        first, *others = (
            Finding("invalid", text, key=key, rows=tuple(members))
            for text, members in by_text.items()
        )
        similar = [row for other in others for row in other.rows if row not in first.rows]
        if similar := [*dict.fromkeys(similar)]:
            first = replace(
                first,
                rows=(*first.rows, *similar),
                where=name_rows(first.rows),
                details=(f"likewise {name_rows(similar)}",),
            )
        findings += [first, *(replace(other, is_relevant=False) for other in others)]
    return findings
