"""Find the line and column of a key in TOML text, for error messages."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

Position = tuple[int, int]
KeyPath = tuple[str | int, ...]
"""Keys from the top of a file inwards; numbers count an array's tables from 0."""


def line_and_column(text: str, offset: int) -> Position:
    """Return the 1-based line and column of the character at `offset`."""
    preceding_text = text[:offset]
    return preceding_text.count("\n") + 1, offset - (preceding_text.rfind("\n") + 1) + 1


def build_key_locator(text: str) -> Callable[[KeyPath], tuple[Position, bool]]:
    """Build a function that maps a key's path to its position in the TOML `text`.

    The function also returns whether the key is present. If it is not, the position is that of the
    innermost enclosing table, or the start of the file.
    """
    import spanned_toml  # noqa: PLC0415 - a happy path never pays for it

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
