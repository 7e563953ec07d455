"""Converts pydantic validation errors into a problem and a remedy.

Pydantic's own sentences and class names never reach the reader. Messages that need to
know a plan's keys are here, the others in `topologies.key_faults`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, get_args

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.index import ARRAYS, SECTIONS, keys_in, table_of
from rehearsal.simulator.planning.tables.value_types import ELSEWHERE, PLANNED, shown
from rehearsal.simulator.planning.text.hints import (
    MOST_LISTED,
    choices,
    joined,
    renamed,
    unknown_key,
)
from rehearsal.simulator.planning.text.synonyms import value_of
from rehearsal.topologies.key_faults import explained

if TYPE_CHECKING:
    from pydantic import ValidationError
    from pydantic_core import ErrorDetails

_Context = dict[str, Any]
_Message = Callable[[str, Any, _Context], Fault]

_EXAMPLES = {
    "stage_times.forward": 'forward = "18.5 ms"',
    "stage_times.backward_input": 'backward_input = "18.1 ms"',
    "stage_times.backward_weight": 'backward_weight = "9.3 ms"',
    "stage_times.transfer": 'transfer = "0.6 ms"',
    "device_step.time": 'time = "285.7 ms"',
    "model": '[model] with name = "gpt3-175b"',
    "batch": "[batch] with global = 1536 and micro = 2",
    "cluster": '[cluster] with device = "a100-sxm4-80gb", nodes and devices_per_node',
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
    "cluster.network.link": 'link = "infiniband-hdr"',
    "cluster.pauses.every": 'every = "10 min"',
    "cluster.pauses.lasts": 'lasts = "2 s"',
    "cluster.network.degraded.link": 'link = ["host 3", "host 4"]',
    "cluster.network.degraded.factor": "factor = 0.5",
    "parallelism.layers.match": 'match = "fc*"',
}
_ARRAYS = {
    "parallelism.stages": "[2, 3, 3, 2]",
    "parallelism.recompute_modules": '["mlp", "layernorm"]',
    "model.widths": "[784, 512, 10]",
    "cluster.stragglers.nodes": "[0, 3]",
    "cluster.network.shape": "[4, 4]",
    "cluster.network.failed": '[["host 3", "host 4"]]',
}
_MOST_TOLD = 250  # mistakes of a section; an array may have thousands
# Consequences of another error on the same value.
_ECHOES = {"default_factory_not_called"}


def missing(key: str) -> Fault:
    """Fault of a key or table that has to be there."""
    is_table = key in SECTIONS
    problem = "the table is missing" if is_table else "is missing"
    return Fault(key, problem, f"add {_EXAMPLES[table_of(key)]}")


def not_a_table(table: str, value: object) -> Fault:
    """Fault of a value where a table has to be."""
    known = keys_in(table)
    more = ", ..." if len(known) > MOST_LISTED else ""
    keys = ", ".join(known[:MOST_LISTED]) + more
    return Fault(table, f"expected a table, got {shown(value)}", f"its keys are: {keys}")


def faults_of(table: str, error: ValidationError) -> Iterator[Fault]:
    """Faults that the validator found in `table`, one a mistake."""
    details = error.errors(include_url=False)[:_MOST_TOLD]
    parents = {d["loc"][:-1] for d in details}
    unknown = [d for d in details if d["type"] == "extra_forbidden"]
    meant = {renamed(table, d["loc"]) for d in unknown}
    for detail in details:
        key = joined(*table.split("."), *detail["loc"])
        if detail["type"] in _ECHOES:
            continue
        if detail["type"] == "too_short" and detail["loc"] in parents:
            continue  # its items are at fault, and have been left out of the count
        if detail["type"] == "missing" and key in meant:
            continue  # it is there, misspelt
        yield _fault(table, key, detail)


def _fault(table: str, key: str, detail: ErrorDetails) -> Fault:
    kind, value = detail["type"], detail["input"]
    if kind in {"extra_forbidden", "invalid_key"}:
        owner = joined(*table.split("."), *detail["loc"][:-1])
        return unknown_key(owner, str(detail["loc"][-1]))
    if kind not in _MESSAGES:
        return Fault(key, *explained(detail))
    return _MESSAGES[kind](key, value, detail.get("ctx", {}))


def _wrong_length(bound: str, name: str) -> _Message:
    """Message for an array beyond the limit called `name`."""
    return lambda key, value, context: Fault(
        key, f"expected {bound} {context[name]} numbers, got {len(value)}"
    )


def _literal(key: str, value: object) -> Fault:
    name = table_of(key).rpartition(".")[2]
    allowed = allowed_at(key)
    if not isinstance(value, str):
        problem = f"expected a string, got {shown(value)}"
        return Fault(key, problem, f"allowed: {', '.join(allowed)}")
    if spelling := ELSEWHERE.get(key, {}).get(value.lower()):
        problem = f"{shown(value)} is configured with a different key"
        return Fault(key, problem, f"set {spelling}, and remove {name}")
    if value.lower() in PLANNED.get(key, ()):
        problem = f"{shown(value)} is not supported"
        return Fault(key, problem, f"allowed: {', '.join(allowed)}")
    label = name.replace("_", " ")
    more = "`simulate list topologies`" if name == "topology" else ""
    near = value_of(name, value)
    remedy = choices(value, allowed, more, near if near in allowed else None)
    return Fault(key, f"unknown {label} {shown(value)}", remedy)


def allowed_at(key: str) -> list[str]:
    """Texts that the literal type of a key admits."""
    table, _, name = table_of(key).rpartition(".")
    annotation = SECTIONS[table].model_fields[name].annotation
    texts: list[str] = []
    pending = list(get_args(annotation))
    while pending:
        argument = pending.pop(0)
        if isinstance(argument, str):
            texts.append(argument)
        pending.extend(get_args(argument))
    return texts


def _array(key: str, value: object, _: _Context) -> Fault:
    name = table_of(key)
    if name in ARRAYS:
        problem = f"expected an array of tables, got {shown(value)}"
        return Fault(key, problem, f"start each entry with [[{name}]]")
    return Fault(key, f"expected an array, got {shown(value)}", f"for example, {_ARRAYS[name]}")


def _too_long(key: str, value: Any, context: _Context) -> Fault:
    is_tables = table_of(key) in ARRAYS
    what = "tables" if is_tables else "numbers"
    return Fault(key, f"expected at most {context['max_length']} {what}, got {len(value)}")


_MESSAGES: dict[str, _Message] = {
    "missing": lambda key, _, __: missing(key),
    "model_type": lambda key, value, _: not_a_table(key, value),
    "literal_error": lambda key, value, _: _literal(key, value),
    "tuple_type": _array,
    "too_short": _wrong_length("at least", "min_length"),
    "too_long": _too_long,
}
