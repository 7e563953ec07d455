"""Convert what the public functions accept as a plan to a `Plan`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import Overrides

PlanSource: TypeAlias = Plan | str | os.PathLike[str] | Mapping[str, Any]
"""A plan, the path of a plan file, or a dict of the arguments of `Plan(...)`."""


def to_plan(source: PlanSource, overrides: Overrides | None = None) -> Plan:
    """Return the training plan that `source` describes, with `overrides` applied.

    Raises:
        PlanError: the plan is invalid, or `source` is no plan.
    """
    if isinstance(source, Plan) and not source.needs_layout:
        return source.replace(overrides) if overrides else source
    return Plan._from_source(source, overrides)  # noqa: SLF001 - not public API


def list_sources(plans: PlanSource | Iterable[PlanSource]) -> list[PlanSource]:
    """Return one plan or several plans as a list."""
    if isinstance(plans, Plan | str | os.PathLike | Mapping) or not isinstance(plans, Iterable):
        return [plans]
    if sources := list(plans):
        return sources
    raise PlanError([PlanIssue("plan", "the list of plans is empty")], "the request")
