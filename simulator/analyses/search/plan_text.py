"""Writes the best layout into the text of the user's plan file.

Comments, key order, aliases and relative paths stay as the user wrote them.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from rehearsal.simulator.analyses.search.layout import KEYS, Layout, changes, layout_of
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.aliases import canonical_tables, spellings
from rehearsal.simulator.planning.text.file_references import anchored
from rehearsal.simulator.planning.text.overrides import overridden, overrides_from

_DEFAULTS = Layout(1, 1, 1, 1, 1, 1, 1).settings


def with_layout(
    text: str, best: Plan, overrides: Mapping[str, Any], source: Path, target: Path
) -> str:
    """The text of a plan file, changed so that it describes `best`.

    Args:
        text: of the plan that was searched.
        best: the search's best plan.
        overrides: that the search was run with, by dotted key.
        source: the file of `text`.
        target: the file that the result is for; relative paths are adjusted to it.
    """
    document = tomlkit.parse(text)
    _rebase(document, tomllib.loads(text), source.parent, target.parent)
    given, _ = overridden({}, overrides_from(overrides))
    _rebase(given, given, Path(), target.parent)
    for key, value in overrides.items():
        _set(document, key, None if value is None else _at(given, key))
    tables = anchored(canonical_tables(document.unwrap()), target.parent)
    for key, value in _layout_edits(tables, best).items():
        _set(document, key, value)
    return document.as_string()


def _layout_edits(tables: Mapping[str, Any], best: Plan) -> dict[str, Any]:
    """The keys to set or, with None, to remove; no key is added without need."""
    layout, mesh = layout_of(best), best.parallelism
    edits: dict[str, Any] = {
        f"parallelism.{name}": None
        for name in tables.get("parallelism", {})
        if name not in mesh.model_fields_set
    }
    edits |= changes(best, layout)
    written = [rule.model_dump(exclude_unset=True) for rule in mesh.layers]
    if written != tables.get("parallelism", {}).get("layers", []):
        edits["parallelism.layers"] = written or None
    edits |= {key: None for key in ("title", "description") if not getattr(best, key)}
    edits = {key: list(v) if isinstance(v, tuple) else v for key, v in edits.items()}
    complete = Plan.from_mapping(tables, edits).model_dump()
    for key in KEYS.values():
        is_default = edits[key] == _DEFAULTS[key] or key == KEYS["data"]
        if is_default and _at(tables, key) is None and key != KEYS["micro"]:
            with suppress(PlanError):  # a library's default may differ
                if Plan.from_mapping(tables, edits | {key: None}).model_dump() == complete:
                    edits[key] = None
    edits = {key: value for key, value in edits.items() if value != _at(tables, key)}
    # Bounds on the old layout's prediction would fail `simulate check`.
    return edits | {"expect": None} if edits else edits


def _at(tables: Any, key: str) -> Any:
    """The value of a dotted key; None if it is not set."""
    for name in key.split("."):
        tables = tables.get(name) if isinstance(tables, Mapping) else None
    return tables


def _set(document: MutableMapping[str, Any], key: str, value: Any) -> None:
    """Set or remove a dotted key, under the alias that the document uses for it."""
    *path, name = key.split(".")
    table = document
    for part in path:
        if part not in table:
            if value is None:
                return
            table[part] = {}
        table = table[part]
    names = (spelling.rpartition(".")[2] for spelling in spellings(key))
    name = next((each for each in names if each in table), name)
    if value is not None:
        table[name] = value
    elif name in table:
        del table[name]


def _rebase(document: Any, tables: Mapping[str, Any], source: Path, target: Path) -> None:
    """Make the document's relative paths start from `target` instead of `source`."""
    if source.resolve() == target.resolve():
        return
    tables = canonical_tables(tables)
    for place, path in list(_differences(tables, anchored(tables, source.resolve()))):
        with suppress(ValueError):  # Windows has no relative path to another drive
            path = Path(os.path.relpath(path, target.resolve())).as_posix()  # noqa: PLW2901
        if all(isinstance(part, str) for part in place):
            _set(document, ".".join(place), path)
            continue
        table = document
        for part in place[:-1]:
            table = table[part]
        table[place[-1]] = path


def _differences(old: Any, new: Any, place: tuple[Any, ...] = ()) -> Iterator[Any]:
    """The place and the new value of each string in which two nested tables differ."""
    if isinstance(old, Mapping):
        for name in old:
            yield from _differences(old[name], new[name], (*place, name))
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _differences(*pair, (*place, index))
    elif isinstance(old, str) and old != new:
        yield place, new
