"""Base class of all plan types: loading from files and deriving variants."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field, PrivateAttr

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.tables.key_aliases import key_and_aliases, resolve_aliases
from rehearsal.simulator.planning.tables.section import Section, SettledSection
from rehearsal.simulator.planning.tables.section_registry import TEXT_KEYS, plan_keys
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.file_references import (
    resolve_paths,
    section_files,
    snapshot_files,
)
from rehearsal.simulator.planning.text.overrides import (
    Override,
    attribute_to_overrides,
    overrides_from_mapping,
    parse_override,
)
from rehearsal.simulator.planning.text.parser import (
    PlanKind,
    load_toml,
    locate_issues,
    parse_sections,
)
from rehearsal.simulator.planning.text.suggestions import unknown_dotted_key_issue
from rehearsal.simulator.planning.text.toml_writer import drop_empty_arrays
from rehearsal.topologies.text_files import PinnedFile, ignore_pinned_files


class PlanFile(SettledSection):
    """Base class of all plan types; every number is in SI base units.

    Fields:
        kind: the tables that this plan type requires and rejects.
        title, description: free text shown in reports.
    """

    # The tables before derived values were filled in, which `replace` reuses. Unlike a private
    # attribute, a slot is neither compared nor passed on to an updated copy.
    __slots__ = ("read_tables",)

    _files: tuple[PinnedFile, ...] = PrivateAttr(default=())
    kind: ClassVar[PlanKind]
    title: str = Field(default="", description="Title shown in reports.")
    description: str = Field(default="", description="Free-form description of the plan.")

    @classmethod
    def load(cls, path: str | os.PathLike[str], overrides: Iterable[str] = ()) -> Self:
        """Load a plan from a TOML file.

        Paths in the file are relative to the file's directory. Paths in overrides are
        relative to the working directory.

        Args:
            path: the TOML file.
            overrides: `KEY=VALUE` strings as for `--set`, such as `cluster.nodes=4`.

        Raises:
            PlanError: with every error and its line in the file.
        """
        parsed_overrides = [parse_override(text) for text in overrides]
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
                return cls._from_tables(tables, requests)
        except PlanError as error:
            issues = locate_issues(error.faults, text)
            raise PlanError(issues, os.fspath(path)) from None

    @classmethod
    def from_mapping(
        cls, mapping: Mapping[str, Any], overrides: Mapping[str, Any] | None = None
    ) -> Self:
        """Build a plan from nested dictionaries with the same layout as the TOML file.

        Args:
            mapping: tables by name; quantities are strings with a unit.
            overrides: values by dotted key; None removes a key.

        Raises:
            PlanError: with every error.
        """
        with ignore_pinned_files():
            tables = to_builtin_types(mapping)
            return cls._from_tables(tables, overrides_from_mapping(overrides or {}))

    @classmethod
    def _from_tables(cls, mapping: Mapping[str, Any], overrides: list[Override]) -> Self:
        sections = parse_sections(mapping, overrides, cls.kind)
        try:
            plan = cls(**sections)
        except PlanError as error:
            raise PlanError(attribute_to_overrides(overrides, error.faults)) from None
        if files := snapshot_files(vars(plan)):
            plan._files = files
        return plan

    def replace(self, overrides: Mapping[str, Any] | None = None, **named: Any) -> Self:
        """Return a copy with some keys changed; a value of None removes a key.

        Derived values, such as an unset `parallelism.data`, are derived again.

        Args:
            overrides: values by dotted key or dotted alias.
            named: values by alias, or by the last part of a key if that is unique.
                Write `global_` for `batch.global`.

        Raises:
            PlanError: with every error.

        >>> plan.replace({"cluster.nodes": 4})  # doctest: +SKIP
        >>> plan.replace(nodes=4, gpus_per_node=8)  # doctest: +SKIP
        """
        issues: list[PlanIssue] = []
        changes = dict(overrides or {})
        for name, value in named.items():
            keys = self._find_keys_by_name(name.removesuffix("_"))
            if len(keys) == 1:
                changes[keys[0]] = value
            elif keys:
                hint = f'use the dotted key, as in replace({{"{keys[0]}": ...}})'
                problem = f"is ambiguous: it could be {' or '.join(keys)}"
                issues.append(PlanIssue(name, problem, hint))
            else:
                issues.append(unknown_dotted_key_issue(name))
        if issues:
            raise PlanError(issues, "the request")
        return self._from_tables(self._tables_to_override(changes), overrides_from_mapping(changes))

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
            and not section_files(name, table)
        }
        dumped_tables = self.model_dump(
            by_alias=True, exclude=set(reused_tables), exclude_unset=True, exclude_none=True
        )
        all_tables = {**dumped_tables, **reused_tables}
        # Use the declared order, so that the result does not depend on which tables were reused.
        return {name: all_tables[name] for name in type(self).model_fields if name in all_tables}

    def _find_keys_by_name(self, name: str) -> list[str]:
        """Return the dotted keys and aliases of this plan type that end in `name`."""
        section_names = type(self).model_fields
        return [
            key
            for canonical in plan_keys()
            for key in key_and_aliases(canonical)
            if key.rpartition(".")[2] == name and key.partition(".")[0] in section_names
        ]

    def written(self, tables: Mapping[str, Any]) -> dict[str, Any]:
        """Return the non-empty TOML sections in file order, title and description first."""
        non_empty = {
            name: drop_empty_arrays(table)
            for name, table in tables.items()
            if table not in ({}, "")
        }
        return {key: non_empty[key] for key in (*TEXT_KEYS, *non_empty) if key in non_empty}
