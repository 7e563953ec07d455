"""Report invalid training data in the same way as an invalid plan."""

from __future__ import annotations

from rehearsal.simulator.errors import PlanIssue


def data_issue(problem: str, hint: str) -> PlanIssue:
    """Build a plan issue for the `--data` option."""
    return PlanIssue("--data", problem, hint)
