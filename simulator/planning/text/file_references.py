"""Resolve, list and hash the files that a plan refers to."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

from rehearsal.simulator.planning.model_source import resolve_config_path
from rehearsal.simulator.planning.tables.aliases import canonical_key
from rehearsal.topologies.profile_file import is_file_name, parse_toml_cached
from rehearsal.topologies.section import Section
from rehearsal.topologies.text_files import PinnedFile, decode_text, pin_file, read_bytes

Tables = dict[str, Any]
_PathTransform = Callable[[str], str]
_TABLES_WITH_FILES = ("model", "synchronization", "cluster")
_MAX_FILE_SIZE = "100 MB"  # more than any reader of these files accepts
_MAX_REFERENCE_DEPTH = 4  # files can refer to files; this bounds a cycle


def resolve_paths(mapping: Mapping[str, Any], folder: Path) -> Tables:
    """Return a plan's raw tables with their file paths resolved against `folder`."""
    return _map_paths(mapping, lambda name: os.fspath(folder.absolute() / name))


def resolve_override_paths(overrides: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Resolve the file paths in dotted-key overrides against `folder`.

    A file that exists only in the working directory is still found there.
    """

    def resolve(name: str) -> str:
        resolved_path = os.fspath(folder.absolute() / name)
        exists_only_in_cwd = os.path.exists(name) and not os.path.exists(resolved_path)  # noqa: PTH110
        return name if exists_only_in_cwd else resolved_path

    resolved = {}
    for key, value in overrides.items():
        path = canonical_key(key).split(".")
        nested = reduce(lambda inner, part: {part: inner}, reversed(path), value)
        resolved[key] = reduce(getitem, path, _map_paths(nested, resolve))
    return resolved


def with_file_digests(tables: Mapping[str, Any]) -> Tables:
    """Return the tables with each file path replaced by a hash of its contents."""
    return _map_paths(tables, _file_digest)


def referenced_files(tables: Mapping[str, Any]) -> list[str]:
    """Return the paths of all files that a plan's tables refer to."""
    names: list[str] = []

    def collect(name: str) -> str:
        names.append(name)
        return name

    _map_paths(tables, collect)
    return names


def has_files(tables: Mapping[str, Any]) -> bool:
    """Return whether the tables refer to any file."""
    return bool(referenced_files(tables))


def section_files(name: str, table: object) -> tuple[str, ...]:
    """Return the paths that the validated table `name` refers to."""
    if name not in _TABLES_WITH_FILES or not isinstance(table, Section):
        return ()
    # Every `Plan.replace` gets here, and `vars` is much faster than `model_dump`.
    values = dict(vars(table))
    if name == "cluster":
        values["network"] = values["network"] and vars(values["network"])
        for key in ("stragglers", "background"):
            values[key] = [vars(entry) for entry in values[key]]
    return tuple(referenced_files({name: values}))


def snapshot_files(tables: Mapping[str, object]) -> tuple[PinnedFile, ...]:
    """Keep the files that validated tables refer to readable after their deletion."""
    snapshots = []
    names = [file for key in _TABLES_WITH_FILES for file in section_files(key, tables.get(key))]
    for name in names:
        with suppress(OSError, ValueError):
            snapshots.append(pin_file(Path(resolve_config_path(name)), _MAX_FILE_SIZE))
    return tuple(snapshots)


def _file_digest(name: str, depth: int = 0) -> str:
    """Hash a file and the files it refers to; return its name if it is unreadable."""
    try:
        content = read_bytes(Path(resolve_config_path(name)), _MAX_FILE_SIZE)
    except (OSError, ValueError):
        return name
    digest = hashlib.sha256(content)
    if depth < _MAX_REFERENCE_DEPTH and is_file_name(name):
        for nested_path in _nested_references(content, Path(name).parent):
            digest.update(_file_digest(nested_path, depth + 1).encode())
    return digest.hexdigest()


def _nested_references(content: bytes, folder: Path) -> list[str]:
    """Return the files that a profile (its base) or a background plan refers to."""
    try:
        tables = parse_toml_cached(decode_text(content))
    except (ValueError, RecursionError):
        return []
    base = str(tables.get("base"))
    names = referenced_files(resolve_paths(tables, folder))
    return [*dict.fromkeys(names), *[base] * is_file_name(base)]


def _map_paths(mapping: Mapping[str, Any], transform: _PathTransform) -> Tables:
    """Return a copy of `mapping` with `transform` applied to every file path."""
    content = dict(mapping)
    if "model" in content:
        content["model"] = _map_key(content["model"], "file", transform)
    if "synchronization" in content:
        table = content["synchronization"]
        content["synchronization"] = _map_if_path(table, "server_device", transform)
    cluster = content.get("cluster")
    if not isinstance(cluster, Mapping):
        return content
    cluster = dict(cluster)
    for key in ("device", "profile"):
        cluster = _map_if_path(cluster, key, transform)
    cluster = _map_key(cluster, "topology_file", transform)
    content["cluster"] = cluster
    stragglers = cluster.get("stragglers")
    if isinstance(stragglers, list | tuple):
        cluster["stragglers"] = [_map_if_path(entry, "device", transform) for entry in stragglers]
    if "network" in cluster:
        cluster["network"] = _map_key(cluster["network"], "file", transform)
    jobs = cluster.get("background")
    if isinstance(jobs, list | tuple):
        cluster["background"] = [_map_key(job, "plan", transform) for job in jobs]
    return content


def _map_if_path(table: Any, key: str, transform: _PathTransform) -> Any:
    """Transform the value of `key` if it is a file path and not a catalogue name."""
    name = table.get(key) if isinstance(table, Mapping) else None
    is_file = isinstance(name, str) and is_file_name(name)
    return _map_key(table, key, transform) if is_file else table


def _map_key(table: Any, key: str, transform: _PathTransform) -> Any:
    if not isinstance(table, Mapping) or not isinstance(table.get(key), str):
        return table
    return {**table, key: transform(table[key])}
