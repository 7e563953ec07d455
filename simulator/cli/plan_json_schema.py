"""Generate the JSON Schema of plan files from the pydantic models.

Editors use it for completion and validation: `simulate schema > plans/plan.schema.json`
writes it, and `#:schema ./plan.schema.json` on a plan's first line selects it.

Limits: the schema validates one key at a time. Only the loader checks rules across
keys, such as TP x PP x DP = GPU count. JSON cannot distinguish 1 from 1.0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pydantic.json_schema import GenerateJsonSchema

from rehearsal.models import catalogue as model_catalogue
from rehearsal.simulator.key_aliases import ALIASES, BOOLEAN_ALIASES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.profiles.profile_file import profile_names
from rehearsal.topologies import catalogue
from rehearsal.topologies.price_and_carbon import region_names


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema of plan files, with preset names as enumerations."""
    schema = Plan.model_json_schema()
    _add_plan_kinds(schema, CollectivePlan, SimilaritySearchPlan)
    _expand_catalogues(schema)
    _add_aliases(schema["$defs"])
    model_schema = schema["$defs"]["ModelSection"]
    model_source_keys = ("name", "family", "file")
    model_schema["oneOf"] = [{"required": [source]} for source in model_source_keys]
    return {
        "$schema": GenerateJsonSchema.schema_dialect,
        **schema,
        "title": "Plan of a distributed training run",
        "description": "Read by `simulate PLAN.toml`; quantities have a unit.",
    }


def _add_plan_kinds(schema: dict[str, Any], *plan_classes: type[PlanFile]) -> None:
    """Extend the JSON Schema to collective benchmark and similarity search plans."""
    schema["required"].remove("cluster")
    schema["oneOf"] = [_exclusive_schema(Plan, schema.pop("required"))]
    schema["required"] = ["cluster"]
    for plan_class in plan_classes:
        kind_schema = plan_class.model_json_schema()
        schema["$defs"].update(kind_schema["$defs"])
        name, _ = plan_class.kind.required_tables  # and the cluster
        schema["properties"][name] = kind_schema["properties"][name]
        schema["oneOf"].append(_exclusive_schema(plan_class, [name]))


def _add_aliases(definitions: dict[str, Any]) -> None:
    """Let the JSON Schema accept each plan key under its name or one alias, but not both."""
    for key, aliases in ALIASES.items():
        section_name, _, name = key.rpartition(".")
        section = definitions[SECTIONS[section_name].__name__]
        key_schema = section["properties"][name]
        if key in BOOLEAN_ALIASES:
            enum_schema = {"enum": key_schema.pop("enum"), "type": key_schema.pop("type")}
            key_schema["anyOf"] = [enum_schema, {"type": "boolean"}]
        names = [name, *aliases]
        alias_schema = {**key_schema, "description": f"Alias of {name}."}
        section["properties"] |= dict.fromkeys(aliases, alias_schema)
        for index, alias in enumerate(aliases, start=1):
            forbidden_names = dict.fromkeys(names[:index], False)
            section.setdefault("dependentSchemas", {})[alias] = {"properties": forbidden_names}
        if name in section.get("required", ()):
            section["required"].remove(name)
            required = [{"required": [spelling]} for spelling in names]
            section.setdefault("allOf", []).append({"anyOf": required})
        if {"required": [name]} in section.get("anyOf", ()):  # it is one of several choices
            section["anyOf"] += [{"required": [alias]} for alias in aliases]


def _exclusive_schema(plan_class: type[PlanFile], required: list[str]) -> dict[str, Any]:
    """Return a schema that requires these sections and forbids those of other plan kinds."""
    forbidden_sections = [{"required": [name]} for name in plan_class.kind.forbidden_tables]
    return {"required": required, "not": {"anyOf": forbidden_sections}}


# Besides a preset, these keys take a file or a Hugging Face repository id.
_OTHER_NAME_PATTERNS = {
    "devices": r"\.toml$",
    "profiles": r"\.toml$",
    "models": r"^[\w.-]+/[\w.-]+$",
}


def _expand_catalogues(node: object) -> None:
    """Replace each `catalogue` marker in a JSON Schema node with the preset names it allows."""
    if isinstance(node, list):
        for item in node:
            _expand_catalogues(item)
    elif isinstance(node, dict):
        _strip_titles_and_nulls(node)
        kind = node.pop("catalogue", None)
        if kind is not None:
            names = {"enum": _CATALOGUE_NAMES[kind]()}
            pattern = _OTHER_NAME_PATTERNS.get(kind)
            node |= {"anyOf": [names, {"pattern": pattern}]} if pattern else names
            node["type"] = "string"
        for value in node.values():
            _expand_catalogues(value)


def _strip_titles_and_nulls(node: dict[str, Any]) -> None:
    """Remove a schema node's `title` and its null type and default, since TOML has no null."""
    if isinstance(node.get("title"), str):
        del node["title"]
    if "default" in node and node["default"] is None:
        del node["default"]
    choices = [choice for choice in node.get("anyOf", []) if choice != {"type": "null"}]
    if len(choices) == 1:
        del node["anyOf"]
        node.update({**choices[0], **node})


def _names_with_aliases(rows: list[dict[str, str]]) -> list[str]:
    names = [row["name"] for row in rows]
    return names + [alias for row in rows for alias in row["also"].split(", ") if alias]


_CATALOGUE_NAMES: dict[str, Callable[[], list[str]]] = {
    "models": lambda: list(model_catalogue.model_names()),
    "devices": lambda: _names_with_aliases(catalogue.describe_devices()),
    "links": lambda: _names_with_aliases(catalogue.describe_links()),
    "profiles": lambda: list(profile_names()),
    "regions": lambda: list(region_names()),
}
