"""Generates the JSON Schema of a plan file from the pydantic tables.

Editors use it for completion and validation: `simulate schema > plans/plan.schema.json`
writes it, and `#:schema ./plan.schema.json` on a plan's first line selects it.

Limits: the schema validates one key at a time. Only the loader checks rules across
keys, such as TP x PP x DP = GPU count. JSON cannot distinguish 1 from 1.0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pydantic.json_schema import GenerateJsonSchema

from rehearsal.models import catalogue as networks
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.tables.aliases import ALIASES, BOOLEANS
from rehearsal.simulator.planning.tables.index import SECTIONS
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.topologies import catalogue
from rehearsal.topologies.profile_file import profile_names
from rehearsal.topologies.rates import region_names


def json_schema() -> dict[str, Any]:
    """Schema, draft 2020-12, with the catalogue's names as enumerations."""
    schema = Plan.model_json_schema()
    _add_others(schema, CollectivePlan, SimilaritySearchPlan)
    _name_values(schema)
    _add_aliases(schema["$defs"])
    model = schema["$defs"]["ModelSection"]
    sources = ("name", "family", "file")
    model["oneOf"] = [{"required": [source]} for source in sources]
    return {
        "$schema": GenerateJsonSchema.schema_dialect,
        **schema,
        "title": "Plan of a distributed training run",
        "description": "Read by `simulate PLAN.toml`; quantities have a unit.",
    }


def _add_others(schema: dict[str, Any], *kinds: type[PlanFile]) -> None:
    """Let a plan be of another kind than a training run."""
    schema["required"].remove("cluster")
    schema["oneOf"] = [_only(Plan, schema.pop("required"))]
    schema["required"] = ["cluster"]
    for kind in kinds:
        other = kind.model_json_schema()
        schema["$defs"].update(other["$defs"])
        name, _ = kind.kind.required  # and the cluster
        schema["properties"][name] = other["properties"][name]
        schema["oneOf"].append(_only(kind, [name]))


def _add_aliases(definitions: dict[str, Any]) -> None:
    """Accept each key under its aliases too, but under only one name at a time."""
    for key, aliases in ALIASES.items():
        table, _, name = key.rpartition(".")
        section = definitions[SECTIONS[table].__name__]
        value = section["properties"][name]
        if key in BOOLEANS:
            words = {"enum": value.pop("enum"), "type": value.pop("type")}
            value["anyOf"] = [words, {"type": "boolean"}]
        for alias in aliases:
            section["properties"][alias] = {**value, "description": f"Alias of {name}."}
        names = [name, *aliases]
        for number, alias in enumerate(aliases, start=1):
            earlier = dict.fromkeys(names[:number], False)
            section.setdefault("dependentSchemas", {})[alias] = {"properties": earlier}
        if name in section.get("required", ()):
            section["required"].remove(name)
            required = [{"required": [each]} for each in names]
            section.setdefault("allOf", []).append({"anyOf": required})


def _only(kind: type[PlanFile], required: list[str]) -> dict[str, Any]:
    """Schema of a plan with these tables, and none of another kind."""
    foreign = [{"required": [name]} for name in kind.kind.foreign]
    return {"required": required, "not": {"anyOf": foreign}}


_IN_FILES = ("devices", "profiles")  # what a file may hold that the plan names
_FILE = {"pattern": r"\.toml$"}


def _name_values(node: object) -> None:
    """Replace each `catalogue` mark below `node` by the names that are allowed."""
    if isinstance(node, list):
        for item in node:
            _name_values(item)
    elif isinstance(node, dict):
        _without_noise(node)
        kind = node.pop("catalogue", None)
        if kind is not None:
            names = {"enum": _NAMES[kind]()}
            node |= {"anyOf": [names, _FILE]} if kind in _IN_FILES else names
            node["type"] = "string"
        for value in node.values():
            _name_values(value)


def _without_noise(node: dict[str, Any]) -> None:
    """Take out class names, and the null that TOML does not have."""
    if isinstance(node.get("title"), str):
        del node["title"]
    if "default" in node and node["default"] is None:
        del node["default"]
    choices = [c for c in node.get("anyOf", []) if c != {"type": "null"}]
    if len(choices) == 1:
        del node["anyOf"]
        node.update({**choices[0], **node})


def _with_aliases(rows: list[dict[str, str]]) -> list[str]:
    names = [row["name"] for row in rows]
    return names + [a for row in rows for a in row["also"].split(", ") if a]


_NAMES: dict[str, Callable[[], list[str]]] = {
    "models": lambda: list(networks.names()),
    "devices": lambda: _with_aliases(catalogue.describe_devices()),
    "links": lambda: _with_aliases(catalogue.describe_links()),
    "profiles": lambda: list(profile_names()),
    "regions": lambda: list(region_names()),
}
