"""Reads a plan file, with a helpful error if it cannot be read."""

from __future__ import annotations

import os
from pathlib import Path

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.text.hints import nearest
from rehearsal.topologies.text_files import decoded
from rehearsal.topologies.units import parse_quantity

_LARGEST_TEXT = "10 MB"
_LARGEST = int(parse_quantity(_LARGEST_TEXT, "B"))


def read_text(path: str | os.PathLike[str]) -> str:
    """Text of the file at `path`, without its byte-order mark.

    Raises:
        PlanError: there is no such file, it cannot be read, or it is no text.
    """
    source = os.fspath(path)
    try:
        with Path(path).open("rb") as file:
            content = file.read(_LARGEST + 1)
    except (OSError, ValueError) as error:
        raise PlanError([_unreadable(Path(path), error)], source) from None
    if len(content) > _LARGEST:
        problem = f"exceeds the size limit of {_LARGEST_TEXT} for a plan"
        raise PlanError([Fault("file", problem, "", 1, 1)], source)
    try:
        text = decoded(content)
    except UnicodeDecodeError as error:
        raise PlanError([_no_text(content, error)], source) from None
    if "\0" in text:
        raise PlanError([_no_text(content, None)], source)
    if not text.strip():
        remedy = "a plan needs the tables [model], [batch] and [cluster]"
        raise PlanError([Fault("file", "is empty", remedy, 1, 1)], source)
    return text


def _no_text(content: bytes, error: UnicodeDecodeError | None) -> Fault:
    """Fault of a file with a zero byte, or with one that its encoding has not."""
    offset = content.find(b"\0")
    what = "a zero byte"
    if offset < 0 and error is not None:
        offset, what = error.start, f"byte 0x{content[error.start]:02x}"
    before = content[:offset].decode("utf-8", errors="replace")
    line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
    problem = f"is not UTF-8 text: {what} at offset {offset}"
    return Fault("file", problem, "a plan is a TOML file", line, column)


def _unreadable(path: Path, error: OSError | ValueError) -> Fault:
    if isinstance(error, IsADirectoryError):
        plans = sorted(entry.name for entry in path.glob("*.toml"))
        remedy = f"choose a file in it: {', '.join(plans[:8])}" if plans else ""
        return Fault("file", "is a directory, not a plan", remedy, 1, 1)
    if isinstance(error, PermissionError):
        return Fault("file", "permission denied", "check the file's permissions", 1, 1)
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return Fault("file", "does not exist", _other_files(path), 1, 1)
    reason = error.strerror if isinstance(error, OSError) else str(error)
    return Fault("file", f"cannot be read: {reason}", "", 1, 1)


def _other_files(path: Path) -> str:
    """Plan in the folder of `path` that may have been meant."""
    try:
        plans = sorted(entry.name for entry in path.parent.glob("*.toml"))
        plans = [name for name in plans if name != "pyproject.toml"]
    except OSError:
        return ""
    stems = {Path(plan).stem: plan for plan in plans}
    if near := nearest(path.stem, stems):
        return f"did you mean '{path.parent / stems[near]}'?"
    return f"plans in that directory: {', '.join(plans[:8])}" if plans else ""
