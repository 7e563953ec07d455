"""Base class of all plan types: loading from files and deriving variants.

Plan files have no inheritance or expressions, so that a file has one meaning. Variants come from
`--set` or Python.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, Self, TypeVar

from pydantic import Field, PrivateAttr
from typing_extensions import override

from rehearsal.parsing.text_files import PinnedFile, ignore_pinned_files
from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.errors import InvalidPlanError, PlanError, PlanIssue
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.import_guesses import get_written_value
from rehearsal.simulator.planning.parallelism_kinds import is_kind
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.section import DerivingSection
from rehearsal.simulator.planning.sections.section_registry import SECTIONS, TEXT_KEYS
from rehearsal.simulator.planning.sections.short_keys import GPUS_NAME, expand_key, is_plan_key
from rehearsal.simulator.planning.text.bare_key_names import expand_gpus, resolve_overrides
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.file_references import (
    has_files,
    referenced_files,
    resolve_paths,
    snapshot_files,
)
from rehearsal.simulator.planning.text.key_spelling import respell_issues
from rehearsal.simulator.planning.text.overrides import (
    Override,
    Overrides,
    attribute_to_overrides,
    overrides_from_mapping,
    to_overrides,
)
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths, list_inputs
from rehearsal.simulator.planning.text.parser import (
    PlanKind,
    load_toml,
    locate_issues,
    parse_sections,
)
from rehearsal.simulator.planning.text.short_toml import to_short_toml
from rehearsal.simulator.planning.text.toml_writer import to_written_tables
from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction
from rehearsal.simulator.process.atomic_write import write_text


class PlanFile(DerivingSection):
    """Base class of all plan types; every number is in SI base units.

    Fields:
        kind: the tables that this plan type requires and rejects.
        title, description: free text shown in reports.
    """

    # The tables before derived values were filled in, which `replace` reuses, and the file that
    # the plan came from. Unlike a private attribute, a slot is neither compared nor passed on to an
    # updated copy.
    __slots__ = ("read_path", "read_tables")

    _files: tuple[PinnedFile, ...] = PrivateAttr(default=())
    kind: ClassVar[PlanKind]
    title: str = Field(default="", description="Title shown in reports.")
    description: str = Field(default="", description="Free-form description of the plan.")

    def __init__(self, /, **data: Any) -> None:
        """Build a plan from tables, or from keys as `replace` takes them."""
        tables, overrides = read_source(data)
        try:
            with ignore_pinned_files(), _describe_errors(data, overrides):
                super().__init__(**parse_sections(tables, overrides, self.kind))
                self._files = snapshot_files(vars(self))
        except PlanError as error:
            raise InvalidPlanError(error.faults, error.source) from None

    # Without this flag, pydantic would call `__init__` to validate a plan inside another model.
    __init__.__pydantic_base_init__ = True  # type: ignore[attr-defined]

    @classmethod
    def load(cls, path: str | os.PathLike[str], overrides: Overrides = ()) -> Self:
        """Load a plan from a TOML file.

        Paths in the file are relative to the file's directory. Paths in overrides are
        relative to the working directory.

        Args:
            path: the TOML file.
            overrides: values by key, as for `replace`, or `KEY=VALUE` strings as for `--set`.

        Raises:
            PlanError: with every error and its line in the file.
        """
        parsed_overrides = to_overrides(overrides)
        return cls.from_text(*load_toml(path), path, parsed_overrides)

    @classmethod
    def from_text(
        cls,
        text: str,
        content: Mapping[str, Any],
        path: str | os.PathLike[str],
        requests: list[Override],
    ) -> Self:
        """Build a plan from a file's `text` and its already parsed `content`."""
        try:
            with ignore_pinned_files():
                tables = resolve_paths(resolve_aliases(content), Path(path).parent)
                return _note_path(cls._from_tables(tables, requests, content), Path(path))
        except PlanError as error:
            issues = locate_issues(error.faults, text)
            raise PlanError(issues, os.fspath(path)) from None

    @classmethod
    def from_mapping(cls, mapping: Mapping[str, Any], overrides: Overrides | None = None) -> Self:
        """Build a plan from nested dictionaries with the same layout as the TOML file.

        Args:
            mapping: tables by name; quantities are strings with a unit.
            overrides: values by key, as for `replace`.

        Raises:
            PlanError: with every error.
        """
        with ignore_pinned_files():
            tables = to_builtin_types(mapping)
            return cls._from_tables(resolve_aliases(tables), to_overrides(overrides), tables)

    @classmethod
    def _from_source(cls, source: object, overrides: Overrides | None) -> Self:
        """Build a plan from a file, a dict of the constructor's arguments, or a plan's keys."""
        if isinstance(source, str | os.PathLike):
            return cls.load(source, overrides or ())
        tables, requests = read_source(source, overrides)
        as_written = source if isinstance(source, Mapping) else None
        with ignore_pinned_files():
            return _note_path(cls._from_tables(tables, requests, as_written), _get_path(source))

    @classmethod
    def _from_tables(
        cls,
        mapping: Mapping[str, Any],
        overrides: list[Override],
        as_written: Mapping[str, Any] | None = None,
    ) -> Self:
        """Build a plan from canonical keys; errors spell them as in the other arguments."""
        overrides = [cls._within_own_tables(request) for request in overrides]
        overrides = resolve_overrides(overrides, mapping)
        with _describe_errors(as_written or {}, overrides):
            plan = cls.model_validate(parse_sections(mapping, overrides, cls.kind))
        if files := snapshot_files(vars(plan)):
            plan._files = files  # noqa: SLF001 - its own class
        return plan

    @classmethod
    def _within_own_tables(cls, request: Override) -> Override:
        """Prefer this plan type's key if a short key also exists in a table that it forbids."""
        if request.key.partition(".")[0] not in cls.kind.forbidden_tables:
            return request
        return request._replace(key=expand_key(request.raw_key, cls.model_fields))

    def replace(self, overrides: Overrides | None = None, **named: Any) -> Self:
        """Return a copy with some keys changed; a value of None removes a key.

        A key is dotted (`cluster.nodes`), an alias (`cluster.num_nodes`), or the end of either
        (`nodes`). Derived values, such as an unset `parallelism.data`, are derived again.
        `parallelism` also takes the name of a kind, such as `"fsdp"`, which replaces the layout.

        Args:
            overrides: values by key, or `KEY=VALUE` strings as for `--set`.
            named: more values by key. Write `global_` for `batch.global`.

        Raises:
            PlanError: with every error.

        >>> plan.replace({"cluster.nodes": 4})  # doctest: +SKIP
        >>> plan.replace(nodes=4, gpus_per_node=8)  # doctest: +SKIP
        """
        requests = [self._within_own_tables(request) for request in to_overrides(overrides)]
        num_unnamed = len(requests)
        if named:
            requests += map(self._within_own_tables, _overrides_from_keywords(named))
        requests = resolve_overrides(requests, vars(self))
        if by_name := requests[num_unnamed:]:
            if unknown := [
                unknown_dotted_key_issue(request.raw_key)
                for request in by_name
                if not is_plan_key(request.key) and request.key not in SECTIONS
            ]:
                raise PlanError(unknown, "the request")
            requests = _merge_overrides(requests[:num_unnamed], by_name)
        tables = self._tables_to_override(request.key for request in requests)
        return _note_path(self._from_tables(tables, requests), _get_path(self))

    def is_written(self, key: str) -> bool:
        """Return whether a key was set explicitly rather than defaulted.

        The key may be short or an alias, as for `replace`.
        """
        if key == GPUS_NAME:
            key = expand_gpus(key, is_rl=vars(self).get("rollout") is not None)
        key = expand_key(key.removesuffix("_"), type(self).model_fields)
        if "[" in key:
            return get_written_value(dict(self), key) is not None
        table: Any = self
        *path, name = key.split(".")
        for table_name in path:
            table = getattr(table, table_name, None)
        if not isinstance(table, Section):
            return get_written_value(vars(self), key) is not None
        return ("global_" if name == "global" else name) in table.model_fields_set

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the keys that are set to a TOML file, which loads back as an equal plan."""
        check_output_paths(list_inputs(_list_references(self)), path)
        write_text(path, f"{self}\n")

    @override
    def __repr__(self) -> str:
        """Return the keys that are set, as TOML."""
        tables = self.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
        return to_short_toml(self.written(tables)).rstrip()

    __str__ = __repr__

    def _tables_to_override(self, changed_keys: Iterable[str]) -> dict[str, Any]:
        """Return the plan's user-set sections, reusing those that no changed key touches.

        Sections that refer to files are not reused, because the files may have changed.
        """
        unchanged_sections = self.model_fields_set - {key.partition(".")[0] for key in changed_keys}
        reused_tables = {
            name: table
            for name, table in getattr(self, "read_tables", {}).items()
            if name in unchanged_sections
            and isinstance(table, Section)
            and not has_files({name: table})
        }
        dumped_tables = self.model_dump(
            by_alias=True, exclude=set(reused_tables), exclude_unset=True, exclude_none=True
        )
        all_tables = {**dumped_tables, **reused_tables}
        # Use the declared order, so that the result does not depend on which tables were reused.
        return {name: all_tables[name] for name in type(self).model_fields if name in all_tables}

    def written(self, tables: Mapping[str, Any]) -> dict[str, Any]:
        """Return the non-empty TOML sections in file order, title and description first."""
        non_empty = {
            # An empty array is the default of its key, except for `rollout.offload`.
            name: table if name == "rollout" else to_written_tables(table)
            for name, table in tables.items()
            if table not in ({}, "")
        }
        return {key: non_empty[key] for key in (*TEXT_KEYS, *non_empty) if key in non_empty}


_AnyPlan = TypeVar("_AnyPlan", bound=PlanFile)


def with_absolute_paths(plan: _AnyPlan) -> _AnyPlan:
    """Return a plan that finds its files from any folder, as a result with lazy parts must."""
    if all(Path(name).is_absolute() for name in referenced_files(vars(plan))):
        return plan
    tables = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    moved = plan._from_tables(resolve_paths(tables, Path.cwd()), [])  # noqa: SLF001 - its own module
    return _note_path(moved, _get_path(plan))


def list_plan_files(plan: PlanFile) -> list[Path]:
    """Return the file that a plan came from, if any, and the files that it refers to."""
    return list_inputs([_get_path(plan), *_list_references(plan)])


def _list_references(plan: PlanFile) -> list[str]:
    scheme = getattr(vars(plan).get("synchronization"), "scheme", None)
    source_files = [scheme.source_file] if isinstance(scheme, SchemeFunction) else []
    return [*referenced_files(vars(plan)), *source_files]


def _get_path(plan: object) -> Path | None:
    return getattr(plan, "read_path", None)


def _note_path(plan: _AnyPlan, path: Path | None) -> _AnyPlan:
    if path:
        object.__setattr__(plan, "read_path", path.absolute())  # the plan is frozen
    return plan


def restore_written_size(table: dict[str, Any], cluster: ClusterSection) -> None:
    """Take what `gpus` or `groups` has derived out of a dump of the cluster with its defaults."""
    if cluster.gpus is None and not cluster.groups:
        return
    table |= cluster.written_sizes
    if "device" not in cluster.model_fields_set:
        del table["device"]
    if "nodes" not in cluster.model_fields_set:
        del table["nodes"]


def read_source(
    source: object, overrides: Overrides | None = None
) -> tuple[dict[str, Any], list[Override]]:
    """Return the unchecked tables of a plan, file or dict, and its single keys and `overrides`."""
    if isinstance(source, PlanFile):
        source = source.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    elif isinstance(source, str | os.PathLike):
        source = resolve_paths(resolve_aliases(load_toml(source)[1]), Path(source).parent)
    elif not isinstance(source, Mapping):
        problem = f"expected a Plan, the path of a plan file or a dict, got {type(source).__name__}"
        hint = "pass its .plan" if hasattr(source, "plan") else ""
        raise PlanError([PlanIssue("plan", problem, hint)], "the request")
    entries = to_builtin_types(source)
    requests = []
    for name, value in entries.items():
        requests += _overrides_from_keywords({str(name): value})
    requests = resolve_overrides([*requests, *to_overrides(overrides)], entries)
    tables = {}
    single_keys = []
    for (name, value), request in zip(entries.items(), requests, strict=False):
        if "." in request.key or is_kind(request.key, value):
            single_keys.append(request)
        elif value is not None:
            tables[name] = value
    return resolve_aliases(tables), _merge_overrides(single_keys, requests[len(entries) :])


def _overrides_from_keywords(named: Mapping[str, Any]) -> list[Override]:
    return overrides_from_mapping({name.removesuffix("_"): value for name, value in named.items()})


def _merge_overrides(earlier: list[Override], later: list[Override]) -> list[Override]:
    later_keys = {request.key for request in later}
    return [*(request for request in earlier if request.key not in later_keys), *later]


@contextmanager
def _describe_errors(tables: Mapping[str, Any], overrides: list[Override]) -> Iterator[None]:
    """Name the override behind each error of a plan, and spell its keys as the user did."""
    try:
        yield
    except PlanError as error:
        issues = attribute_to_overrides(overrides, error.faults)
        notes = {request.origin: request.note for request in overrides}
        for index, issue in enumerate(issues):
            if note := notes.get(issue.override):
                issues[index] = replace(issue, hint="; ".join(filter(None, [issue.hint, note])))
        raise PlanError(respell_issues(issues, tables, overrides)) from None
