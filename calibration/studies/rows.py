"""Rows of a study: a plan, what was predicted of it, and what came of its run.

A file has every prediction before the first plan runs, and is written anew after each
that has run. Resuming matches rows by plan and never drops one.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from rehearsal.calibration.scoring.statistics import Errors, summarize
from rehearsal.calibration.studies import results
from rehearsal.simulator.errors import RehearsalError
from rehearsal.topologies.units import Count, Ratio, Seconds

_DIGITS = 5  # of times in files
_CONTENDED: Ratio = 1.05
_BASELINES = ("unshared_s", "alone_s")  # predictions that contention is judged by

Keys = dict[str, Any]
"""A table of a plan."""


class Drawn(NamedTuple):
    """A plan of a study.

    Fields:
        name: kind, graph and hosts.
        kind: of split.
        plan: as a mapping.
    """

    name: str
    kind: str
    plan: Keys


class Seen(NamedTuple):
    """What was measured of a row.

    Fields:
        times: of the steps that count [s].
        others: further figures, by their names in the file.
    """

    times: tuple[Seconds, ...]
    others: Mapping[str, Any]

    @property
    def time(self) -> Seconds:
        """The median step [s]."""
        return median(self.times)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Row:
    """A plan of a study.

    Fields:
        drawn: the plan.
        predicted: step time, by the event engine [s].
        others: what else was predicted, by names in the file: `unshared_s` with a
            cable between every two hosts, `alone_s` with every message alone [s].
        seen: what came of the run; None before it.
        stored: all its keys in the file that it was read from; they are written back.
    """

    drawn: Drawn
    predicted: Seconds
    others: Mapping[str, Any] = field(default_factory=dict)
    seen: Seen | None = None
    stored: Mapping[str, Any] = field(default_factory=dict)

    @property
    def error(self) -> float:
        """Relative error of the prediction."""
        assert self.seen is not None, "it has run"
        return self.predicted / self.seen.time - 1

    @property
    def is_contended(self) -> bool:
        """Whether messages slow each other."""
        return self._is_beyond("unshared_s")

    @property
    def is_contended_between_ops(self) -> bool:
        """Whether those of different ops do."""
        return self._is_beyond("alone_s")

    def _is_beyond(self, name: str) -> bool:
        figure = self.others.get(name)
        return figure is not None and self.predicted > _CONTENDED * figure


def drawn_rows(
    draw: Callable[[str], Drawn],
    kinds: Iterable[str],
    predicted: Callable[[Drawn], Row],
    between: tuple[Seconds, Seconds],
) -> Iterator[Row]:
    """Plans that can be built, and are neither too short nor too long to run.

    Args:
        draw: a plan of a kind.
        kinds: taken in turn, for ever.
        predicted: a plan with its predictions.
        between: the shortest and the longest step [s].
    """
    shortest, longest = between
    for kind in cycle(kinds):
        while True:
            try:
                row = predicted(draw(kind))
            except RehearsalError:
                continue
            if shortest <= row.predicted <= longest:
                yield row
                break


def errors_of(rows: Iterable[Row]) -> Errors | None:
    """Errors of those rows that have run."""
    return summarize([(row.drawn.name, row.error) for row in rows if row.seen])


def error_tables(rows: Sequence[Row]) -> Iterable[str]:
    """Tables of errors: all rows, those with contention, those of each kind."""
    seen = [row for row in rows if row.seen]
    parts = {"all": seen, "contended": [row for row in seen if row.is_contended]}
    for row in seen:
        parts.setdefault(row.drawn.kind, []).append(row)
    for name, some in parts.items():
        if seen:
            yield from ("", f"[errors.{name}]", *results.keys(_summary(some)))


def _summary(rows: Sequence[Row]) -> dict[str, object]:
    errors = errors_of(rows)
    if errors is None:
        return {"rows": 0}
    return {
        "rows": errors.rows,
        "median": round(errors.median, 4),
        "p90": round(errors.p90, 4),
        "bias": round(errors.bias, 4),
        "worst": round(errors.worst, 4),
        "worst_row": errors.worst_id,
    }


def entry(row: Row) -> dict[str, object]:
    """Row as a file has it; its plan is JSON."""
    values: dict[str, object] = {
        **row.stored,
        "name": row.drawn.name,
        "kind": row.drawn.kind,
        "plan": json.dumps(row.drawn.plan),
        "predicted_s": round(row.predicted, _DIGITS),
        **{name: _short(value) for name, value in row.others.items()},
    }
    if row.seen is not None:
        values |= {
            "measured_s": round(row.seen.time, _DIGITS),
            "steps_s": [round(time, _DIGITS) for time in row.seen.times],
            "error": round(row.error, 4),
            **row.seen.others,
        }
    return values


def _short(value: Any) -> Any:
    return round(value, _DIGITS) if isinstance(value, float) else value


def resumed(stored: Sequence[Row], drawn: Iterable[Row]) -> list[Row]:
    """All stored rows in their order, then the drawn plans that are not among them.

    A measured row keeps the prediction that was made before its run. A row that has
    not run takes the current prediction.
    """
    fresh = {plan_key(row): row for row in drawn}
    known = {plan_key(row) for row in stored}
    return [
        *(row if row.seen else fresh.get(plan_key(row), row) for row in stored),
        *(row for key, row in fresh.items() if key not in known),
    ]


def plan_key(row: Row) -> str:
    """Identity of a row: its plan, whatever the order of its keys."""
    return json.dumps(row.drawn.plan, sort_keys=True)


def stored_rows(path: Path, names: Sequence[str]) -> list[Row]:
    """All rows of a file, with the predictions that it holds.

    Args:
        path: of a file that `entry` wrote.
        names: of further figures of a run.

    Raises:
        ResultsError: the file or one of its rows cannot be read.
    """
    tables, rows = results.read(path), []
    for number, values in enumerate(tables["row"], start=1):
        try:
            rows.append(_stored_row(values, names, results.conditions(tables)))
        except (KeyError, TypeError, ValueError) as error:
            problem = f"missing key {error}" if isinstance(error, KeyError) else error
            raise results.ResultsError(f"{path}: row {number}: {problem}") from None
    return rows


def _stored_row(values: Keys, names: Sequence[str], conditions: str) -> Row:
    row = Row(
        drawn=Drawn(values["name"], values["kind"], json.loads(values["plan"])),
        predicted=float(values["predicted_s"]),
        others={name: values[name] for name in _BASELINES if name in values},
        stored=values,
    )
    if "steps_s" not in values:
        return row
    others = {name: values[name] for name in names if name in values}
    seen = Seen(tuple(map(float, values["steps_s"])), others)
    # Rewriting the file renews its header, so the row takes its conditions along.
    stored = {**values, "conditions": values.get("conditions", conditions)}
    return replace(row, seen=seen, stored=stored)


def recorded(path: Path, names: Sequence[str]) -> list[Row]:
    """The measured ones of `stored_rows`."""
    return [row for row in stored_rows(path, names) if row.seen]


def contended(rows: Sequence[Row]) -> Mapping[str, Count]:
    """Number of contended rows, in both meanings [1]."""
    return {
        "contended": sum(row.is_contended for row in rows),
        "contended_between_ops": sum(row.is_contended_between_ops for row in rows),
    }
