"""The kinds of parallelism by name, as in `--over parallelism=data,fsdp,tensor`.

A kind gives all GPUs of the job to one axis, and replaces the plan's layout. Options of
`[parallelism]` that suit any layout stay, such as activation checkpointing and `balance`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import takewhile
from typing import Any

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import Section, format_value
from rehearsal.simulator.errors import PlanIssue, RehearsalError
from rehearsal.simulator.planning.model_setup.layer_settings import get_dense_linear
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.rules.model import check_model
from rehearsal.simulator.planning.rules.sharding import has_effect_at_zero_stage
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ALL, SIZE_NAMES, ParallelismSection

KIND_KEY = "parallelism"
KINDS: Mapping[str, Mapping[str, Any]] = {
    "data": {"zero": 0},
    "fsdp": {"zero": 3},
    "tensor": {"tensor": ALL, "zero": 0},
    "pipeline": {"pipeline": ALL, "zero": 0},
    "context": {"context": ALL, "zero": 0},
    "expert": {"expert": ALL, "zero": 0},
    "hybrid": {"zero": 0},
}
"""The keys of `[parallelism]` that each kind sets. `hybrid` also adds rules for some layers."""

_SYNONYMS = {
    "dp": "data",
    "ddp": "data",
    "zero3": "fsdp",
    "zero-3": "fsdp",
    "tp": "tensor",
    "pp": "pipeline",
    "cp": "context",
    "ep": "expert",
}
_SIZE_OPTIONS = frozenset(
    {"shard", "order", "site_axis", "sequence", "async_tensor", "distribute_saved_activations"}
    | {"schedule", "virtual_stages", "stages", "memory_limit", "overlap_passes", "scatter_sends"}
    | {"expert_tensor", "expert_imbalance", "expert_neighbours", "expert_nodes"}
)
"""The options that were chosen for the plan's own sizes, and that many others do not allow."""
_OTHER_LAYOUT_KEYS = frozenset({"batch.micro", "rollout.gpus", "rollout.tensor"})
_RULE_SELECTORS = ("match", "blocks", "stage_blocks")


def is_kind(key: str, value: object) -> bool:
    """Return whether an override names a kind, instead of giving the whole table."""
    return key == KIND_KEY and value is not None and not isinstance(value, Mapping | Section)


def find_kind(name: object) -> str | None:
    """Return the kind that a name stands for, or None.

    >>> find_kind("FSDP"), find_kind("tp"), find_kind("model")
    ('fsdp', 'tensor', None)
    """
    lowered = str(name).strip().lower()
    return lowered if lowered in KINDS else _SYNONYMS.get(lowered)


def is_layout_key(key: str) -> bool:
    """Return whether a dotted key only says how the GPUs share the work of a job."""
    return key.partition(".")[0] == KIND_KEY or key in _OTHER_LAYOUT_KEYS


def unknown_kind_issue(name: object) -> PlanIssue:
    """Build the error for a name that is no kind."""
    problem = f"unknown kind of parallelism {format_value(name)}"
    return PlanIssue(KIND_KEY, problem, format_choices(str(name), [*KINDS]))


def replace_layout(tables: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Return the `[parallelism]` table of a plan's unvalidated tables, with a kind's layout."""
    written = tables.get(KIND_KEY)
    table = keep_general_options(written, kind) if isinstance(written, Mapping) else {}
    if kind == "hybrid":
        names = _list_final_dense_layers(tables.get("model"))
        rules = [{"match": name, "split": "neurons"} for name in names]
        table["layers"] = [*rules, *table.get("layers", ())]
    return table | dict(KINDS[kind])


def keep_general_options(table: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Return the keys of a `[parallelism]` table that stay if a kind replaces its layout."""
    kept = {}
    for name, value in table.items():
        is_layout = name in SIZE_NAMES or name in _SIZE_OPTIONS or name == "zero"
        if not is_layout and has_effect_at_zero_stage(name, KINDS[kind]["zero"]):
            kept[name] = value
    rules = kept.get("layers")
    if isinstance(rules, list | tuple) and all(isinstance(rule, Mapping) for rule in rules):
        del kept["layers"]
        if checkpointing := [_keep_checkpointing(rule) for rule in rules if "recompute" in rule]:
            kept["layers"] = checkpointing
    return kept


def list_dropped_options(parallelism: ParallelismSection, kinds: Iterable[str]) -> list[str]:
    """Return the written options, other than sizes and the ZeRO stage, that no kind keeps."""
    table = parallelism.model_dump(exclude_unset=True, exclude_defaults=True, exclude_none=True)
    kept = {name for kind in kinds for name in keep_general_options(table, kind)}
    return [name for name in table if name not in {*kept, *SIZE_NAMES, "zero"}]


def _keep_checkpointing(rule: Mapping[str, Any]) -> dict[str, Any]:
    return {name: rule[name] for name in (*_RULE_SELECTORS, "recompute") if name in rule}


def _list_final_dense_layers(table: object) -> list[str]:
    """Return patterns for the fully connected layers that end a model.

    If there are none, the pattern matches the last layer, and the plan's validation says why that
    cannot be split. The first layer stays data parallel, as the split layers need its samples.
    """
    with suppress(ValueError, RehearsalError):  # the plan's validation reports an invalid model
        section = ModelSection.model_validate(table)
        if not any(check_model(section)):
            layers = build_model(section).layers
            dense = [*takewhile(get_dense_linear, layers[:0:-1])][::-1]
            return [*dict.fromkeys(layer.name for layer in dense or layers[-1:])]
    return ["fc*"]
