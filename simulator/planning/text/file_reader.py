"""Read a plan file, and reject one that is unreadable, binary or oversized."""

from __future__ import annotations

import os
from pathlib import Path

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.text.suggestions import closest_name
from rehearsal.topologies.text_files import decode_text
from rehearsal.topologies.units import parse_quantity

_MAX_SIZE_TEXT = "10 MB"
_MAX_SIZE_BYTES = int(parse_quantity(_MAX_SIZE_TEXT, "B"))


def read_text(path: str | os.PathLike[str]) -> str:
    """Return the text of a plan file, without its byte-order mark.

    Raises:
        PlanError: If the file is missing, unreadable, empty or not UTF-8 text.
    """
    source = os.fspath(path)
    try:
        with Path(path).open("rb") as file:
            content = file.read(_MAX_SIZE_BYTES + 1)
    except (OSError, ValueError) as error:
        raise PlanError([_unreadable_issue(Path(path), error)], source) from None
    if len(content) > _MAX_SIZE_BYTES:
        problem = f"exceeds the size limit of {_MAX_SIZE_TEXT} for a plan"
        raise PlanError([PlanIssue("file", problem, "", 1, 1)], source)
    try:
        text = decode_text(content)
    except UnicodeDecodeError as error:
        raise PlanError([_encoding_issue(content, error)], source) from None
    if "\0" in text:
        raise PlanError([_encoding_issue(content, None)], source)
    if not text.strip():
        hint = "a plan needs the tables [model], [batch] and [cluster]"
        raise PlanError([PlanIssue("file", "is empty", hint, 1, 1)], source)
    return text


def _encoding_issue(content: bytes, error: UnicodeDecodeError | None) -> PlanIssue:
    """Locate the first zero byte or invalid UTF-8 byte of a file."""
    offset = content.find(b"\0")
    culprit = "a zero byte"
    if offset < 0 and error is not None:
        offset, culprit = error.start, f"byte 0x{content[error.start]:02x}"
    preceding_text = content[:offset].decode("utf-8", errors="replace")
    line, column = preceding_text.count("\n") + 1, len(preceding_text) - preceding_text.rfind("\n")
    problem = f"is not UTF-8 text: {culprit} at offset {offset}"
    return PlanIssue("file", problem, "a plan is a TOML file", line, column)


def _unreadable_issue(path: Path, error: OSError | ValueError) -> PlanIssue:
    if isinstance(error, IsADirectoryError):
        plans = sorted(entry.name for entry in path.glob("*.toml"))
        hint = f"choose a file in it: {', '.join(plans[:8])}" if plans else ""
        return PlanIssue("file", "is a directory, not a plan", hint, 1, 1)
    if isinstance(error, PermissionError):
        return PlanIssue("file", "permission denied", "check the file's permissions", 1, 1)
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return PlanIssue("file", "does not exist", _suggest_plan_file(path), 1, 1)
    reason = error.strerror if isinstance(error, OSError) else str(error)
    return PlanIssue("file", f"cannot be read: {reason}", "", 1, 1)


def _suggest_plan_file(path: Path) -> str:
    """Suggest a plan in the same folder that the user may have meant."""
    try:
        plans = sorted(entry.name for entry in path.parent.glob("*.toml"))
        plans = [name for name in plans if name != "pyproject.toml"]
    except OSError:
        return ""
    plan_by_stem = {Path(plan).stem: plan for plan in plans}
    if closest := closest_name(path.stem, plan_by_stem):
        return f"did you mean '{path.parent / plan_by_stem[closest]}'?"
    return f"plans in that directory: {', '.join(plans[:8])}" if plans else ""
