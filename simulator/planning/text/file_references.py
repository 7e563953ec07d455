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
from rehearsal.simulator.planning.tables.key_aliases import canonical_key
from rehearsal.simulator.planning.tables.training import is_model_path
from rehearsal.topologies.profile_file import is_toml_path, parse_toml_cached
from rehearsal.topologies.text_files import PinnedFile, decode_text, pin_file, read_bytes
from rehearsal.topologies.toml_section import Section

RawSections = dict[str, Any]
_PathTransform = Callable[[str], str]
_SECTIONS_WITH_FILES = ("model", "training", "synchronization", "rollout", "cluster")
_MAX_FILE_SIZE = "100 MB"  # more than any reader of these files accepts
_MAX_REFERENCE_DEPTH = 4  # files can refer to files; this bounds a cycle


def resolve_paths(mapping: Mapping[str, Any], folder: Path) -> RawSections:
    """Return a plan's raw sections with their file paths resolved against `folder`."""
    return map_paths(mapping, lambda name: os.fspath(folder.absolute() / name))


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
        resolved[key] = reduce(getitem, path, map_paths(nested, resolve))
    return resolved


def with_file_digests(tables: Mapping[str, Any]) -> RawSections:
    """Return a plan's sections with each file path replaced by a hash of its contents."""
    return map_paths(tables, _file_digest)


def referenced_files(tables: Mapping[str, Any]) -> list[str]:
    """Return the paths of all files that a plan's sections refer to."""
    paths: list[str] = []

    def collect_path(name: str) -> str:
        paths.append(name)
        return name

    map_paths(tables, collect_path)
    return paths


def has_files(tables: Mapping[str, Any]) -> bool:
    """Return whether a plan's sections refer to any file."""
    return bool(referenced_files(tables))


def section_files(name: str, table: object) -> tuple[str, ...]:
    """Return the file paths that one validated plan section refers to."""
    if name not in _SECTIONS_WITH_FILES or not isinstance(table, Section):
        return ()
    # Every `Plan.replace` gets here, and `vars` is much faster than `model_dump`.
    values = dict(vars(table))
    if name == "cluster":
        values["network"] = values["network"] and vars(values["network"])
        for key in ("stragglers", "background"):
            values[key] = [vars(entry) for entry in values[key]]
    return tuple(referenced_files({name: values}))


def snapshot_files(tables: Mapping[str, object]) -> tuple[PinnedFile, ...]:
    """Snapshot the files that a plan refers to, so that it can read them after deletion."""
    snapshots = []
    names = [file for key in _SECTIONS_WITH_FILES for file in section_files(key, tables.get(key))]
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
    if depth < _MAX_REFERENCE_DEPTH and is_toml_path(name):
        for nested_path in _nested_references(content, Path(name).parent):
            digest.update(_file_digest(nested_path, depth + 1).encode())
    return digest.hexdigest()


def _nested_references(content: bytes, folder: Path) -> list[str]:
    """Return the files that a calibration profile or a background job's plan refers to."""
    try:
        sections = parse_toml_cached(decode_text(content))
    except (ValueError, RecursionError):
        return []
    base = str(sections.get("base"))
    names = referenced_files(resolve_paths(sections, folder))
    return [*dict.fromkeys(names), *[base] * is_toml_path(base)]


def map_paths(mapping: Mapping[str, Any], transform: _PathTransform) -> RawSections:
    """Return a copy of `mapping` with `transform` applied to every file path."""
    content = dict(mapping)
    if "model" in content:
        content["model"] = _transform_string_value(content["model"], "file", transform)
    training = content.get("training")
    reference = training.get("reference_model") if isinstance(training, Mapping) else None
    if isinstance(reference, str) and is_model_path(reference):
        content["training"] = _transform_string_value(training, "reference_model", transform)
    if "synchronization" in content:
        section = content["synchronization"]
        content["synchronization"] = _transform_if_path(section, "server_device", transform)
    if "rollout" in content:
        content["rollout"] = _transform_string_value(content["rollout"], "lengths_file", transform)
    cluster = content.get("cluster")
    if not isinstance(cluster, Mapping):
        return content
    cluster = dict(cluster)
    for key in ("device", "profile"):
        cluster = _transform_if_path(cluster, key, transform)
    cluster = _transform_string_value(cluster, "topology_file", transform)
    content["cluster"] = cluster
    stragglers = cluster.get("stragglers")
    if isinstance(stragglers, list | tuple):
        cluster["stragglers"] = [
            _transform_if_path(entry, "device", transform) for entry in stragglers
        ]
    if "network" in cluster:
        cluster["network"] = _transform_string_value(cluster["network"], "file", transform)
    jobs = cluster.get("background")
    if isinstance(jobs, list | tuple):
        cluster["background"] = [_transform_string_value(job, "plan", transform) for job in jobs]
    return content


def _transform_if_path(section: Any, key: str, transform: _PathTransform) -> Any:
    """Transform the value of `key` if it is a file path and not a catalogue name."""
    name = section.get(key) if isinstance(section, Mapping) else None
    is_file = isinstance(name, str) and is_toml_path(name)
    return _transform_string_value(section, key, transform) if is_file else section


def _transform_string_value(section: Any, key: str, transform: _PathTransform) -> Any:
    if not isinstance(section, Mapping) or not isinstance(section.get(key), str):
        return section
    return {**section, key: transform(section[key])}
