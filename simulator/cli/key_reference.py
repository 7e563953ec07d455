"""Every key of a plan as a page of Markdown, generated from the records that read it.

`simulate schema --markdown > docs/plan-keys.md` writes the page of the manual. What a
key means, its default and its limits have their one place in `plans/tables`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.tables.index import ARRAYS, SECTIONS, TEXTS
from rehearsal.simulator.planning.tables.schemes import schemes_with
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

_INTRODUCTION = """\
# Plan keys

`simulate schema --markdown` writes this page from the records that read a plan.

* A plan is a TOML file. That of a training run needs {training}.
* That of one collective by itself needs {collective}, and has no other table.
* That of a similarity search needs {search}, and has no other table.
* A quantity is text with its unit: `"25 MB"`, `"200 Gbit/s"`, `"5 us"`.
* Where the default is –, a key that is left out sets nothing, or what its meaning says.
* `simulate check PLAN.toml` names each fault of a plan, with its line and its remedy.
"""
_HEADING = ("| key | meaning | default | allowed |", "| --- | --- | --- | --- |")


def key_reference() -> str:
    """Page with a section for each table of a plan, and a row for each key."""
    introduction = _INTRODUCTION.format(
        training=_needed(Plan),
        collective=_needed(CollectivePlan),
        search=_needed(SimilaritySearchPlan),
    )
    top = Plan.model_json_schema()
    texts = {name: top["properties"][name] for name in TEXTS}
    parts = [introduction, _section("Above all tables", "", {"properties": texts})]
    for table, record in SECTIONS.items():
        title = f"`[[{table}]]`" if table in ARRAYS else f"`[{table}]`"
        parts.append(_section(title, table, record.model_json_schema()))
    return "\n".join(parts)


def _needed(plan: type[PlanFile]) -> str:
    """Tables that such a plan cannot do without."""
    fields = plan.model_fields.items()
    *names, last = [f"`[{name}]`" for name, field in fields if field.is_required()]
    return f"{', '.join(names)} and {last}"


def _section(title: str, table: str, schema: Mapping[str, Any]) -> str:
    about = schema.get("description", "")
    required = schema.get("required", ())
    rows = [
        _row(table, key, value, is_required=key in required)
        for key, value in schema["properties"].items()
        if f"{table}.{key}" not in SECTIONS  # a table of its own
    ]
    paragraphs = [f"## {title}", *([about] if about else []), "\n".join(_HEADING)]
    return "\n\n".join(paragraphs) + "\n" + "\n".join(rows) + "\n"


def _row(table: str, key: str, value: Mapping[str, Any], *, is_required: bool) -> str:
    meaning = value["description"]
    if table == "synchronization" and (schemes := schemes_with(key)):
        meaning += f" Only with scheme {_codes(schemes)}."
    given = value.get("default")
    default = "–" if given is None else _code(given)
    shown = "required" if is_required else default
    cells = (f"`{key}`", meaning, shown, ", or ".join(_allowed(value)))
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def _allowed(value: Mapping[str, Any]) -> Iterator[str]:
    """What a key takes, each kind of value in words."""
    if catalogue := value.get("catalogue"):
        yield f"a name in `simulate list {catalogue}`"
        if catalogue in {"devices", "profiles"}:
            yield "a `.toml` file"
        return
    for choice in value.get("anyOf", [value]):
        if choice != {"type": "null"}:
            yield _kind({"examples": value.get("examples"), **choice})


def _kind(value: Mapping[str, Any]) -> str:
    """One kind of value in words."""
    if "const" in value:
        return _code(value["const"])
    if "enum" in value:
        return _codes(value["enum"])
    match value.get("type"):
        case "boolean":
            return "`true`, `false`"
        case "integer":
            return f"whole number{_range(value)}"
        case "number":
            return f"number{_range(value)}"
        case "array":
            return f"list{_example(value)}"
        case _ if "pattern" in value:
            return f"quantity{_example(value)}"
        case _:
            return f"text{_example(value)}"


def _range(value: Mapping[str, Any]) -> str:
    """Limits of a number, in words."""
    least, above = value.get("minimum"), value.get("exclusiveMinimum")
    most = value.get("maximum")
    parts = [] if least is None else [f"from {least:,}"]
    parts += [] if above is None else [f"above {above:,}"]
    parts += [] if most is None else [f"to {most:,.0f}"]
    return " ".join(["", *parts])


def _example(value: Mapping[str, Any]) -> str:
    examples = value.get("examples")
    return f", such as {_code(examples[0])}" if examples else ""


def _codes(values: list[str] | tuple[str, ...]) -> str:
    return ", ".join(f"`{value}`" for value in values)


def _code(value: object) -> str:
    """Value as TOML writes it; JSON writes what a plan holds in the same way."""
    return f"`{json.dumps(value, ensure_ascii=False)}`"
