"""Read the findings of results in tests."""

from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.collective import (
    format_collective_report,
    list_collective_report_findings,
)


def describe(findings):
    """Return each finding as one line."""
    return [describe_finding(finding) for finding in findings]


def select(result, kind=None, key=None):
    """Return the findings of a result that have a kind and a key, as far as these are given."""
    return [
        finding
        for finding in result.findings
        if kind in {None, finding.kind} and key in {None, finding.key}
    ]


def list_shown_assumptions(result):
    """Return the keys of the assumptions and guesses on a report's screen, in their order."""
    return [
        finding.key
        for finding in result.findings
        if finding.kind in {"assumed", "guessed"} and finding.is_relevant
    ]


def format_collective(result):
    """Return the report of `predict_collective`'s result."""
    return format_collective_report(result, list_collective_report_findings(result))
