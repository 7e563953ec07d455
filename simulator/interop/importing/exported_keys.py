"""Read back the plan keys that `simulate export` lists in comments, as no option states them."""

from __future__ import annotations

import re
from itertools import takewhile

from rehearsal.simulator.interop.conventions import (
    ASSUMED_KEYS_HEADER,
    DEEPSPEED_COMMENT_KEY,
    UNSET_VALUE,
)
from rehearsal.simulator.interop.importing.job_files import InputFile, JobFiles
from rehearsal.simulator.interop.importing.plan_builder import GROUPS_KEY, PlanBuilder
from rehearsal.simulator.planning.rules.validation import RUN_LENGTH_KEYS
from rehearsal.simulator.planning.text.overrides import to_overrides
from rehearsal.simulator.planning.text.size_overrides import count_nodes

_KEY_LINE = re.compile(r"  \w+(\.\w+)+ = .+")


def read_exported_keys(files: JobFiles, builder: PlanBuilder) -> None:
    """Set these keys as if the user had given them, but before those of `--set`."""
    is_exported = False
    unset_keys = set()
    for comments in map(_list_comments, files):
        if ASSUMED_KEYS_HEADER not in comments:
            continue
        is_exported = True
        lines = takewhile(_KEY_LINE.fullmatch, comments[comments.index(ASSUMED_KEYS_HEADER) + 1 :])
        for change in to_overrides([line.strip().replace(" = ", "=", 1) for line in lines]):
            if change.value == UNSET_VALUE:
                unset_keys.add(change.key)
            elif not _is_replaced(change.key, builder):
                builder.set(change.key, change.value, "from the exported file's comments")
    builder.user_keys = frozenset(builder.values) | unset_keys
    if builder.user_keys & {f"run.{name}" for name in RUN_LENGTH_KEYS} and is_exported:
        builder.user_keys |= {"run.steps"}  # the file's steps were derived from that length
    _follow_groups(builder)


def _follow_groups(builder: PlanBuilder) -> None:
    """Let stated groups decide the GPU type and the number of nodes, whatever the job says."""
    if groups := builder.values.get(GROUPS_KEY):
        builder.set("cluster.nodes", count_nodes({"groups": groups}), "the nodes of the groups")
        builder.user_keys |= {"cluster.device", "cluster.nodes"}


def _is_replaced(key: str, builder: PlanBuilder) -> bool:
    """Return whether the user has set another key that excludes this one."""
    if key.startswith("model."):
        return builder.has_user_model
    if key == GROUPS_KEY:
        return "cluster.device" in builder.user_keys
    if key == "cluster.device":
        return GROUPS_KEY in builder.user_keys
    if key == "rollout.lengths_file":
        return "rollout.response_length" in builder.user_keys
    is_length = key in {"rollout.response_length", "rollout.length_spread"}
    return is_length and "rollout.lengths_file" in builder.user_keys


def _list_comments(file: InputFile) -> list[str]:
    comments = file.content.get(DEEPSPEED_COMMENT_KEY)
    if isinstance(comments, list):
        return list(map(str, comments))
    return [line[2:] for line in file.text.splitlines() if line.startswith("# ")]
