"""Base class of all plan types: loading from files and deriving variants."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field, PrivateAttr

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.tables.aliases import canonical_tables, spellings
from rehearsal.simulator.planning.tables.index import TEXTS, plan_keys
from rehearsal.simulator.planning.tables.section import Section, SettledSection
from rehearsal.simulator.planning.text.dumping import without_empty
from rehearsal.simulator.planning.text.file_references import anchored, files_of, held_files
from rehearsal.simulator.planning.text.hints import unknown_path
from rehearsal.simulator.planning.text.overrides import (
    Override,
    given_by,
    overrides_from,
    parse_override,
)
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.planning.text.reading import Kind, located, read_mapping, read_sections
from rehearsal.topologies.text_files import HeldFile, from_disk


class PlanFile(SettledSection):
    """Base class of all plan types; every number is in SI base units.

    Fields:
        kind: the tables that this plan type requires and rejects.
        title, description: free text shown in reports.
    """

    # The tables before they were settled, which `replace` reuses. Unlike a private
    # attribute, a slot is neither compared nor passed on to an updated copy.
    __slots__ = ("read_tables",)

    _files: tuple[HeldFile, ...] = PrivateAttr(default=())
    kind: ClassVar[Kind]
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
        requests = [parse_override(text) for text in overrides]
        return cls.from_text(*read_mapping(path), path, requests)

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
            with from_disk():
                tables = anchored(canonical_tables(content), Path(path).parent)
                return cls._read(tables, requests)
        except PlanError as error:
            faults = located(error.faults, text)
            raise PlanError(faults, os.fspath(path)) from None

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
        with from_disk():
            return cls._read(builtin(mapping), overrides_from(overrides or {}))

    @classmethod
    def _read(cls, mapping: Mapping[str, Any], requests: list[Override]) -> Self:
        sections = read_sections(mapping, requests, cls.kind)
        try:
            plan = cls(**sections)
        except PlanError as error:
            raise PlanError(given_by(requests, error.faults)) from None
        if files := held_files(vars(plan)):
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
        faults: list[Fault] = []
        changes = dict(overrides or {})
        for name, value in named.items():
            keys = self._keys_named(name.removesuffix("_"))
            if len(keys) == 1:
                changes[keys[0]] = value
            elif keys:
                remedy = f'use the dotted key, as in replace({{"{keys[0]}": ...}})'
                faults.append(Fault(name, f"is ambiguous: it could be {' or '.join(keys)}", remedy))
            else:
                faults.append(unknown_path(name))
        if faults:
            raise PlanError(faults, "the request")
        return self._read(self._given_but(changes), overrides_from(changes))

    def _given_but(self, changes: Iterable[str]) -> dict[str, Any]:
        """What the plan gives; tables as they are where no change is in them.

        Files are read again: what they say may have changed.
        """
        unchanged = self.model_fields_set - {key.partition(".")[0] for key in changes}
        tables = {
            name: table
            for name, table in getattr(self, "read_tables", {}).items()
            if name in unchanged and isinstance(table, Section) and not files_of(name, table)
        }
        given = self.model_dump(
            by_alias=True, exclude=set(tables), exclude_unset=True, exclude_none=True
        )
        known = {**given, **tables}
        return {name: known[name] for name in type(self).model_fields if name in known}

    def _keys_named(self, name: str) -> list[str]:
        """Dotted keys and aliases of this plan type whose last part is `name`."""
        tables = type(self).model_fields
        return [
            key
            for canonical in plan_keys()
            for key in spellings(canonical)
            if key.rpartition(".")[2] == name and key.partition(".")[0] in tables
        ]

    def written(self, tables: Mapping[str, Any]) -> dict[str, Any]:
        """The tables in file order: title and description first, no empty ones."""
        filled = {k: without_empty(v) for k, v in tables.items() if v not in ({}, "")}
        return {key: filled[key] for key in (*TEXTS, *filled) if key in filled}
