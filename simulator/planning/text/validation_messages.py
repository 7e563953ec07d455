"""Convert pydantic validation errors into a problem and a hint.

Pydantic's own messages and class names never reach the user. This module has the messages that
depend on a plan's keys; `topologies` has the generic ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, get_args

from rehearsal.parsing.name_matching import MAX_LISTED_CHOICES, format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.parsing.validation_errors import explain_error
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.sections.section_registry import (
    ARRAY_TABLES,
    SECTIONS,
    strip_array_indices,
    table_keys,
)
from rehearsal.simulator.planning.sections.value_types import (
    EQUIVALENT_SETTINGS,
    UNSUPPORTED_VALUES,
)
from rehearsal.simulator.planning.text.synonyms import value_for_synonym
from rehearsal.simulator.planning.text.unknown_keys import (
    intended_key_at,
    join_key,
    unknown_key_issue,
)

if TYPE_CHECKING:
    from pydantic import ValidationError
    from pydantic_core import ErrorDetails

_EXAMPLE_BY_REQUIRED_KEY = {
    "stage_times.forward": 'forward = "18.5 ms"',
    "stage_times.backward_input": 'backward_input = "18.1 ms"',
    "stage_times.backward_weight": 'backward_weight = "9.3 ms"',
    "stage_times.transfer": 'transfer = "0.6 ms"',
    "rollout.prompts": "prompts = 128",
    "rollout.prompt_length": "prompt_length = 200",
    "rollout.max_response_length": "max_response_length = 8192",
    "device_step.time": 'time = "285.7 ms"',
    "model": '[model] with name = "gpt3-175b"',
    "batch": "[batch] with global = 1536 and micro = 2",
    "cluster": '[cluster] with device = "a100-sxm4-80gb", nodes and gpus_per_node',
    "collective": '[collective] with pattern = "all-reduce" and size = "64 MB"',
    "collective.pattern": 'pattern = "all-reduce"',
    "collective.size": 'size = "64 MB"',
    "similarity_search": "[similarity_search] with vectors, dimension, code_bytes,"
    " cells and probes",
    "similarity_search.vectors": "vectors = 1e9",
    "similarity_search.dimension": "dimension = 96",
    "similarity_search.code_bytes": "code_bytes = 8",
    "similarity_search.cells": "cells = 262144",
    "similarity_search.probes": "probes = 64",
    "batch.global": "global = 1536",
    "batch.micro": "micro = 2",
    "cluster.device": 'device = "a100-sxm4-80gb"',
    "cluster.groups.device": 'device = "a100-sxm4-80gb"',
    "cluster.groups.nodes": "nodes = 2",
    "cluster.network.link": 'link = "infiniband-hdr"',
    "cluster.sites.bandwidth": 'bandwidth = "400 Gbit/s"',
    "cluster.sites.latency": 'latency = "10 ms"',
    "cluster.pauses.every": 'every = "10 min"',
    "cluster.pauses.lasts": 'lasts = "2 s"',
    "cluster.network.degraded.link": 'link = ["host 3", "host 4"]',
    "cluster.network.degraded.factor": "factor = 0.5",
    "parallelism.layers.match": 'match = "fc*"',
}
_ARRAY_EXAMPLES = {
    "parallelism.stages": "[2, 3, 3, 2]",
    "parallelism.recompute_modules": '["mlp", "layernorm"]',
    "training.cuda_graph_modules": '["attention", "router"]',
    "rollout.offload": '["optimizer", "reference"]',
    "model.modules_to_save": '["embed_tokens", "lm_head"]',
    "model.widths": "[784, 512, 10]",
    "cluster.stragglers.nodes": "[0, 3]",
    "cluster.sites.nodes": "[16, 8]",
    "cluster.network.shape": "[4, 4]",
    "cluster.network.failed": '[["host 3", "host 4"]]',
}
_MAX_ERRORS_PER_SECTION = 250  # an array may have thousands


def missing_key_issue(key: str) -> PlanIssue:
    """Build the error for a required plan key or section that is missing."""
    is_table = key in SECTIONS
    problem = "the table is missing" if is_table else "is missing"
    return PlanIssue(key, problem, f"add {_EXAMPLE_BY_REQUIRED_KEY[strip_array_indices(key)]}")


def not_a_table_issue(table: str, value: object) -> PlanIssue:
    """Build the error for a plain value where the plan needs a TOML section."""
    allowed_keys = table_keys(table)
    ellipsis = ", ..." if len(allowed_keys) > MAX_LISTED_CHOICES else ""
    keys = ", ".join(allowed_keys[:MAX_LISTED_CHOICES]) + ellipsis
    return PlanIssue(table, f"expected a table, got {format_value(value)}", f"its keys are: {keys}")


def issues_from_validation_error(table: str, error: ValidationError) -> Iterator[PlanIssue]:
    """Yield one plan error for each mistake that pydantic found in a plan section."""
    details = error.errors(include_url=False)[:_MAX_ERRORS_PER_SECTION]
    parent_locations = {error_detail["loc"][:-1] for error_detail in details}
    intended_keys = {
        intended_key_at(table, detail["loc"])
        for detail in details
        if detail["type"] == "extra_forbidden"
    }
    for detail in details:
        key = join_key(*table.split("."), *detail["loc"])
        if detail["type"] == "default_factory_not_called":
            continue  # a consequence of an error in another key
        if detail["type"] == "too_short" and detail["loc"] in parent_locations:
            continue  # pydantic did not count the invalid items, which are reported
        if detail["type"] == "missing" and key in intended_keys:
            continue  # already reported as a misspelled key
        yield _issue_from_detail(table, key, detail)


def _issue_from_detail(section_name: str, key: str, detail: ErrorDetails) -> PlanIssue:
    value = detail["input"]
    name = strip_array_indices(key)
    match detail["type"]:
        case "extra_forbidden" | "invalid_key":
            parent_path = join_key(*section_name.split("."), *detail["loc"][:-1])
            issue = unknown_key_issue(parent_path, str(detail["loc"][-1]))
        case "missing":
            issue = missing_key_issue(key)
        case "model_type":
            issue = not_a_table_issue(key, value)
        case "literal_error":
            issue = _invalid_choice_issue(key, value)
        case "tuple_type" if name in ARRAY_TABLES:
            problem = f"expected an array of tables, got {format_value(value)}"
            issue = PlanIssue(key, problem, f"start each entry with [[{name}]]")
        case "tuple_type":
            problem = f"expected an array, got {format_value(value)}"
            issue = PlanIssue(key, problem, f"for example, {_ARRAY_EXAMPLES[name]}")
        case "too_short":
            limit = detail["ctx"]["min_length"]
            issue = PlanIssue(key, f"expected at least {limit} numbers, got {len(value)}")
        case "too_long":
            limit = detail["ctx"]["max_length"]
            items = "tables" if name in ARRAY_TABLES else "numbers"
            issue = PlanIssue(key, f"expected at most {limit} {items}, got {len(value)}")
        case _:
            issue = PlanIssue(key, *explain_error(detail))
    return issue


def _invalid_choice_issue(key: str, value: object) -> PlanIssue:
    name = strip_array_indices(key).rpartition(".")[2]
    allowed = allowed_values(key)
    if not isinstance(value, str):
        problem = f"expected a string, got {format_value(value)}"
        return PlanIssue(key, problem, f"allowed: {', '.join(allowed)}")
    if setting := EQUIVALENT_SETTINGS.get(key, {}).get(value.lower()):
        problem = f"{format_value(value)} is configured with a different key"
        return PlanIssue(key, problem, f"set {setting}, and remove {name}")
    if value.lower() in UNSUPPORTED_VALUES.get(key, ()):
        problem = f"{format_value(value)} is not supported"
        return PlanIssue(key, problem, f"allowed: {', '.join(allowed)}")
    key_display_name = name.replace("_", " ")
    list_command = "`simulate list topologies`" if name == "topology" else ""
    synonym = value_for_synonym(name, value)
    hint = format_choices(value, allowed, list_command, synonym if synonym in allowed else None)
    return PlanIssue(key, f"unknown {key_display_name} {format_value(value)}", hint)


def allowed_values(key: str) -> list[str]:
    """Return the strings that the `Literal` type of a dotted plan key allows."""
    section_name, _, name = strip_array_indices(key).rpartition(".")
    annotation = SECTIONS[section_name].model_fields[name].annotation
    values: list[str] = []
    pending = list(get_args(annotation))
    while pending:
        argument = pending.pop(0)
        if isinstance(argument, str):
            values.append(argument)
        pending.extend(get_args(argument))
    return values
