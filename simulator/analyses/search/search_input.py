"""The input of a search: a plan whose own layout need not be valid."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.analyses.learn_command import UNSAVED, PlanOrigin
from rehearsal.simulator.analyses.search.parallel_layout import (
    EXPERT_PARALLEL_OPTIONS,
    LAYOUT_KEYS,
    TRAINER_KEYS,
)
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.plan import Plan, build_with_any_batch
from rehearsal.simulator.planning.plan_file import read_source
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.post_training.rollout_layout import list_generator_gpu_counts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import GPUS_NAME, expand_key
from rehearsal.simulator.planning.text.bare_key_names import resolve_overrides
from rehearsal.simulator.planning.text.file_references import resolve_paths
from rehearsal.simulator.planning.text.overrides import (
    Override,
    Overrides,
    apply_overrides,
    overrides_from_mapping,
    to_overrides,
)
from rehearsal.simulator.planning.text.parser import load_toml, parse_sections
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import resolve_plan

# Keys that are an error once the parallel size that they configure is removed.
_DEPENDENT_KEYS = tuple(
    f"parallelism.{name}" for name in ("async_tensor", *EXPERT_PARALLEL_OPTIONS)
)
_CONFIGURED_KEYS = tuple(
    LAYOUT_KEYS[name] for name in ("tensor", "sequence", "expert", "expert_tensor")
)


class SearchInput(NamedTuple):
    """A model, batch and cluster to find a layout for.

    Fields:
        plan: If `layout_error` is set, the plan's layout is only a placeholder.
        layout_error: Why the user's layout is invalid. None if it is valid.
        changes: The overrides that turn the user's plan into `plan`.
        origin: How a command loads the user's plan.
    """

    plan: Plan
    layout_error: PlanIssue | None = None
    changes: Mapping[str, Any] = {}
    origin: PlanOrigin = UNSAVED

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
        if isinstance(source, Mapping) or (isinstance(source, Plan) and source.needs_layout):
            try:
                return cls(to_plan(source, overrides))
            except PlanError as error:
                return _with_placeholder_layout(*read_source(source, overrides), keep, error)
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
        origin = PlanOrigin(os.fspath(path), {each.key: each.value for each in overrides})
        try:
            return cls(Plan.from_text(text, content, path, overrides), origin=origin)
        except PlanError as error:
            plan_sections = resolve_paths(resolve_aliases(content), Path(path).parent)
            overrides = resolve_overrides(overrides, plan_sections)
            search_input = _with_placeholder_layout(plan_sections, overrides, keep, error)
            return search_input._replace(origin=origin)

    def replace(self, changes: Mapping[str, Any], keep: Sequence[str]) -> SearchInput:
        """Return a copy with `changes` applied; see `Plan.replace`."""
        try:
            changed = SearchInput(self.plan.replace(changes), self.layout_error)
        except PlanError as error:
            changed = _with_placeholder_layout(*read_source(self.plan, changes), keep, error)
        requests = resolve_overrides(overrides_from_mapping(changes), vars(self.plan))
        applied = {request.key: request.value for request in requests}
        all_changes = {**self.changes, **applied, **changed.changes}
        return changed._replace(changes=all_changes, origin=self.origin)

    def resolve(self) -> ResolvedPlan:
        """Resolve the plan. A placeholder layout is never predicted, so it needs no choices."""
        return freeze_plan(self.plan) if self.layout_error else resolve_plan(self.plan)


def expand_kept_keys(names: Sequence[str]) -> list[str]:
    """Return the dotted keys of `keep`. The only GPU count that a search chooses is RL's."""
    return [
        LAYOUT_KEYS["generator_gpus"] if name == GPUS_NAME else expand_key(name) for name in names
    ]


def _with_placeholder_layout(
    plan_sections: Mapping[str, Any],
    overrides: list[Override],
    keep: Sequence[str],
    error: PlanError,
) -> SearchInput:
    """Replace an invalid layout with a placeholder; raise `error` if none is valid."""
    content, issues = apply_overrides(plan_sections, overrides)
    if issues:
        raise error
    pinned_keys = {*expand_kept_keys(keep)}
    kept_key_sets = [pinned_keys]
    if any(get_by_dotted_key(content, key) for key in _DEPENDENT_KEYS):
        # The searched layouts inherit these keys from the placeholder, so it should keep them.
        kept_key_sets.insert(0, {*pinned_keys, *_DEPENDENT_KEYS, *_CONFIGURED_KEYS})
    attempts = (
        changes | split
        for kept_keys in kept_key_sets
        for changes in _iter_placeholder_changes(kept_keys)
        for split in _iter_placeholder_splits(content, pinned_keys)
    )
    for changes in attempts:
        if plan := build_with_any_batch(content, changes):
            issue = replace(error.faults[0], hint="")  # the search is the remedy
            made = {k: v for k, v in changes.items() if v != get_by_dotted_key(content, k)}
            return SearchInput(plan, issue, made)
    raise error


def _iter_placeholder_splits(
    content: Mapping[str, Any], pinned_keys: set[str]
) -> Iterator[dict[str, Any]]:
    """Yield overrides that keep the user's generators, then ones that give them other GPUs."""
    if "rollout" not in content:
        yield {}
        return
    try:
        sections = parse_sections(content, [], Plan.kind)
    except PlanError:
        return
    batch = sections["batch"]
    cluster = sections["cluster"]
    changes: dict[str, Any] = {}
    if "micro" in batch.model_fields_set and not batch.padding:
        changes["batch.padding"] = "none"  # as implied by `batch.micro`, which may be removed
    yield changes
    if LAYOUT_KEYS["generator_tensor"] not in pinned_keys:
        changes[LAYOUT_KEYS["generator_tensor"]] = None
    if LAYOUT_KEYS["generator_gpus"] in pinned_keys:
        yield changes
        return
    for num_gpus in (0, *list_generator_gpu_counts(cluster)):
        yield changes | {LAYOUT_KEYS["generator_gpus"]: num_gpus}


def _iter_placeholder_changes(pinned_keys: set[str]) -> Iterator[dict[str, Any]]:
    """Yield overrides that unset more and more layout keys, except those the user keeps.

    Each is followed by a fallback that also splits the pipeline stages by time, in case the
    plan's own split is invalid.
    """
    memory_keys = [LAYOUT_KEYS[name] for name in ("zero", "recompute", "recompute_modules")]
    if LAYOUT_KEYS["recompute"] in pinned_keys:
        pinned_keys = pinned_keys | {LAYOUT_KEYS["recompute_modules"]}
    parallelism_keys = [
        key for key in TRAINER_KEYS if key not in {LAYOUT_KEYS["nodes"], *memory_keys}
    ]
    parallelism_keys += _DEPENDENT_KEYS
    for keys in ([LAYOUT_KEYS["data"]], parallelism_keys, [*parallelism_keys, *memory_keys]):
        removed: dict[str, Any] = {key: None for key in keys if key not in pinned_keys}
        yield removed
        if pinned_keys.isdisjoint((LAYOUT_KEYS["balance"], LAYOUT_KEYS["stages"])):
            yield removed | {LAYOUT_KEYS["balance"]: "time", LAYOUT_KEYS["stages"]: None}
