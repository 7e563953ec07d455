"""The TOML writer, for what we write: text, numbers, arrays, tables and comments.

A plan's `content_hash` is that of this text, so its layout must not change.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Matrix:
    """An array that is written one row per line, its numbers in the format `spec`."""

    rows: Sequence[Sequence[float]]
    spec: str


def to_toml(
    mapping: Mapping[str, Any],
    heading: Iterable[str] = (),
    comments: Mapping[str, str] | None = None,
) -> str:
    """TOML text that reads back as `mapping`.

    Args:
        mapping: values, tables, and arrays of tables.
        heading: comment lines at the top.
        comments: by dotted key, to stand behind its value.

    >>> tables = {"title": "a", "batch": {"global": 8}}
    >>> print(to_toml(tables, ["A plan."], {"batch.global": "assumed"}), end="")
    # A plan.
    title = "a"
    <BLANKLINE>
    [batch]
    global = 8  # assumed
    """
    lines = [*map(toml_comment, heading), *toml_lines(mapping, comments)]
    return "\n".join(lines) + "\n"


def toml_lines(
    mapping: Mapping[str, Any], comments: Mapping[str, str] | None = None, path: str = ""
) -> Iterator[str]:
    """Lines of `to_toml`; `path` is the prefix of the keys, such as `cluster.`."""
    tables = {k: v for k, v in mapping.items() if isinstance(v, Mapping)}
    arrays = {k: v for k, v in mapping.items() if _is_array_of_tables(v)}
    for key, value in mapping.items():
        if key not in tables and key not in arrays:
            line = f"{toml_key(key)} = {toml_value(value)}"
            comment = comments and comments.get(path + key)
            yield f"{line}  {toml_comment(comment)}" if comment else line
    for key, value in (tables | arrays).items():
        name = path + toml_key(key)
        for table in [value] if key in tables else value:
            yield ""
            yield f"[{name}]" if key in tables else f"[[{name}]]"
            yield from toml_lines(table, comments, f"{name}.")


def toml_comment(text: str) -> str:
    """A comment on one line, without the control characters that TOML forbids."""
    flat = " ".join(text.splitlines()).replace("\t", " ")
    return f"# {''.join(c if c.isprintable() else '?' for c in flat)}".rstrip()


def _is_array_of_tables(value: object) -> bool:
    is_array = isinstance(value, list | tuple) and len(value) > 0
    return is_array and all(isinstance(item, Mapping) for item in value)  # type: ignore[attr-defined]


def toml_key(name: str) -> str:
    """A key as TOML writes it: in quotes, unless it is one bare word.

    >>> toml_key("host_step"), toml_key("links.nvlink-3.hop")
    ('host_step', '"links.nvlink-3.hop"')
    """
    bare = name.replace("_", "").replace("-", "")
    return name if bare.isascii() and bare.isalnum() else toml_value(name)


def toml_value(value: Any) -> str:
    """A value as TOML writes it; on one line, unless it is a `Matrix`."""
    match value:
        case str():
            # JSON's escapes are TOML's, but for DEL, which TOML wants escaped.
            return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        case bool():
            return "true" if value else "false"
        case list() | tuple():
            return f"[{', '.join(toml_value(item) for item in value)}]"
        case Matrix(rows, spec):
            texts = (", ".join(format(number, spec) for number in row) for row in rows)
            return "".join(["[\n", *(f"  [{text}],\n" for text in texts), "]"])
        case _:
            return repr(value)


def without_empty(value: Any) -> Any:
    """A table without its empty arrays, which say nothing."""
    if not isinstance(value, dict):
        return value
    return {k: without_empty(v) for k, v in value.items() if v != ()}
