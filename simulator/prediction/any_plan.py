"""Load a plan of any kind: training, a collective benchmark or a similarity search."""

# ruff: noqa: PLC0415 - a training plan does not need the other kinds

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

from rehearsal.parsing.name_matching import format_choices
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.examples import find_example_plans
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.text.overrides import Overrides, to_overrides
from rehearsal.simulator.planning.text.parser import load_toml

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

AnyPlan: TypeAlias = "Plan | CollectivePlan | SimilaritySearchPlan"


def to_any_plan(source: PlanSource | AnyPlan, overrides: Overrides | None = None) -> AnyPlan:
    """Like `to_plan`, but the tables of `source` decide the kind of plan."""
    if isinstance(source, PlanFile) and not isinstance(source, Plan):
        return source.replace(overrides) if overrides else source
    if isinstance(source, str | os.PathLike):
        requests = to_overrides(overrides)
        text, content = load_toml(source)
        return _select_plan_class(content).from_text(text, content, source, requests)
    if not isinstance(source, Mapping) or (plan_class := _select_plan_class(source)) is Plan:
        return to_plan(source, overrides)  # which has the message for other types
    return plan_class._from_source(source, overrides)  # noqa: SLF001 - not public API


def load_example(name: str) -> Plan | Any:
    """Return an example plan by its name, as `simulate init --list` shows it.

    Raises:
        PlanError: no example has this name.

    >>> load_example("llama3-70b-64gpu").world_size
    64
    """
    examples = find_example_plans()
    if name not in examples:
        hint = format_choices(str(name), tuple(examples))
        raise PlanError([PlanIssue("name", f"unknown example {name!r}", hint)], "the request")
    return to_any_plan(examples[name])


def _select_plan_class(tables: Mapping[str, object]) -> type[AnyPlan]:
    if "collective" in tables:
        from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

        return CollectivePlan
    if "similarity_search" in tables:
        from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

        return SimilaritySearchPlan
    return Plan
