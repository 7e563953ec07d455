"""Results of our own measurements as dated TOML files."""

from __future__ import annotations

import os
import sys
import tomllib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.text.dumping import toml_lines
from rehearsal.simulator.process.writing import write_text
from rehearsal.simulator.version import VERSION

FOLDER = Path(__file__).parents[1] / "measured"
FORMAT = 1  # of these files; earlier ones name none
PROGRAM = "python -m rehearsal.calibration.studies"
_CONDITIONS = ("date", "rehearsal", "python", "torch", "kernel", "cores")


class ResultsError(RehearsalError):
    """A file of results that cannot be read."""

    exit_code = 2


def head(title: str, arguments: str) -> list[str]:
    """The first lines of a file: what it is, when, and on what.

    Args:
        title: a sentence.
        arguments: of the program that writes it anew.
    """
    made = {
        "format": FORMAT,
        "date": datetime.now(tz=UTC).date().isoformat(),
        "rehearsal": VERSION,
        "python": sys.version.split()[0],
        "torch": version("torch"),
        "kernel": os.uname().release.partition("-")[0],
        "cores": len(os.sched_getaffinity(0)),
    }
    return [f"# {title}", f"# `{PROGRAM} {arguments}` writes this file.", *keys(made)]


def keys(values: Mapping[str, object]) -> list[str]:
    """Lines of keys and values."""
    return list(toml_lines(values))


def rows(entries: Iterable[Mapping[str, object]]) -> list[str]:
    """Lines of an array of tables."""
    listed = list(entries)
    return keys({"row": listed}) if listed else []


def write(path: str | Path, lines: Iterable[str]) -> None:
    """Write a file of results.

    Args:
        path: of the file, or its name in the folder of measurements.
        lines: of it.
    """
    target = path if isinstance(path, Path) else FOLDER / f"{path}.toml"
    write_text(target, "\n".join(lines) + "\n")


def read(path: Path) -> dict[str, Any]:
    """Content of a file that `write` wrote, of this version or an earlier one.

    Raises:
        ResultsError: it cannot be read, has no rows, or has a later format.
    """
    try:
        tables = tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ResultsError(f"{path}: {error.strerror or error}") from None
    except ValueError as error:
        raise ResultsError(f"{path}: not valid TOML: {error}") from None
    if tables.get("format", FORMAT) not in range(FORMAT + 1):
        problem = f"its format is {tables['format']!r}; this version reads {FORMAT}"
        raise ResultsError(f"{path}: {problem}")
    if not isinstance(tables.get("row"), list):
        raise ResultsError(f"{path}: not a study results file: it has no [[row]]")
    return tables


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Rows of a file; see `read`."""
    return list(read(path)["row"])


def conditions(tables: Mapping[str, Any]) -> str:
    """Date, versions and machine in the header of a file, on one line."""
    return ", ".join(f"{key} {tables[key]}" for key in _CONDITIONS if key in tables)
