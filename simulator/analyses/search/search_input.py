"""The input of a search: a plan whose own layout need not be valid."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import split_arguments
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.tables.key_aliases import resolve_aliases
from rehearsal.simulator.planning.tables.section_registry import ParallelismSection
from rehearsal.simulator.planning.tables.short_keys import expand_key
from rehearsal.simulator.planning.text.file_references import resolve_paths
from rehearsal.simulator.planning.text.overrides import (
    Override,
    Overrides,
    apply_overrides,
    overrides_from_mapping,
    to_overrides,
)
from rehearsal.simulator.planning.text.parser import load_toml, parse_sections

# Keys that are an error once the parallel size that they configure is removed.
_DEPENDENT_KEYS = ("async_tensor", "expert_imbalance", "expert_neighbours", "expert_nodes")


class SearchInput(NamedTuple):
    """A model, batch and cluster to find a layout for.

    Fields:
        plan: If `layout_error` is set, the plan's layout is only a placeholder.
        layout_error: Why the user's layout is invalid. Empty if it is valid.
    """

    plan: Plan
    layout_error: str = ""

    @classmethod
    def from_source(
        cls, source: PlanSource | SearchInput, overrides: Overrides | None, keep: Sequence[str]
    ) -> SearchInput:
        """Convert any input that `search` accepts; see `to_plan`.

        Raises:
            PlanError: the plan has an error that no other layout fixes.
        """
        if isinstance(source, str | os.PathLike):
            return cls.from_text(*load_toml(source), source, to_overrides(overrides), keep)
        if isinstance(source, Mapping):
            try:
                return cls(to_plan(source, overrides))
            except PlanError as error:
                return _with_placeholder_layout(*split_arguments(source, overrides), keep, error)
        search_input = source if isinstance(source, SearchInput) else cls(to_plan(source))
        changes = {request.raw_key: request.value for request in to_overrides(overrides)}
        return search_input.replace(changes, keep) if changes else search_input

    @classmethod
    def from_text(
        cls,
        text: str,
        content: Mapping[str, Any],
        path: str | os.PathLike[str],
        overrides: list[Override],
        keep: Sequence[str],
    ) -> SearchInput:
        """Load the input from a plan file; see `Plan.from_text`.

        Raises:
            PlanError: the plan has an error that no other layout fixes.
        """
        try:
            return cls(Plan.from_text(text, content, path, overrides))
        except PlanError as error:
            plan_sections = resolve_paths(resolve_aliases(content), Path(path).parent)
            return _with_placeholder_layout(plan_sections, overrides, keep, error)

    def replace(self, changes: Mapping[str, Any], keep: Sequence[str]) -> SearchInput:
        """Return a copy with `changes` applied; see `Plan.replace`."""
        try:
            return SearchInput(self.plan.replace(changes), self.layout_error)
        except PlanError as error:
            plan_sections = self.plan.model_dump(
                by_alias=True, exclude_unset=True, exclude_none=True
            )
            return _with_placeholder_layout(
                plan_sections, overrides_from_mapping(changes), keep, error
            )


def _with_placeholder_layout(
    plan_sections: Mapping[str, Any],
    overrides: list[Override],
    keep: Sequence[str],
    error: PlanError,
) -> SearchInput:
    """Replace an invalid layout with a placeholder; raise `error` if none is valid."""
    content, issues = apply_overrides(plan_sections, overrides)
    for changes in () if issues else _iter_placeholder_changes({*map(expand_key, keep)}):
        with suppress(PlanError):
            # The placeholder is validated with a batch that suits it.
            sections = parse_sections(content, overrides_from_mapping(changes))
            parallelism = sections.get("parallelism", ParallelismSection())
            batch, num_gpus = sections["batch"], sections["cluster"].num_devices
            replica_size = parallelism.tensor * parallelism.context * parallelism.pipeline
            dp_size = max(num_gpus // replica_size, 1)
            batch_size = 2 * parallelism.pipeline * dp_size * max(batch.micro, 1)
            valid_plan = Plan.from_mapping(content, {**changes, "batch.global": batch_size})
            actual_batch = valid_plan.batch.with_derived(global_=batch.global_)
            plan = valid_plan.model_copy(update={"batch": actual_batch})  # skips validation
            issue = error.faults[0]
            return SearchInput(plan, f"{issue.shown_key or issue.key}: {issue.problem}")
    raise error


def _iter_placeholder_changes(pinned_keys: set[str]) -> Iterator[dict[str, Any]]:
    """Yield overrides that unset more and more layout keys, except those the user keeps."""
    memory_keys = [LAYOUT_KEYS[name] for name in ("zero", "recompute", "recompute_modules")]
    if LAYOUT_KEYS["recompute"] in pinned_keys:
        pinned_keys = pinned_keys | {LAYOUT_KEYS["recompute_modules"]}
    parallelism_keys = [
        key for key in LAYOUT_KEYS.values() if key not in {LAYOUT_KEYS["nodes"], *memory_keys}
    ]
    parallelism_keys += [f"parallelism.{name}" for name in _DEPENDENT_KEYS]
    for keys in ([LAYOUT_KEYS["data"]], parallelism_keys, [*parallelism_keys, *memory_keys]):
        removed: dict[str, Any] = {key: None for key in keys if key not in pinned_keys}
        yield removed
        if pinned_keys.isdisjoint((LAYOUT_KEYS["balance"], LAYOUT_KEYS["stages"])):
            yield removed | {LAYOUT_KEYS["balance"]: "time", LAYOUT_KEYS["stages"]: None}
