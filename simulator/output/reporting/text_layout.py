"""Fit the lines of a report into the width of a terminal."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence
from itertools import zip_longest

REPORT_WIDTH = 100  # columns
LABEL_WIDTH = 15  # with its indent
_NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
# The spaces in `key = value`, `1 … 2`, `x 2.5` and `--set key`, and that before a number's unit.
_BINDING_SPACE = re.compile(
    r" (?=[=…])|(?<=[=…]) |(?<= x) (?=\d)|(?<=--set) |(?<=\d) (?=%|[A-Za-z]{1,3}\b)"
)
# A command for a measurement stays on one line, so that it can be copied.
_COMMAND = re.compile(r"(?<=: )simulate (calibrate|export)( (--[a-z-]+|[A-Z]{3}[\w.:]*|cuda))+")
_OPTION_START = re.compile(r" (?=--)(?=(?:[^']*'[^']*')*[^']*$)")  # outside quotes


def wrap_line(text: str, prefix: str = "") -> str:
    """Wrap a line after a prefix, and align its continuation with its first word."""
    words = text.lstrip()
    prefix += text.removesuffix(words)
    return "\n".join(_wrap(words, REPORT_WIDTH, prefix, len(prefix)))


def wrap_cell(text: str, width: int) -> str:
    """Wrap the text of a table's cell, with a hanging indent."""
    return "\n".join(_wrap(text, width, "", indent=2))


def _wrap(text: str, width: int, prefix: str, indent: int) -> list[str]:
    text = _COMMAND.sub(lambda command: command[0].replace(" ", _NO_BREAK_SPACE), text)
    lines = textwrap.wrap(
        _BINDING_SPACE.sub(_NO_BREAK_SPACE, text),
        width,
        initial_indent=prefix,
        subsequent_indent=" " * indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace(_NO_BREAK_SPACE, " ") for line in lines]


def label_lines(label: str, lines: Iterable[str]) -> list[tuple[str, str]]:
    """Return rows for `format_labelled_rows`, of which only the first has the label."""
    return [("" if index else label, line) for index, line in enumerate(lines)]


def format_label(label: str) -> str:
    """Return the start of a labelled line, after which its text follows."""
    return f"  {label} ".ljust(LABEL_WIDTH)


def format_labelled_rows(rows: Iterable[tuple[str, str]]) -> str:
    """Format `(label, text)` rows as two columns, without the rows that have no text."""
    return "\n".join(wrap_line(text, format_label(label)) for label, text in rows if text)


def join_side_by_side(left: Sequence[str], right: Sequence[str]) -> str:
    """Place two blocks of lines next to each other, each in half of the width."""
    pairs = zip_longest(left, right, fillvalue="")
    return "\n".join(f"{first:<{REPORT_WIDTH // 2}}{second}".rstrip() for first, second in pairs)


def wrap_command(command: str, prefix: str) -> list[str]:
    """Return a shell command after a prefix, as lines that a backslash continues."""
    first, *options = _OPTION_START.split(command)
    lines = [prefix + first]
    for option in options:
        if len(f"{lines[-1]} {option} \\") > REPORT_WIDTH:
            lines[-1] += " \\"
            lines.append(" " * len(prefix) + f"  {option}")
        else:
            lines[-1] += f" {option}"
    return lines
