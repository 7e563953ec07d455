"""What all plans have in common: they are read from files, and made from each other."""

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
from rehearsal.simulator.planning.text.file_references import (
    anchored,
    has_files,
    held_files,
)
from rehearsal.simulator.planning.text.hints import unknown_path
from rehearsal.simulator.planning.text.overrides import (
    Override,
    given_by,
    overrides_from,
    parse_override,
)
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.planning.text.reading import (
    Kind,
    located,
    read_mapping,
    read_sections,
)
from rehearsal.topologies.text_files import HeldFile, from_disk


class PlanFile(SettledSection):
    """A plan of some kind; every number in SI base units.

    Fields:
        kind: which tables it has.
        title, description: for people.
    """

    # The tables before they were settled, which `replace` reuses. Unlike a private
    # attribute, a slot is neither compared nor passed on to an updated copy.
    __slots__ = ("read_tables",)

    _files: tuple[HeldFile, ...] = PrivateAttr(default=())
    kind: ClassVar[Kind]
    title: str = Field(default="", description="What the reports are headed with.")
    description: str = Field(default="", description="What the plan is for.")

    @classmethod
    def load(cls, path: str | os.PathLike[str], overrides: Iterable[str] = ()) -> Self:
        """Plan in the TOML file at `path`.

        Files that it names are found from its folder; those of overrides from here.

        Args:
            path: of the file.
            overrides: such as `cluster.nodes=4`, as after `--set`.

        Raises:
            PlanError: with every fault, and where in the file it is.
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
        """Plan in a file that was read already; `content` is what its text says."""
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
        """Plan in nested tables, as TOML would give them.

        Args:
            mapping: tables by name; quantities are text with a unit.
            overrides: dotted keys and their values; None takes a key out.

        Raises:
            PlanError: with every fault.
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
        plan._files = held_files(plan.model_dump(exclude_unset=True))
        return plan

    def replace(self, overrides: Mapping[str, Any] | None = None, **named: Any) -> Self:
        """A plan with other values, by dotted key; None takes a key out.

        What was worked out and not given, such as `parallelism.data`, is worked
        out again.

        Args:
            overrides: dotted keys and their values.
            named: the same by the last part of a key, where no other key ends so;
                `global_` for `batch.global`.

        Raises:
            PlanError: with every fault.

        >>> plan.replace({"cluster.nodes": 4})  # doctest: +SKIP
        >>> plan.replace(nodes=4)  # doctest: +SKIP
        """
        faults: list[Fault] = []
        changes = dict(overrides or {})
        for name, value in named.items():
            keys = self._keys_named(name.removesuffix("_"))
            if len(keys) == 1:
                changes[keys[0]] = value
            elif keys:
                remedy = f'write replace({{"{keys[0]}": ...}})'
                faults.append(Fault(name, f"could be {' or '.join(keys)}", remedy))
            else:
                faults.append(unknown_path(name))
        if faults:
            raise PlanError(faults, "the request")
        return self._read(self._given_but(changes), overrides_from(changes))

    def _given_but(self, changes: Iterable[str]) -> dict[str, Any]:
        """What the plan gives; tables as they are where no change is in them.

        Files are read again: what they say may have changed.
        """
        changed = {key.partition(".")[0] for key in changes}
        tables = {
            name: table
            for name, table in getattr(self, "read_tables", {}).items()
            if isinstance(table, Section)
            and name in self.model_fields_set - changed
            and not has_files({name: vars(table)})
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
        """Tables as a file has them: texts first, and nothing empty."""
        filled = {k: without_empty(v) for k, v in tables.items() if v not in ({}, "")}
        return {key: filled[key] for key in (*TEXTS, *filled) if key in filled}
