"""Resolve, list and hash the files that a plan refers to."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rehearsal.parsing.text_files import PinnedFile, decode_text, pin_file, read_bytes
from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.key_aliases import canonical_key, resolve_aliases
from rehearsal.simulator.planning.model_setup.model_source import resolve_config_path
from rehearsal.simulator.planning.sections.training import is_model_path
from rehearsal.simulator.planning.text.file_reader import remove_fence
from rehearsal.simulator.planning.text.toml_positions import split_key

RawSections = dict[str, Any]
_PathTransform = Callable[[str], str]


def _is_always_path(_: str) -> bool:
    return True


_PATH_KEYS: Mapping[str, Any] = {
    "model": {"file": _is_always_path},
    "training": {"reference_model": is_model_path},
    "synchronization": {"server_device": is_toml_path},
    "rollout": {"lengths_file": _is_always_path},
    "cluster": {
        "device": is_toml_path,
        "profile": is_toml_path,
        "topology_file": _is_always_path,
        "groups": [{"device": is_toml_path}],
        "stragglers": [{"device": is_toml_path}],
        "network": {"file": _is_always_path},
        "background": [{"plan": _is_always_path}],
    },
}
"""The keys that can name a file, nested as in a plan, each with a test of whether a value does."""

_MAX_FILE_SIZE = "100 MB"  # more than any reader of these files accepts
_MAX_REFERRING_SIZE = "1 MB"  # of a file without the suffix .toml, which may be a plan or a log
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
        path = split_key(canonical_key(key))
        nested: Any = value
        for part in reversed(path):
            nested = [nested] if isinstance(part, int) else {part: nested}
        nested = map_paths(nested, resolve)
        for part in path:
            nested = nested[0] if isinstance(part, int) else nested[part]
        resolved[key] = nested
    return resolved


def with_file_digests(tables: Mapping[str, Any]) -> RawSections:
    """Return a plan's sections with each file path replaced by a hash of its contents."""
    return map_paths(tables, _file_digest)


def referenced_files(tables: Mapping[str, Any]) -> list[str]:
    """Return the paths of all files that a plan's sections refer to."""
    return _list_paths(tables, _PATH_KEYS)


def _list_paths(table: Any, path_keys: Mapping[str, Any]) -> list[str]:
    """Return the paths in a table, which may be raw or validated."""
    values = table if isinstance(table, Mapping) else getattr(table, "__dict__", {})
    paths = []
    for name, entry in path_keys.items():
        if (value := values.get(name)) is None:
            continue
        if callable(entry):
            paths += [value] if isinstance(value, str) and entry(value) else []
        elif isinstance(entry, dict):
            paths += _list_paths(value, entry)
        elif isinstance(value, list | tuple):
            paths += [path for item in value for path in _list_paths(item, entry[0])]
    return paths


def has_files(tables: Mapping[str, Any]) -> bool:
    """Return whether a plan's sections refer to any file."""
    return bool(referenced_files(tables))


def snapshot_files(tables: Mapping[str, object]) -> tuple[PinnedFile, ...]:
    """Snapshot the files that a plan refers to, so that it can read them after deletion."""
    snapshots = []
    for name in referenced_files(tables):
        with suppress(OSError, ValueError):
            snapshots.append(pin_file(Path(resolve_config_path(name)), _MAX_FILE_SIZE))
    return tuple(snapshots)


def with_nested_files(names: Iterable[str]) -> list[Path]:
    """Return the absolute paths of these files, and of all that they refer to."""
    files: dict[str, Path] = {}
    pending = list(names)
    while pending:
        path = Path(resolve_config_path(pending.pop()))
        with suppress(OSError, ValueError):  # it is no file, or too large to refer to others
            if path.is_file() and os.path.realpath(path) not in files:
                files[os.path.realpath(path)] = path.absolute()
                max_size = _MAX_FILE_SIZE if is_toml_path(path.name) else _MAX_REFERRING_SIZE
                pending += _nested_references(read_bytes(path, max_size), path.parent)
    return list(files.values())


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
    """Return the files that a profile, a device file or a plan refers to."""
    try:
        sections = resolve_aliases(parse_toml_cached(remove_fence(decode_text(content))))
    except (PlanError, ValueError, RecursionError):
        return []
    base = str(sections.get("base"))
    names = list(dict.fromkeys(referenced_files(resolve_paths(sections, folder))))
    if is_toml_path(base):
        names.append(base)
    return names


def map_paths(mapping: Mapping[str, Any], transform: _PathTransform) -> RawSections:
    """Return a copy of `mapping` with `transform` applied to every file path."""
    return dict(_map_table(mapping, _PATH_KEYS, transform))


def _map_table(table: Any, path_keys: Mapping[str, Any], transform: _PathTransform) -> Any:
    """Transform the paths in a table. Values of another type stay, for validation to report."""
    if not isinstance(table, Mapping):
        return table
    mapped = dict(table)
    for name, entry in path_keys.items():
        value = table.get(name)
        if callable(entry):
            if isinstance(value, str) and entry(value):
                mapped[name] = transform(value)
        elif isinstance(entry, list):
            if isinstance(value, list | tuple):
                mapped[name] = [_map_table(item, entry[0], transform) for item in value]
        elif name in table:
            mapped[name] = _map_table(value, entry, transform)
    return mapped
