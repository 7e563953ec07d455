"""Read and write study results as dated TOML files."""

from __future__ import annotations

import os
import sys
import tomllib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.version import VERSION
from tools.data_folders import RESULTS_DIR

FORMAT_VERSION = 1  # earlier files have no `format` key
PROGRAM = "python -m tools.studies"
_ENVIRONMENT_KEYS = ("date", "rehearsal", "python", "torch", "kernel", "cores")


class ResultsError(RehearsalError):
    """A results file cannot be read."""

    exit_code = 2


def format_header(title: str, arguments: str) -> list[str]:
    """Format a file's title, the command that regenerates it, and the environment."""
    environment = {
        "format": FORMAT_VERSION,
        "date": datetime.now(tz=UTC).date().isoformat(),
        "rehearsal": VERSION,
        "python": sys.version.split()[0],
        "torch": version("torch"),
        "kernel": os.uname().release.partition("-")[0],
        "cores": count_usable_cores(),
    }
    return [f"# {title}", f"# `{PROGRAM} {arguments}` writes this file.", *format_keys(environment)]


def format_keys(values: Mapping[str, object]) -> list[str]:
    """Format key-value pairs as TOML lines."""
    return to_toml(values).split("\n")[:-1]


def format_rows(entries: Iterable[Mapping[str, object]]) -> list[str]:
    """Format records as TOML `[[row]]` entries."""
    row_list = list(entries)
    return ["", *format_keys({"row": row_list})] if row_list else []


def write(path: str | Path, lines: Iterable[str]) -> None:
    """Write a results file, given its path or its name in `RESULTS_DIR`."""
    target = path if isinstance(path, Path) else RESULTS_DIR / f"{path}.toml"
    write_text(target, "\n".join(lines) + "\n")


def read(path: Path) -> dict[str, Any]:
    """Read a results file of the current or an earlier format.

    Raises:
        ResultsError: The file is unreadable, has no rows, or has a newer format.
    """
    try:
        document = tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ResultsError(f"{path}: {error.strerror or error}") from None
    except ValueError as error:
        raise ResultsError(f"{path}: not valid TOML: {error}") from None
    if document.get("format", FORMAT_VERSION) not in range(FORMAT_VERSION + 1):
        message = f"its format is {document['format']!r}; this version reads {FORMAT_VERSION}"
        raise ResultsError(f"{path}: {message}")
    if not isinstance(document.get("row"), list):
        raise ResultsError(f"{path}: not a study results file: it has no [[row]]")
    return document


def format_environment(tables: Mapping[str, Any]) -> str:
    """Format the date, versions and machine of a file's header on one line."""
    return ", ".join(f"{key} {tables[key]}" for key in _ENVIRONMENT_KEYS if key in tables)
