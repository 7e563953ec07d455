"""Write the best layout into the text of the user's plan file.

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

from rehearsal.simulator.analyses.dotted_keys import get_dotted
from rehearsal.simulator.analyses.search.layout import (
    LAYOUT_KEYS,
    Layout,
    get_layout,
    layout_overrides,
)
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.aliases import canonical_tables, key_and_aliases
from rehearsal.simulator.planning.text.file_references import resolve_paths
from rehearsal.simulator.planning.text.overrides import apply_overrides, overrides_from_mapping

_DEFAULT_SETTINGS = Layout(1, 1, 1, 1, 1, 1, 1).settings


def apply_layout_to_text(
    text: str, best: Plan, overrides: Mapping[str, Any], source: Path, target: Path
) -> str:
    """Return the text of a plan file, edited so that it describes `best`.

    Args:
        text: Content of the plan file that was searched.
        best: The best plan of the search.
        overrides: The overrides that the search ran with, by dotted key.
        source: Path of the original file.
        target: Path of the output file. Relative paths are adjusted to it.
    """
    document = tomlkit.parse(text)
    _rebase_paths(document, tomllib.loads(text), source.parent, target.parent)
    override_tables, _ = apply_overrides({}, overrides_from_mapping(overrides))
    _rebase_paths(override_tables, override_tables, Path(), target.parent)
    for key, value in overrides.items():
        _set_dotted(document, key, None if value is None else get_dotted(override_tables, key))
    tables = resolve_paths(canonical_tables(document.unwrap()), target.parent)
    for key, value in _layout_edits(tables, best).items():
        _set_dotted(document, key, value)
    return document.as_string()


def _layout_edits(tables: Mapping[str, Any], best: Plan) -> dict[str, Any]:
    """Return the minimal edits that apply the layout; None removes a key."""
    layout, parallelism = get_layout(best), best.parallelism
    edits: dict[str, Any] = {
        f"parallelism.{name}": None
        for name in tables.get("parallelism", {})
        if name not in parallelism.model_fields_set
    }
    edits |= layout_overrides(best, layout)
    layer_rules = [rule.model_dump(exclude_unset=True) for rule in parallelism.layers]
    if layer_rules != tables.get("parallelism", {}).get("layers", []):
        edits["parallelism.layers"] = layer_rules or None
    edits |= {key: None for key in ("title", "description") if not getattr(best, key)}
    edits = {
        key: list(value) if isinstance(value, tuple) else value for key, value in edits.items()
    }
    # Omit each new key whose absence gives the same plan.
    expected_dump = Plan.from_mapping(tables, edits).model_dump()
    for key in LAYOUT_KEYS.values():
        is_default = edits[key] == _DEFAULT_SETTINGS[key] or key == LAYOUT_KEYS["data"]
        if is_default and get_dotted(tables, key) is None and key != LAYOUT_KEYS["micro"]:
            with suppress(PlanError):  # a library's default may differ
                if Plan.from_mapping(tables, edits | {key: None}).model_dump() == expected_dump:
                    edits[key] = None
    edits = {key: value for key, value in edits.items() if value != get_dotted(tables, key)}
    # Bounds on the old layout's prediction would fail `simulate check`.
    return edits | {"expect": None} if edits else edits


def _set_dotted(document: MutableMapping[str, Any], key: str, value: Any) -> None:
    """Set or remove a dotted key, under the alias that the document uses for it."""
    *path, name = key.split(".")
    table = document
    for part in path:
        if part not in table:
            if value is None:
                return
            table[part] = {}
        table = table[part]
    names = (spelling.rpartition(".")[2] for spelling in key_and_aliases(key))
    name = next((alias for alias in names if alias in table), name)
    if value is not None:
        table[name] = value
    elif name in table:
        del table[name]


def _rebase_paths(document: Any, tables: Mapping[str, Any], source: Path, target: Path) -> None:
    """Make the document's relative paths start from `target` instead of `source`."""
    if source.resolve() == target.resolve():
        return
    tables = canonical_tables(tables)
    # The paths are exactly the strings that resolving changes.
    resolved = resolve_paths(tables, source.resolve())
    for key_path, path in list(_iter_changed_strings(tables, resolved)):
        with suppress(ValueError):  # Windows has no relative path to another drive
            path = Path(os.path.relpath(path, target.resolve())).as_posix()  # noqa: PLW2901
        if all(isinstance(part, str) for part in key_path):
            _set_dotted(document, ".".join(key_path), path)
            continue
        table = document
        for part in key_path[:-1]:
            table = table[part]
        table[key_path[-1]] = path


def _iter_changed_strings(old: Any, new: Any, key_path: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield the key path and new value of each string that differs in two tables."""
    if isinstance(old, Mapping):
        for name in old:
            yield from _iter_changed_strings(old[name], new[name], (*key_path, name))
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _iter_changed_strings(*pair, (*key_path, index))
    elif isinstance(old, str) and old != new:
        yield key_path, new
