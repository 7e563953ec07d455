"""Parses a plan and its overrides into validated sections, or located errors."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from pydantic import ValidationError

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.libraries import with_library
from rehearsal.simulator.planning.rules.checks import faults_between
from rehearsal.simulator.planning.tables.aliases import canonical_key, spellings
from rehearsal.simulator.planning.tables.index import SECTIONS, TEXTS, keys_in
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.planning.text.files import read_text
from rehearsal.simulator.planning.text.foreign import foreign, foreign_tables
from rehearsal.simulator.planning.text.hints import meant_key, unknown_key
from rehearsal.simulator.planning.text.limits import oversized
from rehearsal.simulator.planning.text.overrides import Override, given_by, overridden
from rehearsal.simulator.planning.text.positions import KeyPath, Place, finder, key_path
from rehearsal.simulator.planning.text.spelling import model_name, printable, respelled
from rehearsal.simulator.planning.text.syntax import syntax_fault
from rehearsal.simulator.planning.text.validation_messages import faults_of, missing, not_a_table

_TOP = frozenset(keys_in(""))


class Kind(NamedTuple):
    """What sort of plan a file holds.

    Fields:
        required: tables that it needs.
        foreign: tables of other sorts, which it cannot have.
        remedy: against a foreign table beside its own.
        wanted: what to say where all tables are foreign.
    """

    required: tuple[str, ...]
    foreign: tuple[str, ...]
    remedy: str
    wanted: str


TRAINING = Kind(
    ("model", "batch", "cluster"),
    ("collective", "similarity_search"),
    "remove it from this training plan, or remove [model] and [batch]",
    "a training plan is required here",
)
_OF_TRAINING = (
    *("model", "batch", "parallelism", "training", "synchronization"),
    *("stage_times", "device_step", "run", "expect"),
)
COLLECTIVE = Kind(
    ("collective", "cluster"),
    ("similarity_search", *_OF_TRAINING),
    "remove it from this collective benchmark, or remove [collective]",
    "a collective benchmark plan is required here",
)
SIMILARITY_SEARCH = Kind(
    ("similarity_search", "cluster"),
    ("collective", *_OF_TRAINING),
    "remove it from this similarity search, or remove [similarity_search]",
    "a similarity search plan is required here",
)


def read_mapping(path: str | os.PathLike[str]) -> tuple[str, dict[str, Any]]:
    """Text of a plan file and its content."""
    text = read_text(path)
    if too_large := oversized(text):
        raise PlanError([too_large], os.fspath(path))
    try:
        mapping = tomllib.loads(text)
    except RecursionError:
        fault = Fault("syntax", "arrays or tables are nested too deeply")
        raise PlanError([fault], os.fspath(path)) from None
    except ValueError as error:
        wrong = foreign(text) or syntax_fault(text, str(error))
        raise PlanError([wrong], os.fspath(path)) from None
    # A file without tables looks like comments.
    if other := foreign_tables(mapping) if mapping else foreign(text):
        raise PlanError([other], os.fspath(path))
    return text, mapping


def read_sections(
    mapping: Mapping[str, Any], overrides: Sequence[Override] = (), kind: Kind = TRAINING
) -> dict[str, Any]:
    """Arguments of a `Plan`: its sections, each valid in itself.

    Raises:
        PlanError: with the faults inside sections and, as far as whole sections
            allow, between them.
    """
    content, faults = overridden(mapping, overrides)
    sections: dict[str, Any] = {}
    for name, value in content.items():
        if name in TEXTS:
            sections[name] = printable(value) if isinstance(value, str) else value
            if not isinstance(value, str):
                problem = f"expected a string, got {shown(value)}"
                faults.append(Fault(name, problem, "put it in quotes"))
        elif name in kind.foreign:
            tables = set(kind.required) - {"cluster"}
            remedy = kind.remedy if tables & content.keys() else kind.wanted
            faults.append(Fault(name, "this table belongs to a different kind of plan", remedy))
        elif name in _TOP:
            faults += _read_section(name, value, sections)
        else:
            faults.append(unknown_key("", str(name)))
    meant = {_meant_table(str(name)) for name in content}
    if not meant & set(kind.foreign):
        faults += [missing(name) for name in kind.required if name not in meant]
    if faults:
        faults += faults_between(with_library(sections))
        raise PlanError(given_by(overrides, faults))
    return sections


def _meant_table(name: str) -> str:
    """Table that a name at the top of a file stands for, as far as known."""
    return name if name in _TOP else (meant_key("", name) or name)


def _read_section(name: str, value: Any, sections: dict[str, Any]) -> list[Fault]:
    if isinstance(value, SECTIONS[name]):
        sections[name] = value
        return []
    if not isinstance(value, Mapping):
        return [not_a_table(name, value)]
    given = dict(value)
    if name == "model" and isinstance(given.get("name"), str):
        given["name"] = model_name(given["name"])
    section = SECTIONS[name]
    try:
        sections[name] = section.model_validate(given)
    except ValidationError as error:
        try:
            sections[name] = section.model_validate(respelled(name, given, error))
        except ValidationError as rest:
            return list(faults_of(name, rest))
    return []


def located(faults: Sequence[Fault], text: str) -> list[Fault]:
    """Faults with line and column, in the order of the file."""
    find = finder(text)
    placed = []
    for fault in faults:
        keys = [name for key in (fault.key, *fault.involves) for name in spellings(key)]
        places = [find(key_path(key)) for key in keys]
        first = places[0][0]
        line, column = next((place for place, is_there in places if is_there), first)
        problem = fault.problem + _other_spelling(fault.key, find)
        placed.append(replace(fault, problem=problem, line=line, column=column))
    return sorted(placed, key=lambda f: (bool(f.given), f.line or 0, f.column or 0))


def _other_spelling(alias: str, find: Callable[[KeyPath], tuple[Place, bool]]) -> str:
    """Where the file also sets the key of `alias`; empty if that is not an alias."""
    key = canonical_key(alias)
    if key == alias:
        return ""
    for other in spellings(key):
        (line, _), is_there = find(key_path(other))
        if is_there and other != alias:
            return f" ({shown(other.rpartition('.')[2])} on line {line})"
    return ""
