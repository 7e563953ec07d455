"""Write TOML files with tomlkit, and single values for messages.

tomlkit is slow to import and to run, so hashes and a sweep's points must not call `to_toml`.
"""

# ruff: noqa: PLC0415 - see above

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rehearsal.parsing.printable_text import replace_unprintable
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph


@dataclass(frozen=True, slots=True)
class TomlRows:
    """An array that is written one inline table per line."""

    rows: Sequence[Mapping[str, Any]]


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
    import tomlkit

    document = tomlkit.document()
    _fill_table(document, mapping, comments or {}, "")
    heading = "".join(f"{toml_comment(line)}\n" for line in header)
    return heading + tomlkit.dumps(document)


def _fill_table(
    table: Any, mapping: Mapping[str, Any], comments: Mapping[str, str], prefix: str
) -> Any:
    """Add the entries of a mapping to a tomlkit table, whose dotted key is `prefix`."""
    for key, value in mapping.items():
        item = _to_item(value, comments, f"{prefix}{key}.")
        if comment := comments.get(prefix + key):
            item.trivia.comment_ws = "  "
            item.trivia.comment = toml_comment(comment)
        table[key] = item
    return table


def _to_item(value: Any, comments: Mapping[str, str], prefix: str) -> Any:
    import tomlkit

    match value:
        case Mapping():
            return _fill_table(tomlkit.table(), value, comments, prefix)
        case [_, *_] if all(isinstance(row, Mapping) for row in value):
            tables = tomlkit.aot()
            tables.extend(_to_item(row, comments, prefix) for row in value)
            return tables
        case TomlMatrix(rows, format_spec):
            numbers = [[tomlkit.value(format(x, format_spec)) for x in row] for row in rows]
            return tomlkit.item(numbers).multiline(multiline=True)
        case TomlRows(rows):
            array = tomlkit.array()
            for row in rows:
                inline_table = tomlkit.inline_table()
                inline_table.update(row)
                array.append(inline_table)
            return array.multiline(multiline=True)
        case _:
            return tomlkit.item(value)


def toml_comment(text: str) -> str:
    """Format a one-line comment, without the control characters that TOML forbids."""
    single_line = " ".join(text.splitlines())
    return f"# {replace_unprintable(single_line, '?')}".rstrip()


def toml_value(value: Any) -> str:
    """Format a value on one line, as people write it in a plan or after `--set`.

    Every report does this, so it takes JSON's strings and booleans instead of tomlkit's.

    >>> print(toml_value([True, "a", {"nodes": 2, "a b": 1e-05}]))
    [true, "a", {nodes = 2, "a b" = 1e-05}]
    """
    match value:
        case str() | bool():
            # JSON's escapes are TOML's, but for DEL, which TOML wants escaped.
            return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        case list() | tuple():
            return f"[{', '.join(map(toml_value, value))}]"
        case dict():
            pairs = (f"{_format_key(name)} = {toml_value(item)}" for name, item in value.items())
            return f"{{{', '.join(pairs)}}}"
        case _:
            return repr(value)


def _format_key(name: str) -> str:
    bare = name.replace("_", "").replace("-", "")
    return name if bare.isascii() and bare.isalnum() else toml_value(name)


def to_written_tables(value: Any) -> Any:
    """Return a nested dict without its empty-tuple values, and with graphs as edge tables."""
    if not isinstance(value, dict):
        return value.table if isinstance(value, OwnGraph) else value
    return {k: to_written_tables(v) for k, v in value.items() if v != ()}
