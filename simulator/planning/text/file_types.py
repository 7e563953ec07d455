"""Recognize other file types that are passed as a plan, and explain their use."""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.simulator.errors import PlanIssue

_FILE_TYPE_PATTERNS: tuple[tuple[str, str, str], ...] = (
    (
        r"\{",
        "is JSON, but a plan must be TOML",
        (
            "convert a DeepSpeed config with `simulate import`, or reference a"
            ' Hugging Face config in [model] with file = "config.json"'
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
            "build a plan in Python with `rehearsal.Plan.from_mapping`; `simulate"
            " import` reads torchtitan's TOML configs, not its Python configs"
        ),
    ),
)


_SHELL_SCRIPT = _FILE_TYPE_PATTERNS[1]
_COMMAND_LINE_OPTION = re.compile(r"^[ \t\w./-]{0,80}?--[a-z][\w-]*[ =\n]", re.MULTILINE)


def detect_other_toml(tables: Mapping[str, object]) -> PlanIssue | None:
    """Return an issue if the tables are those of a torchtitan config."""
    if {"job", "training"} <= tables.keys() and "cluster" not in tables:
        hint = "convert it with `simulate import`"
        return PlanIssue("file", "is a torchtitan config, not a plan", hint, 1, 1)
    return None


def detect_other_file_type(text: str) -> PlanIssue | None:
    """Return an issue if the text starts like another known file type."""
    lines = (line.strip() for line in text.splitlines()[:20])
    first_line = next((line for line in lines if line), "")
    for pattern, problem, hint in _FILE_TYPE_PATTERNS:
        if re.match(pattern, first_line):
            return PlanIssue("file", problem, hint, 1, 1)
    if _COMMAND_LINE_OPTION.search(text):
        return PlanIssue("file", *_SHELL_SCRIPT[1:], 1, 1)
    return None
