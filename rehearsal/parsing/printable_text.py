"""Which characters of a user's text may reach a terminal, a plot or a written file.

`str.isprintable` is too strict. It rejects every space but the plain one, the joiners that Persian,
Indic scripts and emoji need, and all characters that are newer than the interpreter. This module is
in `models`, the lowest package that reads such text.
"""

from __future__ import annotations

import re

_UNPRINTABLE = re.compile(
    "["
    r"\x00-\x1f\x7f-\x9f"  # control characters, which begin a terminal's escape codes
    r"\u2028\u2029"  # line breaks
    r"\u202a-\u202e\u2066-\u206f"  # bidirectional overrides and isolates, which reorder a line
    r"\ufeff\ufff9-\ufffb"  # the byte order mark, and marks of hidden annotations
    r"\ud800-\udfff\ufffe\uffff"  # which UTF-8 or XML cannot hold
    "]"
)


def is_printable(text: str) -> bool:
    """Return whether a text is one line without control characters."""
    return not _UNPRINTABLE.search(text)


def replace_unprintable(text: str, replacement: str, *, keep: str = "") -> str:
    r"""Replace control characters, except for those in `keep`. White space becomes a space.

    >>> replace_unprintable("a\x1b[31m\u202e\nb", "?")
    'a?[31m? b'
    """

    def replace(match: re.Match[str]) -> str:
        if match[0] in keep:
            return match[0]
        return " " if match[0].isspace() else replacement

    return _UNPRINTABLE.sub(replace, text)
