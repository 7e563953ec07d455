"""Generate the Markdown reference of all plan keys from the pydantic models.

`simulate schema --markdown > docs/plan-keys.md` writes the page. Descriptions,
defaults, limits and aliases are defined once, in `planning/sections`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.key_aliases import (
    ALIASES,
    BOOLEAN_ALIASES,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.section_registry import ARRAY_TABLES, SECTIONS, TEXT_KEYS
from rehearsal.simulator.planning.sections.short_keys import EVERYDAY_KEYS
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    FUNCTION_KEYS,
    schemes_accepting,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

_INTRODUCTION = """\
# Plan keys

Which keys can a plan have, and what does each one mean? This command prints the answer, which is \
this page:

```sh
simulate schema --markdown
```

* A plan is a TOML file. A training plan requires {training}.
* A collective benchmark requires {collective}, and accepts no other table.
* A similarity search requires {search}, and accepts no other table.
* A quantity is a string with a unit: `"25 MB"`, `"200 Gbit/s"`, `"5 us"`.
* A default of – means that the key is optional; its description gives the behaviour.
* An alias works wherever its key does: in files, `--set`, `--over` and Python. Setting
  a key under two names is an error.
* Outside files, the end of a key is enough: `--set nodes=4`.
* `simulate check PLAN.toml` reports every error in a plan, with its line and a fix.
"""
_TABLE_HEADER = ("| key | description | default | allowed |", "| --- | --- | --- | --- |")


def key_reference() -> str:
    """Return a Markdown page that documents every key of every plan file section."""
    introduction = _INTRODUCTION.format(
        training=_format_required_sections(Plan),
        collective=_format_required_sections(CollectivePlan),
        search=_format_required_sections(SimilaritySearchPlan),
    )
    plan_schema = Plan.model_json_schema()
    top_level_keys = {name: plan_schema["properties"][name] for name in TEXT_KEYS}
    sections = [introduction, _format_everyday_keys()]
    sections.append(_format_section("Top level", "", {"properties": top_level_keys}))
    for section_name, section_class in SECTIONS.items():
        title = f"`[[{section_name}]]`" if section_name in ARRAY_TABLES else f"`[{section_name}]`"
        sections.append(_format_section(title, section_name, section_class.model_json_schema()))
    return "\n".join(sections)


def _format_everyday_keys() -> str:
    """Format the keys that most plans get by with."""
    tables = {key.rpartition(".")[0] for key in EVERYDAY_KEYS}
    schemas = {table: SECTIONS[table].model_json_schema() for table in tables}
    rows = []
    for key in EVERYDAY_KEYS:
        table, _, name = key.rpartition(".")
        schema = schemas[table]
        is_required = name in schema.get("required", ())
        value = schema["properties"][name]
        rows.append(_format_key_row(table, name, value, key, is_required=is_required))
    introduction = f"Most plans need only these {len(rows)} keys. The later sections list all keys."
    return "\n".join(["## Everyday keys", "", introduction, "", *_TABLE_HEADER, *rows, ""])


def _format_required_sections(plan_class: type[PlanFile]) -> str:
    """List the TOML sections that a kind of plan requires."""
    fields = plan_class.model_fields.items()
    return join_names((f"`[{name}]`" for name, field in fields if field.is_required()), "and")


def _format_section(title: str, section_name: str, schema: Mapping[str, Any]) -> str:
    description = schema.get("description", "")
    required = schema.get("required", ())
    key_rows = [
        _format_key_row(
            section_name,
            key,
            value,
            key,
            is_required=key in required,
        )
        for key, value in schema["properties"].items()
        if f"{section_name}.{key}" not in SECTIONS  # a table of its own
    ]
    paragraphs = [f"## {title}"]
    if description:
        paragraphs.append(description)
    paragraphs.append("\n".join(_TABLE_HEADER))
    return "\n\n".join(paragraphs) + "\n" + "\n".join(key_rows) + "\n"


def _format_key_row(
    section_name: str, key: str, value: Mapping[str, Any], label: str, *, is_required: bool
) -> str:
    description = value["description"]
    if section_name == "synchronization" and (schemes := schemes_accepting(key)):
        functions = ", or a function" if key in FUNCTION_KEYS else ""
        description += f" Only with scheme {_format_code_list(schemes)}{functions}."
    dotted_key = f"{section_name}.{key}"
    if aliases := ALIASES.get(dotted_key):
        noun = "Aliases" if len(aliases) > 1 else "Alias"
        description += f" {noun}: {_format_code_list(aliases)}."
    allowed = [*_iter_allowed_values(value)]
    for flag, equivalent in BOOLEAN_ALIASES.get(dotted_key, {}).items():
        allowed.append(f"{_format_code(flag)} for `{equivalent}`")
    default_value = value.get("default")
    default = "–" if default_value is None else _format_code(default_value)
    default_cell = "required" if is_required else default
    cells = (f"`{label}`", description, default_cell, ", or ".join(allowed))
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def _iter_allowed_values(value: Mapping[str, Any]) -> Iterator[str]:
    """Describe each kind of value that a key accepts."""
    if catalogue := value.get("catalogue"):
        yield f"a name in `simulate list {catalogue}`"
        if catalogue in {"devices", "profiles"}:
            yield "a `.toml` file"
        return
    for choice in value.get("anyOf", [value]):
        if choice != {"type": "null"}:
            yield _describe_value_type({"examples": value.get("examples"), **choice})


def _describe_value_type(value: Mapping[str, Any]) -> str:
    if "const" in value:
        return _format_code(value["const"])
    if "enum" in value:
        return _format_code_list(value["enum"])
    match value.get("type"):
        case "boolean":
            return "`true`, `false`"
        case "integer":
            return f"integer{_describe_range(value)}"
        case "number":
            return f"number{_describe_range(value)}"
        case "array" | "object" as kind:
            return f"list{_describe_example(value)}" if kind == "array" else "table"
        case _ if "pattern" in value:
            return f"quantity{_describe_example(value)}"
        case _:
            return f"string{_describe_example(value)}"


def _describe_range(value: Mapping[str, Any]) -> str:
    minimum = value.get("minimum")
    exclusive_minimum = value.get("exclusiveMinimum")
    maximum = value.get("maximum")
    phrases = [] if minimum is None else [f"from {minimum:,}"]
    phrases += [] if exclusive_minimum is None else [f"above {exclusive_minimum:,}"]
    phrases += [] if maximum is None else [f"to {maximum:,.0f}"]
    return " ".join(["", *phrases])


def _describe_example(value: Mapping[str, Any]) -> str:
    examples = value.get("examples")
    return f", such as {_format_code(examples[0])}" if examples else ""


def _format_code_list(values: list[str] | tuple[str, ...]) -> str:
    return ", ".join(f"`{value}`" for value in values)


def _format_code(value: object) -> str:
    """Format a value as TOML, which for plan values is the same as JSON."""
    return f"`{json.dumps(value, ensure_ascii=False)}`"
