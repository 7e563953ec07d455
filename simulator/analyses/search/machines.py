"""The best layout on each of several machines: GPUs, networks, or any other keys."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import wrap
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.sweep import Over, combinations
from rehearsal.simulator.analyses.search.evaluation import merit
from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.job import Job
from rehearsal.simulator.analyses.search.layout import KEYS
from rehearsal.simulator.analyses.search.searching import as_job, search
from rehearsal.simulator.analyses.search.table import WIDTH, choices, fitted
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.html import html_page
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.sweeping.points import Measures, described, short_names
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio, Seconds

_EQUAL: Ratio = 5e-4  # below the precision of the output
_INSTANT: Seconds = 1e-3  # budget of a search that starts too late
_VERDICTS = {
    "time": "is {:.1%} faster than",
    "throughput": "has {:.1%} more throughput per GPU than",
    "devices": "needs fewer GPUs than",
    "days": "finishes its run sooner than",
    "money": "costs less than",
    "energy": "uses less energy than",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The search for one combination of values.

    Fields:
        settings: the value of each key.
        search: its result; None if the values give no valid plan.
        reason: why they do not.
    """

    settings: Mapping[str, Any]
    search: Search | None
    reason: str = ""

    @property
    def best(self) -> Measures | None:
        """The prediction for the best layout; None if none fits."""
        ranked = self.search.ranked if self.search else ()
        return ranked[0].measures if ranked else None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Machines:
    """The best layout on each machine.

    Fields:
        machines: in the order asked for.
    """

    machines: tuple[Machine, ...]

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the search."""
        return any(each.search and each.search.is_interrupted for each in self.machines)

    @property
    def is_complete(self) -> bool:
        """Whether every search ran to its end."""
        return all(each.search.is_complete for each in self.machines if each.search)

    @property
    def best_settings(self) -> Mapping[str, Any]:
        """The values that make the best machine; empty if no layout fits on any."""
        return next((each.settings for each in self._ranked()), {})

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
        """One row per machine, the best first, and the conclusion."""
        lines = fitted(self._rows())
        if not self.is_complete:
            lines = ["Incomplete search: better layouts may exist.", "", *lines]
        said = [line for each in self._said() for line in wrap(each, WIDTH)]
        return "\n".join([*lines, "", *said])

    def to_csv(self) -> str:
        """The rows as CSV, with a header."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "is_complete": self.is_complete,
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

    def _rows(self) -> list[dict[str, str]]:
        names = short_names(tuple(self.machines[0].settings))
        return [
            {names[key]: str(value) for key, value in each.settings.items()}
            | {
                name: cell
                for name, cell in choices(each.search.ranked[0]).items()
                if name not in names.values()
            }
            | {"samples/s": rate(each.best.samples_per_s)}
            for each in self._ranked()
            if each.search and each.best
        ]

    def _said(self) -> list[str]:
        ranked = self._ranked()
        lines = [
            f"{described(each.settings)}: {each.reason or 'no layout fits'}"
            for each in self.machines
            if not each.best
        ]
        if len(ranked) > 1 and ranked[0].search:
            ahead = _merit(ranked[1])[0] / _merit(ranked[0])[0] - 1
            first, second = (described(each.settings) for each in ranked[:2])
            verdict = _VERDICTS[ranked[0].search.request.objective].format(ahead)
            if ahead < _EQUAL:
                verdict = "is as good as"
            lines.insert(0, f"{first} {verdict} {second}, each with its best layout.")
        return lines

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        return f"<Machines: {len(self.machines)}>"

    def _repr_html_(self) -> str:
        """The table for a notebook."""
        rows = self._rows()
        table = [list(row) for row in (*rows[:1], *(row.values() for row in rows))]
        return html_page("The best layout on each machine", table, self._said())


def _merit(machine: Machine) -> tuple[float, float]:
    """Sort key of machines; the best is the smallest."""
    assert machine.search
    return merit(machine.search.ranked[0], machine.search.request)


def search_machines(
    plan: Plan | Job | str | os.PathLike[str],
    over: Over,
    *options: Any,
    budget: Seconds | None = None,
    **more: Any,
) -> Machines:
    """Find the best layout of `plan` for every combination of the values in `over`.

    Args:
        plan: as for `search`.
        over: as for `scale`, such as `{"cluster.device": [...]}`.
        budget: wall-clock time for all searches together [s].
        options, more: as for `search`.

    Raises:
        PlanError: an invalid argument or plan.
    """
    began, keep = time.monotonic(), more.get("keep", ())
    job, every = as_job(plan, keep), list(combinations(over))
    machines: list[Machine] = []
    for done, settings in enumerate(every):
        try:
            changed = job.replace({KEYS["data"]: None, **settings}, keep)
        except PlanError as error:
            reason = "; ".join(f"{f.key}: {f.problem}" for f in error.faults)
            machines.append(Machine(settings=settings, search=None, reason=reason))
            continue
        share = budget
        if budget is not None and budget > 0:
            left = budget - (time.monotonic() - began)
            share = max(left / (len(every) - done), _INSTANT)
        found = search(changed, *options, budget=share, **more)
        machines.append(Machine(settings=settings, search=found))
        if found.is_interrupted:
            break
    return Machines(machines=tuple(machines))
