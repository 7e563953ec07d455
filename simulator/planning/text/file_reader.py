"""Read a plan file, and explain why one is unreadable, oversized or of another file type."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

from rehearsal.parsing.name_matching import closest_name
from rehearsal.parsing.text_files import NotTextError, decode_text
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.examples import find_example_plans
from rehearsal.units import parse_quantity

_MAX_SIZE_TEXT = "10 MB"
_MAX_SIZE_BYTES = int(parse_quantity(_MAX_SIZE_TEXT, "B"))

_MARKDOWN_FENCE = re.compile(r"\s*```[^\n]*\n(.*\n)```\s*", re.DOTALL)

_FILE_TYPE_PATTERNS: tuple[tuple[str, str, str], ...] = (
    (
        r"\{",
        "is JSON, but a plan must be TOML",
        (
            "convert a DeepSpeed config with `simulate import`, or reference a Hugging Face config"
            ' in [model] with file = "config.json"'
        ),
    ),
    (
        r"#!",
        "is a script, but a plan must be TOML",
        "convert a Megatron-LM launch script with `simulate import`",
    ),
    (
        r"#\s*(nccl-tests|nThread|Collective test)|.*NCCL version",
        "is an nccl-tests log, but a plan must be TOML",
        "calibrate links from it with `simulate calibrate --from-nccl-tests`",
    ),
    (
        r"(?:[^=\[#,;\t]*+[,;\t]){2}",
        "is a CSV or TSV table, but a plan must be TOML",
        "reference it as table in a score file, and run `simulate score FILE`",
    ),
    (
        r"<system\b|<\?xml.*<system\b|.*nvidia-smi topo|(\x1b\[4m)?\s*GPU0\s",
        "is a node topology, but a plan must be TOML",
        "reference it in a plan as cluster.topology_file",
    ),
    (
        r"<",
        "is XML, but a plan must be TOML",
        "reference a network graph in a plan as cluster.network.file",
    ),
    (
        r"(---|\w+:(\s|$))",
        "is YAML, but a plan must be TOML",
        "convert a fine-tuning config with `simulate import`, or see `simulate init`",
    ),
    (
        r"(import|from|def|class) \w+",
        "is Python, but a plan must be TOML",
        (
            "build a plan in Python with `rehearsal.Plan.from_mapping`; `simulate import` reads"
            " torchtitan's TOML configs, not its Python configs"
        ),
    ),
)


_SHELL_SCRIPT = _FILE_TYPE_PATTERNS[1]
_COMMAND_LINE_OPTION = re.compile(r"^[ \t\w./-]{0,80}?--[a-z][\w-]*[ =\n]", re.MULTILINE)


def file_issue(problem: str, hint: str = "") -> PlanIssue:
    """Build the issue for a file as a whole, located at its start."""
    return PlanIssue("file", problem, hint, 1, 1)


def file_error(path: str | os.PathLike[str], problem: str, hint: str = "") -> PlanError:
    """Build the error for a file that cannot be used."""
    return PlanError([file_issue(problem, hint)], os.fspath(path))


def detect_torchtitan_config(tables: Mapping[str, object]) -> PlanIssue | None:
    """Return an error if the parsed TOML is a torchtitan config instead of a plan."""
    if {"job", "training"} <= tables.keys() and "cluster" not in tables:
        hint = "convert it with `simulate import`"
        return file_issue("is a torchtitan config, not a plan", hint)
    return None


def detect_other_file_type(text: str) -> PlanIssue | None:
    """Return an error if the text looks like JSON, YAML, a script or another non-plan file."""
    lines = (line.strip() for line in text.splitlines()[:20])
    first_line = next((line for line in lines if line), "")
    for pattern, problem, hint in _FILE_TYPE_PATTERNS:
        if re.match(pattern, first_line):
            return file_issue(problem, hint)
    if _COMMAND_LINE_OPTION.search(text):
        return file_issue(*_SHELL_SCRIPT[1:])
    return None


def remove_fence(text: str) -> str:
    r"""Remove the Markdown code fence around a text that was pasted from a page or a chat.

    >>> remove_fence("```toml\na = 1\n```")
    'a = 1\n'
    """
    match = _MARKDOWN_FENCE.fullmatch(text)
    return match[1] if match else text


def read_text(path: str | os.PathLike[str], errors: Literal["strict", "replace"] = "strict") -> str:
    """Return the text of a plan file; `errors` is that of `decode_text`.

    Raises:
        PlanError: If the file is missing, unreadable, empty or not UTF-8 text.
    """
    file_name = os.fspath(path)
    try:
        with Path(path).open("rb") as file:
            content = file.read(_MAX_SIZE_BYTES + 1)
    except (OSError, ValueError) as error:
        raise PlanError([_unreadable_issue(Path(path), error)], file_name) from None
    if len(content) > _MAX_SIZE_BYTES:
        problem = f"exceeds the size limit of {_MAX_SIZE_TEXT} for a plan"
        raise file_error(path, problem)
    try:
        text = remove_fence(decode_text(content, errors))
    except NotTextError as error:
        raise _locate_error(error, file_name) from None
    if errors == "strict" and "\0" in text:  # a program or an archive may be valid UTF-8
        raise _locate_error(NotTextError(text.partition("\0")[0]), file_name)
    if not text.strip():
        hint = "a plan needs the tables [model], [batch] and [cluster]"
        raise file_error(path, "is empty", hint)
    return text


def _locate_error(error: NotTextError, file_name: str) -> PlanError:
    return PlanError([PlanIssue("file", str(error), "", error.line, error.column)], file_name)


def _unreadable_issue(path: Path, error: OSError | ValueError) -> PlanIssue:
    if isinstance(error, IsADirectoryError):
        plans = sorted(entry.name for entry in path.glob("*.toml"))
        hint = f"choose a file in it: {', '.join(plans[:8])}" if plans else ""
        return file_issue("is a directory, not a plan", hint)
    if isinstance(error, PermissionError):
        return file_issue("permission denied", "check the file's permissions")
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return file_issue("does not exist", _suggest_plan_file(path))
    reason = error.strerror if isinstance(error, OSError) else str(error)
    return file_issue(f"cannot be read: {reason}")


def _suggest_plan_file(path: Path) -> str:
    """Suggest the example of that name, or a plan in the same folder that may be meant."""
    if (example := path.name.removesuffix(".toml")) in find_example_plans():
        file = f"{example}.toml"
        if Path(file).is_file():
            return f"did you mean '{file}'?"
        return f"`simulate init {example}` writes this example to {file}"
    try:
        plan_file_names = sorted(entry.name for entry in path.parent.glob("*.toml"))
        plan_file_names = [name for name in plan_file_names if name != "pyproject.toml"]
    except OSError:
        return ""
    plan_by_stem = {Path(plan).stem: plan for plan in plan_file_names}
    if closest := closest_name(path.stem, plan_by_stem):
        return f"did you mean '{path.parent / plan_by_stem[closest]}'?"
    return f"plans in that directory: {', '.join(plan_file_names[:8])}" if plan_file_names else ""
