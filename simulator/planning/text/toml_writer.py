"""A minimal TOML writer for strings, numbers, arrays, tables and comments.

A plan's `content_hash` is that of this text, so its layout must not change.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rehearsal.models.printable_text import replace_unprintable
from rehearsal.simulator.planning.tables.own_graphs import OwnGraph


@dataclass(frozen=True, slots=True)
class TomlMatrix:
    """An array that is written one row per line, with numbers in `format_spec`."""

    rows: Sequence[Sequence[float]]
    format_spec: str


def to_toml(
    mapping: Mapping[str, Any],
    header: Iterable[str] = (),
    comments: Mapping[str, str] | None = None,
) -> str:
    """Return TOML text that parses back to `mapping`.

    Args:
        header: Comment lines at the top.
        comments: Trailing comments, by dotted key.

    >>> tables = {"title": "a", "batch": {"global": 8}}
    >>> print(to_toml(tables, ["A plan."], {"batch.global": "assumed"}), end="")
    # A plan.
    title = "a"
    <BLANKLINE>
    [batch]
    global = 8  # assumed
    """
    lines = [*map(toml_comment, header), *iter_toml_lines(mapping, comments)]
    return "\n".join(lines) + "\n"


def iter_toml_lines(
    mapping: Mapping[str, Any], comments: Mapping[str, str] | None = None, prefix: str = ""
) -> Iterator[str]:
    """Yield the TOML lines of a mapping nested under a key prefix such as `cluster.`."""
    tables = {k: v for k, v in mapping.items() if isinstance(v, Mapping)}
    arrays = {k: v for k, v in mapping.items() if _is_array_of_tables(v)}
    for key, value in mapping.items():
        if key not in tables and key not in arrays:
            line = f"{toml_key(key)} = {toml_value(value)}"
            comment = comments and comments.get(prefix + key)
            yield f"{line}  {toml_comment(comment)}" if comment else line
    # Plain values came first, because a key after a header would belong to that table.
    for key, table in tables.items():
        name = prefix + toml_key(key)
        yield from ("", f"[{name}]")
        yield from iter_toml_lines(table, comments, f"{name}.")
    for key, array in arrays.items():
        name = prefix + toml_key(key)
        for table in array:
            yield from ("", f"[[{name}]]")
            yield from iter_toml_lines(table, comments, f"{name}.")


def toml_comment(text: str) -> str:
    """Format a one-line comment, without the control characters that TOML forbids."""
    single_line = " ".join(text.splitlines())
    return f"# {replace_unprintable(single_line, '?')}".rstrip()


def _is_array_of_tables(value: object) -> bool:
    is_array = isinstance(value, list | tuple) and len(value) > 0
    return is_array and all(isinstance(item, Mapping) for item in value)  # type: ignore[attr-defined]


def toml_key(name: str) -> str:
    """Format a key, in quotes unless it is a bare TOML key.

    >>> toml_key("host_step"), toml_key("links.nvlink-3.hop")
    ('host_step', '"links.nvlink-3.hop"')
    """
    bare = name.replace("_", "").replace("-", "")
    return name if bare.isascii() and bare.isalnum() else toml_value(name)


def toml_value(value: Any) -> str:
    """Format a value as TOML, on one line unless it is a `TomlMatrix`."""
    match value:
        case str():
            # JSON's escapes are TOML's, but for DEL, which TOML wants escaped.
            return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        case bool():
            return "true" if value else "false"
        case list() | tuple():
            return f"[{', '.join(toml_value(item) for item in value)}]"
        case dict():
            pairs = (f"{toml_key(name)} = {toml_value(item)}" for name, item in value.items())
            return f"{{{', '.join(pairs)}}}"
        case TomlMatrix(rows, format_spec):
            texts = (", ".join(format(number, format_spec) for number in row) for row in rows)
            return "".join(["[\n", *(f"  [{text}],\n" for text in texts), "]"])
        case _:
            return repr(value)


def to_written_tables(value: Any) -> Any:
    """Return a nested dict without its empty-tuple values, and with graphs as edge tables."""
    if not isinstance(value, dict):
        return value.table if isinstance(value, OwnGraph) else value
    return {k: to_written_tables(v) for k, v in value.items() if v != ()}
