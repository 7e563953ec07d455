"""Render findings as JSON data, in SI base units."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from math import isfinite
from typing import Any

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.as_text import describe_finding


def findings_to_json(findings: Iterable[Finding]) -> list[dict[str, Any]]:
    """Return one object per finding, with the same keys in each."""
    return [
        {
            "kind": finding.kind,
            "severity": finding.severity,
            "message": describe_finding(finding),
            "text": finding.text,
            "key": finding.key,
            "rows": list(finding.rows),
            "where": finding.where,
            # JSON has no infinity, which is the end of some ranges.
            "figures": {name: x if isfinite(x) else None for name, x in finding.figures.items()},
            "overrides": dict(finding.overrides),
            "effect": asdict(finding.effect) if finding.effect else None,
            "details": list(finding.details),
            "command": finding.command,
        }
        for finding in findings
    ]
