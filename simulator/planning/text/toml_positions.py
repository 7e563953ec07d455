"""Find the line and column of a key or a syntax error in TOML text, for error messages."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue

Position = tuple[int, int]
KeyPath = tuple[str | int, ...]
"""The path of a key from the root table; an integer is a 0-based index into an array."""

_MESSAGE_WITH_POSITION = re.compile(
    r"^(.*) \(at (?:line (\d+), column (\d+)|end of document)\)$", re.DOTALL
)
_KEY_VALUE = re.compile(r"\s*+([^=#\[\]]++)=(.*)")
# Python refuses to convert strings of more than 4300 digits to integers.
_HUGE_NUMBER = re.compile(r"\d{4301}")


def explain_syntax_error(text: str, message: str) -> PlanIssue:
    """Convert the TOML parser's error message to a plan error with a line and column."""
    match = _MESSAGE_WITH_POSITION.match(message)
    if match is None:  # the one other message is int()'s, on too many digits
        huge_number = _HUGE_NUMBER.search(text)
        line, column = line_and_column(text, huge_number.start() if huge_number else 0)
        return PlanIssue("syntax", "a number has too many digits", "", line, column)
    lines = text.replace("\r\n", "\n").split("\n")
    line = int(match[2] or len(lines))
    column = int(match[3] or len(lines[-1]) + 1)
    problem, hint, is_about_key = _describe_syntax_error(match[1], lines[line - 1])
    if is_about_key:
        column = len(lines[line - 1]) - len(lines[line - 1].lstrip()) + 1
    return PlanIssue("syntax", problem, hint, line, column)


def _describe_syntax_error(message: str, line: str) -> tuple[str, str, bool]:
    """Return a TOML error's description, a hint, and whether to point at the line start."""
    key_value_match = _KEY_VALUE.match(line)
    key = key_value_match[1].rstrip() if key_value_match else "KEY"
    value = key_value_match[2].partition("#")[0].strip() if key_value_match else ""
    quote_hint = f'set {key} = "{value}"'
    is_unquoted = bool(value) and value[0] not in "\"'[{"
    if message.startswith("Illegal character"):
        if message.endswith("'\\n'"):
            return "unterminated string", 'close it with "', False
        escape_hint = "inside a string, use an escape such as \\u0007"
        return f"{message[:1].lower()}{message[1:]}", escape_hint, False
    if message == "Cannot overwrite a value" or message.startswith("Duplicate inline"):
        return f"{format_value(key)} is given twice", "remove one of them", True
    if message.startswith("Cannot declare"):
        return f"the table {line.strip()} is given twice", "merge the two", True
    if message == "Invalid value" and not value:
        return f"{format_value(key)} has no value", f"set {key} = VALUE", False
    value_errors = {"Invalid value", "Expected newline or end of document after a statement"}
    if is_unquoted and message in value_errors:
        return f"the string {format_value(value)} is not quoted", quote_hint, False
    if message.startswith("Expected '=' after a key"):
        name, _, value = line.strip().partition(":")
        return ("expected '=' after the key", f"set {name} = {value.strip() or 'VALUE'}", False)
    if message == "Invalid statement":
        return ("expected a [table] header or KEY = VALUE", "comments begin with #", False)
    return f"{message[:1].lower()}{message[1:]}", "", False


def line_and_column(text: str, offset: int) -> Position:
    """Return the 1-based line and column of the character at `offset`."""
    preceding_text = text[:offset]
    return preceding_text.count("\n") + 1, offset - preceding_text.rfind("\n")


def build_key_locator(text: str) -> Callable[[KeyPath], tuple[Position, bool]]:
    """Build a function that maps a key's path to its position in the TOML `text`.

    The function also returns whether the key is present. If it is not, the position is that of the
    innermost enclosing table, or the start of the file.
    """
    import spanned_toml  # noqa: PLC0415 - only invalid files pay for the import

    text = text.replace("\r\n", "\n")
    try:
        document = spanned_toml.loads(text)
    except (ValueError, RecursionError):  # this parser rejects some text that tomllib accepts
        return lambda _: ((1, 1), False)

    def locate(path: KeyPath) -> tuple[Position, bool]:
        node: Any = document
        offset = 0
        for part in path:
            value = node.inner()
            is_present = False
            if isinstance(part, int):
                is_present = isinstance(value, list) and part < len(value)
            elif isinstance(value, dict):
                spans = {name.inner(): name.span() for name in value}
                is_present = part in spans
                offset = spans[part].start if is_present else offset
            if not is_present:
                return line_and_column(text, offset), False
            node = value[part]
            if isinstance(part, int):
                offset = _first_key_offset(node, offset)
        return line_and_column(text, offset), True

    return locate


def _first_key_offset(node: Any, default: int) -> int:
    """Return the offset of a table's first key, since its header has no span."""
    keys = node.inner()
    if not isinstance(keys, dict):
        return default
    return min((name.span().start for name in keys), default=default)


def split_key(key: str) -> KeyPath:
    """Split a dotted key into its unquoted names and its indices.

    >>> split_key("cluster.background[1].rate")
    ('cluster', 'background', 1, 'rate')
    """
    names = re.findall(r"'[^']*'|\"[^\"]*\"|[^.\[]+|\[\d+\]", key)
    return tuple(int(name[1:-1]) if name.startswith("[") else name.strip("'\"") for name in names)
