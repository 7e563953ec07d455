"""The input of a search: a plan whose own layout need not be valid."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.search.layout import KEYS
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.aliases import canonical_key, canonical_tables
from rehearsal.simulator.planning.tables.index import ParallelismSection
from rehearsal.simulator.planning.text.file_references import anchored
from rehearsal.simulator.planning.text.overrides import Override, overridden, overrides_from
from rehearsal.simulator.planning.text.reading import read_sections

# Keys that are an error once the degree or schedule that they configure is removed.
_DEPENDENT = (*("async_tensor", "expert_imbalance", "expert_neighbours", "expert_nodes"),)


class Job(NamedTuple):
    """A model, batch and cluster to find a layout for.

    Fields:
        plan: with these. If there is a `problem`, its layout is only a placeholder.
        problem: why the layout that the user wrote is invalid; empty if it is valid.
    """

    plan: Plan
    problem: str = ""

    @classmethod
    def from_text(
        cls,
        text: str,
        content: Mapping[str, Any],
        path: str | os.PathLike[str],
        overrides: list[Override],
        keep: Sequence[str],
    ) -> Job:
        """The job in a plan file; see `Plan.from_text`.

        Raises:
            PlanError: the plan has an error that no other layout fixes.
        """
        try:
            return cls(Plan.from_text(text, content, path, overrides))
        except PlanError as error:
            tables = anchored(canonical_tables(content), Path(path).parent)
            return _without_layout(tables, overrides, keep, error)

    def replace(self, changes: Mapping[str, Any], keep: Sequence[str]) -> Job:
        """The job with other values; see `Plan.replace`."""
        try:
            return Job(self.plan.replace(changes), self.problem)
        except PlanError as error:
            tables = self.plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
            return _without_layout(tables, overrides_from(changes), keep, error)


def _without_layout(
    tables: Mapping[str, Any], overrides: list[Override], keep: Sequence[str], error: PlanError
) -> Job:
    """The job of a plan whose only errors are in its layout; else raise `error`."""
    content, faults = overridden(tables, overrides)
    for changes in () if faults else _placeholders({*map(canonical_key, keep)}):
        with suppress(PlanError):
            # The placeholder is validated with a batch that suits it.
            sections = read_sections(content, overrides_from(changes))
            mesh = sections.get("parallelism", ParallelismSection())
            batch, gpus = sections["batch"], sections["cluster"].num_devices
            data = max(gpus // (mesh.tensor * mesh.context * mesh.pipeline), 1)
            samples = 2 * mesh.pipeline * data * max(batch.micro, 1)
            valid = Plan.from_mapping(content, {**changes, "batch.global": samples})
            actual = valid.batch.with_derived(global_=batch.global_)
            fault = error.faults[0]
            return Job(valid.model_copy(update={"batch": actual}), f"{fault.key}: {fault.problem}")
    raise error


def _placeholders(kept: set[str]) -> Iterator[dict[str, Any]]:
    """Changes that discard more and more of a layout, but no kept key."""
    states = [KEYS[name] for name in ("zero", "recompute", "recompute_modules")]
    if KEYS["recompute"] in kept:
        kept = kept | {KEYS["recompute_modules"]}
    degrees = [key for key in KEYS.values() if key not in {KEYS["nodes"], *states}]
    degrees += [f"parallelism.{name}" for name in _DEPENDENT]
    for keys in ([KEYS["data"]], degrees, [*degrees, *states]):
        removed: dict[str, Any] = {key: None for key in keys if key not in kept}
        yield removed
        if kept.isdisjoint((KEYS["balance"], KEYS["stages"])):
            yield removed | {KEYS["balance"]: "time", KEYS["stages"]: None}
