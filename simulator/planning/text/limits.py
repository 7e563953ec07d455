"""Reject oversized plans before they are parsed."""

from __future__ import annotations

import re

from rehearsal.simulator.errors import PlanIssue

_MAX_KEYS = 250  # keys per table, and tables per file; real plans use a fifth
_MAX_KEY_PARTS = 32  # per dotted key or table header
# Possessive, since backtracking into a long run of blanks takes quadratic time.
_TOO_DEEP_KEY = re.compile(rf"\s*+\[*+(?:[^=\"'#.,]+\.){{{_MAX_KEY_PARTS}}}")
_TABLE_HEADER = re.compile(r"\s*(\[?)\[[\w\s.-]+\]")
_KEY_ASSIGNMENT = re.compile(r"\s*[\w.\"'-]+\s*=")


def check_plan_size(text: str) -> PlanIssue | None:
    """Return an issue if the text has too many keys or tables, before it is parsed."""
    num_keys = num_tables = 0
    for line_number, line in enumerate(text.split("\n"), start=1):
        if header := _TABLE_HEADER.match(line):
            num_keys = 0
            num_tables += not header[1]
        elif _KEY_ASSIGNMENT.match(line):
            num_keys += 1
        if num_keys > _MAX_KEYS:
            return _size_limit_issue(f"a table has more than {_MAX_KEYS} keys", line_number)
        if num_tables > _MAX_KEYS:
            return _size_limit_issue(f"the file has more than {_MAX_KEYS} tables", line_number)
        if _TOO_DEEP_KEY.match(line):
            problem = f"a dotted key or table header has more than {_MAX_KEY_PARTS} parts"
            return _size_limit_issue(problem, line_number)
    return None


def _size_limit_issue(problem: str, line: int) -> PlanIssue:
    return PlanIssue("file", problem, "that is beyond the limit for a plan", line, 1)
