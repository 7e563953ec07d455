"""Files of another kind that are given as plans: what they are, and where they go."""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.simulator.errors import Fault

_KINDS: tuple[tuple[str, str, str], ...] = (
    (
        r"\{",
        "is JSON, and a plan is TOML",
        (
            "`simulate import` makes a plan of a DeepSpeed JSON; a config.json of"
            ' Hugging Face goes into [model] as file = "config.json"'
        ),
    ),
    (
        r"#!",
        "is a script, and a plan is TOML",
        "`simulate import` makes a plan of a script that starts Megatron-LM",
    ),
    (
        r"#\s*(nccl-tests|nThread|Collective test)|.*NCCL version",
        "is a log of nccl-tests, and a plan is TOML",
        "`simulate calibrate --from-nccl-tests` fits links to it",
    ),
    (
        r"(?:[^=\[#,;\t]*+[,;\t]){2}",
        "is a table, and a plan is TOML",
        "a score file names it as table: `simulate score FILE`",
    ),
    (
        r"<system\b|<\?xml.*<system\b|.*nvidia-smi topo|(\x1b\[4m)?\s*GPU0\s",
        "describes a node, and a plan is TOML",
        "it goes into [cluster] of a plan as topology_file",
    ),
    (r"<", "is XML, and a plan is TOML", "a graph goes into [cluster.network] as file"),
    (
        r"(---|\w+:(\s|$))",
        "is YAML, and a plan is TOML",
        "`simulate init` writes a plan",
    ),
    (
        r"(import|from|def|class) \w+",
        "is Python, and a plan is TOML",
        (
            "from Python, `rehearsal.Plan.from_mapping` takes tables; `simulate import`"
            " reads torchtitan's TOMLs, not its configurations in Python"
        ),
    ),
)


_SCRIPT = _KINDS[1]
_OPTION = re.compile(r"^[ \t\w./-]{0,80}?--[a-z][\w-]*[ =\n]", re.MULTILINE)


def foreign_tables(tables: Mapping[str, object]) -> Fault | None:
    """What a TOML file is that is no plan, by its tables; None if that says nothing."""
    if {"job", "training"} <= tables.keys() and "cluster" not in tables:
        remedy = "`simulate import` makes a plan of it"
        return Fault("file", "is a configuration of torchtitan", remedy, 1, 1)
    return None


def foreign(text: str) -> Fault | None:
    """What a text is that is no TOML, by how it begins; None if that says nothing."""
    lines = (line.strip() for line in text.splitlines()[:20])
    begin = next((line for line in lines if line), "")
    for pattern, problem, remedy in _KINDS:
        if re.match(pattern, begin):
            return Fault("file", problem, remedy, 1, 1)
    if _OPTION.search(text):
        return Fault("file", *_SCRIPT[1:], 1, 1)
    return None
