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

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    NODES_KEY,
    Layout,
    get_layout,
    layout_overrides,
)
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.key_aliases import key_and_aliases, resolve_aliases
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, is_kind
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.short_keys import IndexedKey, parse_indexed_key
from rehearsal.simulator.planning.text.file_references import resolve_paths
from rehearsal.simulator.planning.text.overrides import (
    apply_overrides,
    nest_overrides,
    overrides_from_mapping,
)
from rehearsal.simulator.planning.text.toml_positions import split_key
from rehearsal.simulator.planning.text.toml_writer import to_written_tables
from rehearsal.simulator.planning.text.unknown_keys import join_key
from rehearsal.simulator.planning.variants import GPUS_KEY, GROUPS_KEY

_DEFAULT_SETTINGS = Layout(1, 1, 1, 1, 1, 1, 1, batch_balance="even").settings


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
    override_sections = nest_overrides({k: v for k, v in overrides.items() if "[" not in k})
    _rebase_paths(override_sections, override_sections, Path(), target.parent)
    for key, value in _list_implied_edits(document.unwrap(), overrides).items():
        _set_dotted_key(document, key, value)
    for key, value in overrides.items():
        if is_kind(key, value):
            continue
        written = get_by_dotted_key(override_sections, key)
        if indexed := parse_indexed_key(key):
            written = _rebase_indexed_value(indexed, value, target.parent)
        _set_dotted_key(document, key, None if value is None else to_written_tables(written))
    for key, value in _list_group_edits(document.unwrap(), best).items():
        _set_dotted_key(document, key, value)
    plan_sections = resolve_paths(resolve_aliases(document.unwrap()), target.parent)
    for key, value in _layout_edits(plan_sections, best).items():
        _set_dotted_key(document, key, value)
    return document.as_string()


def _rebase_indexed_value(key: IndexedKey, value: Any, target: Path) -> Any:
    """Return the value of an override in an array of tables, with paths from `target`."""
    first = key._replace(position=0).dotted
    sections = nest_overrides({first: value})
    _rebase_paths(sections, sections, Path(), target)
    return get_by_dotted_key(sections, first)


def _list_group_edits(tables: Mapping[str, Any], best: Plan) -> dict[str, Any]:
    """Return the edits that give a file the groups of `best`, which may be resized or gone."""
    written = get_by_dotted_key(resolve_aliases(tables), GROUPS_KEY)
    if not written:
        return {}
    if not best.cluster.groups:
        return {GROUPS_KEY: None}
    edits: dict[str, Any] = dict.fromkeys(["cluster.device", NODES_KEY, GPUS_KEY])
    for index, (table, group) in enumerate(zip(written, best.cluster.groups, strict=True)):
        if table.get("nodes") != group.nodes:
            edits[f"{GROUPS_KEY}[{index}].nodes"] = group.nodes
    return edits


def _list_implied_edits(tables: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that change with a kind of parallelism, or with the size of the job."""
    before = resolve_aliases(tables)
    after, _ = apply_overrides(before, overrides_from_mapping(overrides))
    keys = [GPUS_KEY, NODES_KEY, "cluster.sites.nodes"]
    if GROUPS_KEY in overrides:
        keys.append("cluster.device")
    if is_kind(KIND_KEY, overrides.get(KIND_KEY)):
        keys += (f"{KIND_KEY}.{name}" for name in {**before.get(KIND_KEY, {}), **after[KIND_KEY]})
    values = {key: get_by_dotted_key(after, key) for key in keys}
    return {key: value for key, value in values.items() if value != get_by_dotted_key(before, key)}


def _layout_edits(plan_sections: Mapping[str, Any], best: Plan) -> dict[str, Any]:
    """Return the fewest plan key edits that apply the layout of `best`; None removes a key."""
    layout = get_layout(best)
    parallelism = best.parallelism
    edits: dict[str, Any] = {
        f"parallelism.{name}": None
        for name in plan_sections.get("parallelism", {})
        if name not in parallelism.model_fields_set
    }
    edits |= layout_overrides(best, layout)
    layer_rules = [rule.model_dump(exclude_unset=True) for rule in parallelism.layers]
    if layer_rules != plan_sections.get("parallelism", {}).get("layers", []):
        edits["parallelism.layers"] = layer_rules or None
    edits |= {key: None for key in ("title", "description") if not getattr(best, key)}
    edits = {
        key: list(value) if isinstance(value, tuple) else value for key, value in edits.items()
    }
    # Omit each new key whose absence gives the same plan.
    expected_dump = Plan.from_mapping(plan_sections, edits).model_dump()
    for key in (key for key in _DEFAULT_SETTINGS if key in edits):
        is_default = edits[key] == _DEFAULT_SETTINGS[key] or key == LAYOUT_KEYS["data"]
        if (
            is_default
            and get_by_dotted_key(plan_sections, key) is None
            and key != LAYOUT_KEYS["micro"]
        ):
            with suppress(PlanError):  # a library's default may differ
                if (
                    Plan.from_mapping(plan_sections, edits | {key: None}).model_dump()
                    == expected_dump
                ):
                    edits[key] = None
    edits = {
        key: value for key, value in edits.items() if value != get_by_dotted_key(plan_sections, key)
    }
    # Bounds on the old layout's prediction would fail `simulate check`.
    return edits | {"expect": None} if edits else edits


def _set_dotted_key(document: MutableMapping[str, Any], key: str, value: Any) -> None:
    """Set or remove a dotted key, under the alias that the document uses for it."""
    *path, name = split_key(key) if "[" in key else key.split(".")
    section: Any = document
    for part in path:
        if isinstance(part, str) and part not in section:
            if value is None:
                return
            section[part] = {}
        section = section[part]
    if isinstance(name, int):  # a whole table of an array
        if value is None:
            del section[name]
        else:
            section[name] = value
        return
    aliases = (spelling.rpartition(".")[2] for spelling in key_and_aliases(key))
    name = next((alias for alias in aliases if alias in section), name)
    if value is not None:
        section[name] = value
    elif name in section:
        del section[name]


def _rebase_paths(
    document: Any, plan_sections: Mapping[str, Any], source: Path, target: Path
) -> None:
    """Make the document's relative paths start from `target` instead of `source`."""
    if source.resolve() == target.resolve():
        return
    plan_sections = resolve_aliases(plan_sections)
    # The paths are exactly the strings that resolving changes.
    resolved = resolve_paths(plan_sections, source.resolve())
    for key_path, path in list(_iter_changed_strings(plan_sections, resolved)):
        with suppress(ValueError):  # Windows has no relative path to another drive
            path = Path(os.path.relpath(path, target.resolve())).as_posix()  # noqa: PLW2901
        _set_dotted_key(document, join_key(*key_path), path)


def _iter_changed_strings(old: Any, new: Any, key_path: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield the key path and new value of each string that differs in two nested mappings."""
    if isinstance(old, Mapping):
        for name in old:
            yield from _iter_changed_strings(old[name], new[name], (*key_path, name))
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _iter_changed_strings(*pair, (*key_path, index))
    elif isinstance(old, str) and old != new:
        yield key_path, new
