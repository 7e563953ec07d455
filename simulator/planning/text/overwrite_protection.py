"""Refuse an output that would replace an input, or another output."""

from __future__ import annotations

import os
from collections.abc import Hashable, Iterable
from pathlib import Path

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.text.file_references import with_nested_files

FilePath = str | os.PathLike[str]


def check_output_paths(inputs: Iterable[FilePath], *outputs: FilePath | None) -> None:
    """Raise `PlanError` if an output is one of these files, or if two outputs are one file."""
    role_by_file = dict.fromkeys(map(_identify, inputs), "an input")
    for path in _drop_unset(outputs):
        if os.path.exists(path) and not os.path.isfile(path):  # noqa: PTH110, PTH113 - never raise
            continue  # a pipe or a device
        file = _identify(path)
        if file in role_by_file:
            problem = f"cannot write {path}: the same path is used as {role_by_file[file]}"
            raise PlanError([PlanIssue("", problem, "name another output file")], "the request")
        role_by_file[file] = "another output"


def list_inputs(
    names: Iterable[FilePath | None], updated: Iterable[FilePath | None] = ()
) -> list[Path]:
    """Return the named files and all that they refer to, except those that are to be `updated`."""
    exempt = set(map(_identify, _drop_unset(updated)))
    files = with_nested_files(os.fspath(name) for name in _drop_unset(names))
    return [file for file in files if _identify(file) not in exempt]


def list_measurement_files(name: FilePath) -> list[FilePath]:
    """Return the traces in a folder, or else the name itself."""
    return [*Path(name).glob("*.json*")] if os.path.isdir(name) else [name]  # noqa: PTH112 - never raises


def _drop_unset(paths: Iterable[FilePath | None]) -> list[FilePath]:
    return [path for path in paths if path]


def _identify(path: FilePath) -> Hashable:
    """Return what all names of a file share, even where a file system ignores case."""
    try:
        status = Path(path).stat()
    except OSError:
        return os.path.realpath(path)
    return status.st_dev, status.st_ino
