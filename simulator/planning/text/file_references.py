"""Files that a plan names: found beside the plan, and part of what it says."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, reduce
from operator import getitem
from pathlib import Path
from typing import Any

from rehearsal.simulator.planning.model_source import config_file
from rehearsal.simulator.planning.tables.aliases import canonical_key
from rehearsal.topologies.profile_file import is_file_name, tables_of
from rehearsal.topologies.section import Section
from rehearsal.topologies.text_files import HeldFile, decoded, hold, read_bytes

Tables = dict[str, Any]
_Change = Callable[[str], str]
_NAMING = ("model", "synchronization", "cluster")  # the tables that can name files
_LARGEST = "100 MB"  # more than any reader of these files accepts
_DEEPEST = 4  # files that name files; bounds a cycle


def anchored(mapping: Mapping[str, Any], folder: Path) -> Tables:
    """A plan's tables with the files in them found from a folder.

    Args:
        mapping: tables by name, as TOML gives them, right or wrong.
        folder: of the plan.
    """
    return _replaced(mapping, lambda name: os.fspath(folder.absolute() / name))


def anchored_overrides(overrides: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Values by dotted key, with their files found from a folder.

    A file that exists only in the working directory is still found there.
    """

    def find(name: str) -> str:
        beside = os.fspath(folder.absolute() / name)
        is_elsewhere = os.path.exists(name) and not os.path.exists(beside)  # noqa: PTH110
        return name if is_elsewhere else beside

    found = {}
    for key, value in overrides.items():
        path = canonical_key(key).split(".")
        nested = reduce(lambda inner, part: {part: inner}, reversed(path), value)
        found[key] = reduce(getitem, path, _replaced(nested, find))
    return found


def fingerprinted(tables: Mapping[str, Any]) -> Tables:
    """Tables in which files stand by what they contain, not by their names."""
    return _replaced(tables, _digest)


def file_names(tables: Mapping[str, Any]) -> list[str]:
    """Files that a plan's tables name."""
    names: list[str] = []

    def note(name: str) -> str:
        names.append(name)
        return name

    _replaced(tables, note)
    return names


def has_files(tables: Mapping[str, Any]) -> bool:
    """Whether part of what tables say is in files, which may change."""
    return bool(file_names(tables))


def files_of(name: str, table: object) -> tuple[str, ...]:
    """Files that the validated table of a name names."""
    is_naming = name in _NAMING and isinstance(table, Section)
    return _files_of(name, table) if is_naming else ()


@lru_cache(maxsize=64)
def _files_of(name: str, table: Section) -> tuple[str, ...]:
    return tuple(file_names({name: table.model_dump()}))


def held_files(tables: Mapping[str, object]) -> tuple[HeldFile, ...]:
    """The files that validated tables name, kept readable even if they are deleted."""
    held = []
    for name in [file for key in _NAMING for file in files_of(key, tables.get(key))]:
        with suppress(OSError, ValueError):
            held.append(hold(Path(config_file(name)), _LARGEST))
    return tuple(held)


def _digest(name: str, depth: int = 0) -> str:
    """SHA-256 of a file and of those that it names; its name if it is unreadable."""
    try:
        content = read_bytes(Path(config_file(name)), _LARGEST)
    except (OSError, ValueError):
        return name
    digest = hashlib.sha256(content)
    if depth < _DEEPEST and is_file_name(name):
        for inner in _named_in(content, Path(name).parent):
            digest.update(_digest(inner, depth + 1).encode())
    return digest.hexdigest()


def _named_in(content: bytes, folder: Path) -> list[str]:
    """Files that a profile (its base) or the plan of a background job names."""
    try:
        tables = tables_of(decoded(content))
    except (ValueError, RecursionError):
        return []
    base = str(tables.get("base"))
    names = file_names(anchored(tables, folder))
    return [*dict.fromkeys(names), *[base] * is_file_name(base)]


def _replaced(mapping: Mapping[str, Any], change: _Change) -> Tables:
    """A copy of `mapping` with each name of a file in it changed."""
    content = dict(mapping)
    if "model" in content:
        content["model"] = _changed(content["model"], "file", change)
    if "synchronization" in content:
        table = content["synchronization"]
        content["synchronization"] = _moved(table, "server_device", change)
    cluster = content.get("cluster")
    if not isinstance(cluster, Mapping):
        return content
    cluster = dict(cluster)
    for key in ("device", "profile"):
        cluster = _moved(cluster, key, change)
    cluster = _changed(cluster, "topology_file", change)
    content["cluster"] = cluster
    slower = cluster.get("stragglers")
    if isinstance(slower, list | tuple):
        cluster["stragglers"] = [_moved(each, "device", change) for each in slower]
    if "network" in cluster:
        cluster["network"] = _changed(cluster["network"], "file", change)
    jobs = cluster.get("background")
    if isinstance(jobs, list | tuple):
        cluster["background"] = [_changed(job, "plan", change) for job in jobs]
    return content


def _moved(table: Any, key: str, change: _Change) -> Any:
    """A table in which `key` is changed if it names a file, not an entry."""
    name = table.get(key) if isinstance(table, Mapping) else None
    is_file = isinstance(name, str) and is_file_name(name)
    return _changed(table, key, change) if is_file else table


def _changed(table: Any, key: str, change: _Change) -> Any:
    if not isinstance(table, Mapping) or not isinstance(table.get(key), str):
        return table
    return {**table, key: change(table[key])}
