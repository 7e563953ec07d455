"""Read the table of unknowns, and select the rows that apply to a plan."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.units import Ratio

TABLE_FILE = Path(__file__).with_name("unknowns.toml")

Conditions = Mapping[str, Any]
"""A value, or a list of allowed values, for each of some facts."""

_EMPTY: Mapping[str, Any] = {}


class Unknown(NamedTuple):
    """Something that a plan does not say, and that changes its time.

    A *fact* is a dotted key of the plan, or a name from `facts.py`.

    Fields:
        varies: What it changes. `shifts.py` lists the choices.
        fast, slow: The ends of its 90 % range, as factors on the time of what it changes.
        source: Where those ends come from.
        measure, method: What to measure to narrow it, and by which of the table's methods. Empty
            if no measurement can.
        nodes: How many nodes that takes, if it depends on the plan: the `fewest` that the job fits
            on, `two`, or a `quarter` of the plan's.
        when: The unknown applies if all of these facts hold.
        unless: It does not apply if any of these holds, such as a stated value.
        shared_by: Two plans meet the same value of it if they agree in these facts.
        prior: The start of each end that `python -m tools.fitting.unknowns` fits.
        is_assumed: Whether too few runs of its kind of job are published to check the interval.
    """

    name: str
    title: str
    varies: Sequence[str]
    fast: float
    slow: float
    source: str
    measure: str = ""
    method: str = ""
    nodes: str = ""
    when: Conditions = _EMPTY
    unless: Conditions = _EMPTY
    shared_by: Sequence[str] = ()
    prior: Mapping[str, float] = _EMPTY
    is_assumed: bool = False


class Table(NamedTuple):
    """The content of `unknowns.toml`.

    Fields:
        budget_share: How far a budget lies towards the slow end of an interval.
        commands: The command of each method of measuring.
    """

    unknowns: Mapping[str, Unknown]
    budget_share: Ratio
    commands: Mapping[str, str]


class Facts(NamedTuple):
    """A plan, and the facts about it that are no keys."""

    plan: object
    derived: Mapping[str, object]

    def get(self, name: str) -> object:
        """Return a fact; None if the plan has no such thing, as a collective has no model."""
        if "." not in name:
            return self.derived.get(name)
        try:
            return attrgetter(name)(self.plan)
        except AttributeError:
            return None

    def holds(self, name: str, wanted: object) -> bool:
        """Return whether a fact has a value, or one of a list. True stands for any but none."""
        value = self.get(name)
        if isinstance(wanted, bool):
            return bool(value) == wanted
        return value in wanted if isinstance(wanted, list) else value == wanted

    def describe_instance(self, unknown: Unknown) -> str:
        """Return the `instance` of an unknown's shift."""
        return " ".join(str(self.get(name)) for name in unknown.shared_by)


@cache
def load_table() -> Table:
    """Load the table of unknowns."""
    content = tomllib.loads(TABLE_FILE.read_text("utf-8"))
    unknowns = {name: Unknown(name, **row) for name, row in content["unknowns"].items()}
    commands = {name: method["command"] for name, method in content["methods"].items()}
    return Table(unknowns, content["budget"]["share"], commands)


def get_command(method: str) -> str:
    """Return the command of a method of measuring; empty for no method."""
    return load_table().commands[method] if method else ""


def select_unknowns(facts: Facts) -> list[Unknown]:
    """Return the rows that apply to a plan."""
    return [
        unknown
        for unknown in load_table().unknowns.values()
        if all(facts.holds(*condition) for condition in unknown.when.items())
        and not any(facts.holds(*condition) for condition in unknown.unless.items())
    ]
