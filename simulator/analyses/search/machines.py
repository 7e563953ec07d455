"""The best split on each of several machines: devices, links, or any other keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import wrap
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.sweep import Over, combinations
from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.pricing import merit
from rehearsal.simulator.analyses.search.searching import search
from rehearsal.simulator.analyses.search.split import KEYS
from rehearsal.simulator.analyses.search.table import WIDTH
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.columns import aligned, rate
from rehearsal.simulator.output.reporting.html import html_page
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.sweeping.points import (
    Measures,
    described,
    short_names,
)
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio, format_quantity

_SPLIT = {"tensor": "tp", "pipeline": "pp", "context": "cp", "data": "dp"}
_SPLIT |= {"micro": "micro", "zero": "ZeRO"}
_EQUAL: Ratio = 5e-4  # as far as an answer shows it
_VERDICTS = {
    "time": "is {:.1%} faster than",
    "throughput": "makes {:.1%} more samples a second and device than",
    "devices": "needs fewer devices than",
    "days": "ends its run sooner than",
    "money": "costs less than",
    "energy": "takes less energy than",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """One combination of values, searched.

    Fields:
        settings: the value of each key.
        search: what was found; None if these make no plan.
        reason: why they make none.
    """

    settings: Mapping[str, Any]
    search: Search | None
    reason: str = ""

    @property
    def best(self) -> Measures | None:
        """What the best plan costs here; None if none fits."""
        ranked = self.search.ranked if self.search else ()
        return ranked[0].measures if ranked else None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Machines:
    """The best split on each machine.

    Fields:
        machines: in the order asked for.
    """

    machines: tuple[Machine, ...]

    @property
    def is_interrupted(self) -> bool:
        """Whether somebody stopped it."""
        return any(each.search and each.search.is_interrupted for each in self.machines)

    @property
    def best(self) -> Plan | None:
        """The best plan of all, without a title that names a machine; None if none."""
        for each in self._ranked():
            if each.search and (found := each.search.best):
                return found.replace({"title": None, "description": None})
        return None

    @property
    def rows(self) -> list[dict[str, Any]]:
        """The best row of each machine's search, its settings first."""
        return [
            {**each.settings, **each.search.rows[0]}
            for each in self.machines
            if each.search and each.best
        ]

    def text(self) -> str:
        """A row a machine, the best first, and what that says."""
        lines = [f"  {line}" for line in aligned(self._table(), num_left=0)]
        said = [line for each in self._said() for line in wrap(each, WIDTH)]
        return "\n".join([*lines, "", *said])

    def to_csv(self) -> str:
        """Rows under their names."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "machines": [
                {
                    "set": dict(each.settings),
                    "search": each.search and each.search.to_json(),
                    "reason": each.reason,
                }
                for each in self.machines
            ],
        }

    def _ranked(self) -> list[Machine]:
        return sorted((each for each in self.machines if each.best), key=_merit)

    def _table(self) -> list[list[str]]:
        names = short_names(tuple(self.machines[0].settings))
        heading = [*names.values(), *_SPLIT.values(), "step", "samples/s"]
        rows = [heading]
        for each in self._ranked():
            assert each.search
            assert each.best
            split = each.search.ranked[0].settings
            rows.append(
                [
                    *map(str, each.settings.values()),
                    *(str(split[KEYS[name]]) for name in _SPLIT),
                    format_quantity(each.best.step_time_s, "s"),
                    rate(each.best.samples_per_s),
                ]
            )
        return rows

    def _said(self) -> list[str]:
        ranked = self._ranked()
        lines = [
            f"{described(each.settings)}: {each.reason or 'no split fits'}"
            for each in self.machines
            if not each.best
        ]
        if len(ranked) > 1 and ranked[0].search:
            ahead = _merit(ranked[1])[0] / _merit(ranked[0])[0] - 1
            first, second = (described(each.settings) for each in ranked[:2])
            verdict = _VERDICTS[ranked[0].search.request.objective].format(ahead)
            if ahead < _EQUAL:
                verdict = "is as good as"
            lines.insert(0, f"{first} {verdict} {second}, each with its best split.")
        return lines

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        return f"<Machines: {len(self.machines)}>"

    def _repr_html_(self) -> str:
        """Table for a notebook."""
        return html_page("The best split on each", self._table(), self._said())


def _merit(machine: Machine) -> tuple[float, float]:
    """What machines are ordered by, the best first."""
    assert machine.search
    return merit(machine.search.ranked[0], machine.search.request)


def search_machines(plan: Plan, over: Over, *options: Any, **more: Any) -> Machines:
    """The best split of `plan` under every combination of the values in `over`.

    Args:
        plan: where the other values come from.
        over: as for `scale`, such as `{"cluster.device": [...]}`.
        options, more: as for `search`.

    Raises:
        PlanError: a request that means nothing.
    """
    machines: list[Machine] = []
    for settings in combinations(over):
        try:
            changed = plan.replace({KEYS["data"]: None, **settings})
        except PlanError as error:
            reason = "; ".join(f"{f.key}: {f.problem}" for f in error.faults)
            machines.append(Machine(settings=settings, search=None, reason=reason))
            continue
        found = search(changed, *options, **more)
        machines.append(Machine(settings=settings, search=found))
        if found.is_interrupted:
            break
    return Machines(machines=tuple(machines))
