"""Rejects oversized plans before they are parsed."""

from __future__ import annotations

import re

from rehearsal.simulator.errors import Fault

_MOST_KEYS = 250  # of a table, and tables of a file; plans have a fifth of that
_MOST_NAMES = 32  # of a heading
# Possessive, since backtracking into a long run of blanks takes quadratic time.
_DEEP = re.compile(rf"\s*+\[*+(?:[^=\"'#.,]+\.){{{_MOST_NAMES}}}")
_TABLE = re.compile(r"\s*(\[?)\[[\w\s.-]+\]")
_KEY = re.compile(r"\s*[\w.\"'-]+\s*=")


def oversized(text: str) -> Fault | None:
    """What makes a text larger than a plan can be; None if it is not."""
    keys = tables = 0
    for number, line in enumerate(text.split("\n"), start=1):
        if heading := _TABLE.match(line):
            keys = 0
            tables += not heading[1]
        elif _KEY.match(line):
            keys += 1
        if keys > _MOST_KEYS:
            return _fault(f"a table has more than {_MOST_KEYS} keys", number)
        if tables > _MOST_KEYS:
            return _fault(f"the file has more than {_MOST_KEYS} tables", number)
        if _DEEP.match(line):
            problem = f"a dotted key or table header has more than {_MOST_NAMES} parts"
            return _fault(problem, number)
    return None


def _fault(problem: str, line: int) -> Fault:
    return Fault("file", problem, "that is beyond the limit for a plan", line, 1)
