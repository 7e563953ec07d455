"""Find numbers in users' files that are too long to compute with.

Python refuses to convert integers of more than 4,300 digits to or from text, and those of more
than 308 to floats. Its messages name neither the file nor the line.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_MAX_DIGITS = 50  # a 128-bit seed has 39
# Digits after a decimal point or within a word, such as a hash, do no harm.
_LONG_NUMBER = re.compile(
    rf"(?<![\w.])(?:\d[\d_]{{{_MAX_DIGITS},}}|0[xob][\da-fA-F_]{{{_MAX_DIGITS + 1},}})"
)


class LongNumber(NamedTuple):
    """A number with too many digits, at a line and column that count from 1."""

    problem: str
    line: int
    column: int

    def format(self) -> str:
        """Describe the number and its line."""
        return f"line {self.line} {self.problem}"


def find_long_number(text: str, *, has_comments: bool = False) -> LongNumber | None:
    """Return the first number that is too long; `has_comments` skips lines that start with `#`."""
    for match in _LONG_NUMBER.finditer(text):
        line_start = text.rfind("\n", 0, match.start()) + 1
        if not (
            has_comments and text[line_start : match.start()].lstrip().startswith(("# ", "##"))
        ):
            problem = f"has a number of {len(match[0]):,} digits (allowed: {_MAX_DIGITS})"
            line = text.count("\n", 0, line_start) + 1
            return LongNumber(problem, line, match.start() - line_start + 1)
    return None
