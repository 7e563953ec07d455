"""Find numbers in users' files that are too long to compute with.

Python refuses to convert integers of more than 4,300 digits to or from text, and those of more
than 308 to floats. Its messages name neither the file nor the line.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

_MAX_DIGITS = 50  # a 128-bit seed has 39
# Digits after a decimal point or within a word, such as a hash, do no harm.
_LONG_NUMBER = re.compile(
    rf"(?<![\w.])(?:\d[\d_]{{{_MAX_DIGITS},}}+(?!e?\d*+[a-df])"
    rf"|0[xob][\da-fA-F_]{{{_MAX_DIGITS + 1},}})"
)


class LongNumber(NamedTuple):
    """A number with too many digits, at a line and column that count from 1."""

    digits: str
    line: int
    column: int

    @property
    def problem(self) -> str:
        """What is wrong with the line."""
        return f"has a number of {len(self.digits):,} digits (allowed: {_MAX_DIGITS})"

    def format(self) -> str:
        """Describe the number and its line."""
        return f"line {self.line} {self.problem}"


def iter_long_numbers(text: str, *, has_comments: bool = False) -> Iterator[LongNumber]:
    """Yield the numbers that are too long; `has_comments` skips lines that start with `#`."""
    if not _LONG_NUMBER.search(text):  # this saves splitting most files
        return
    for line_number, line in enumerate(text.split("\n"), start=1):
        if has_comments and line.lstrip().startswith(("# ", "##")):
            continue
        for match in _LONG_NUMBER.finditer(line):
            yield LongNumber(match[0], line_number, match.start() + 1)


def find_long_number(text: str, *, has_comments: bool = False) -> LongNumber | None:
    """Return the first number that is too long, in a file whose numbers may all be used."""
    return next(iter_long_numbers(text, has_comments=has_comments), None)
