"""Spell the plan keys in error messages as the user wrote them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.key_aliases import (
    canonical_key,
    display_key,
)
from rehearsal.simulator.planning.text.overrides import Override

_MAX_TABLE_DEPTH = 3  # as in cluster.network.link


def respell_issues(
    issues: Iterable[PlanIssue], tables: Mapping[str, Any], overrides: Iterable[Override] = ()
) -> list[PlanIssue]:
    """Return the issues with each key as written in `tables` or `overrides`.

    `PlanIssue.key` stays canonical, for programs.
    """
    names = {canonical_key(key): key.rpartition(".")[2] for key in _iter_dotted_keys(tables)}
    names |= {
        override.key: override.raw_key.rpartition(".")[2]
        for override in overrides
        if override.raw_key != "model"
    }
    respelled = []
    for issue in issues:
        key = issue.key
        table, dot, _ = key.rpartition(".")
        shown_key = f"{table}{dot}{names[key]}" if key in names else display_key(key)
        respelled.append(replace(issue, shown_key=shown_key))
    return respelled


def _iter_dotted_keys(tables: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for name, value in tables.items():
        yield f"{prefix}{name}"
        if isinstance(value, Mapping) and prefix.count(".") < _MAX_TABLE_DEPTH:
            yield from _iter_dotted_keys(value, f"{prefix}{name}.")
