"""The result of `validate --shrink --network emulated`: its points, their order, and the report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, permutations
from operator import attrgetter
from statistics import median
from textwrap import shorten
from typing import Any

from rehearsal.calibration.torch_engine.plan_key_support import KeyChange
from rehearsal.calibration.torch_engine.runner import plan_for_backend
from rehearsal.calibration.torch_engine.shrinking.emulated_plan import TIMED_RUN, Factors
from rehearsal.simulator.analyses.point_columns import list_setting_columns
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.table import Column, Table, build_row
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio, Seconds, format_quantity, parse_quantity

DECISIVE_RATIO = 1.2  # a pair that is predicted this far apart must run in that order
_TIE_RATIO, _MAX_DISTORTION = 1.05, 2
_DISTORTED = f"The reduction changed the step by over {_MAX_DISTORTION} times"
_MAX_LISTED, _MAX_VALUE_WIDTH = 8, 50
_REPORT_TABLES = {"title", "description", "run", "expect", "imported"}
# The report has one sentence for these.
_REPLACED_TABLES = ("model.", "batch.", "training.", "device_step.", "stage_times.")
_REPLACED_KEYS = {
    "cluster.device",
    "cluster.profile",
    "cluster.network.link",
    "synchronization.bucket",
}

Pair = tuple[int, int]
"""The indices of two points, the one that should be faster first."""


@dataclass(frozen=True, slots=True)
class EmulatedPoint:
    """One point of a comparison, at full size and reduced.

    Fields:
        settings: The swept values, and the plan's name if there are several.
        requested: The full-size plan; None if it is invalid.
        plan: The part of it that is reduced: the plan itself, or the update of an RL step.
        full_size_s: The predicted step time of `plan`.
        predicted_s, measured_s: The step time of `reduced`, divided by `stretch`.
        stretch: How many times slower than the common factor `reduced` runs.
        reason: Why the point could not be reduced or run, or empty.
    """

    settings: Mapping[str, Any]
    requested: Plan | None = None
    plan: Plan | None = None
    full_size_s: Seconds = 0.0
    reduced: Plan | None = None
    predicted_s: Seconds | None = None
    measured_s: Seconds | None = None
    stretch: int = 1
    is_ledger_equal: bool | None = None
    reason: str = ""

    @property
    def error(self) -> Ratio | None:
        """Predicted ÷ measured - 1."""
        return (
            self.predicted_s / self.measured_s - 1 if self.predicted_s and self.measured_s else None
        )

    @property
    def changes(self) -> list[KeyChange]:
        """The keys that differ between the full-size plan and the plan that ran."""
        if self.requested is None or self.reduced is None:
            return []
        plans = self.requested, plan_for_backend(self.reduced, TIMED_RUN)
        planned, used = (dict(_iter_keys(_dump(plan))) for plan in plans)
        tables = (_dump(plan, is_written=True) for plan in (self.requested, self.reduced))
        written = (key for table in tables for key, _ in _iter_keys(table))
        changes = (
            KeyChange(key, planned.get(key), used.get(key), "") for key in dict.fromkeys(written)
        )
        return [change for change in changes if change.planned != change.used]


def _dump(plan: Plan, *, is_written: bool = False) -> dict[str, Any]:
    """Return the tables that describe the job, with or without their defaults."""
    return plan.model_dump(exclude=_REPORT_TABLES, exclude_none=True, exclude_unset=is_written)


def _iter_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _iter_keys(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _time_column(key: str, heading: str) -> Column[EmulatedPoint]:
    return Column(
        key, heading, lambda point: getattr(point, key) or None,
        lambda time: format_quantity(time, "s"), role="answer",
    )  # fmt: skip


_COLUMNS: list[Column[EmulatedPoint]] = [
    _time_column("full_size_s", "full size"),
    _time_column("predicted_s", "predicted"),
    _time_column("measured_s", "measured"),
    Column(
        "error", "error", attrgetter("error"), lambda error: f"{100 * error:+.1f} %", role="answer"
    ),
    Column("ledger_equal", None, attrgetter("is_ledger_equal")),
    Column("hosts", "hosts", lambda point: point.reduced and point.reduced.cluster.nodes),
    Column("stretch", "stretch", attrgetter("stretch")),
    Column("reason", None, attrgetter("reason")),
]


@dataclass(frozen=True, slots=True)
class EmulatedComparison:
    """Points that were reduced by the same factors, and the runs of those that have finished."""

    title: str
    points: Sequence[EmulatedPoint]
    factors: Factors
    is_interrupted: bool = False

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether every run's communication equals its prediction."""
        return all(point.is_ledger_equal is not False for point in self.points)

    @property
    def has_failed_runs(self) -> bool:
        """Whether a point was reduced, but its run failed."""
        return any(point.reduced and point.reason for point in self.points)

    @property
    def median_error(self) -> Ratio | None:
        """The median absolute error of the finished points."""
        errors = [abs(point.error) for point in self.points if point.error is not None]
        return median(errors) if errors else None

    @property
    def reversed_pairs(self) -> list[Pair]:
        """The pairs that were predicted at least 20 % apart, and ran in the other order."""
        return self._find_reversed("predicted_s", "measured_s", DECISIVE_RATIO)

    @property
    def reordered_pairs(self) -> list[Pair]:
        """The pairs that the reduction reversed, or made a tie although they were 20 % apart."""
        distinct = self._list_pairs("predicted_s", "predicted_s", _TIE_RATIO)
        decisive = self._list_pairs("full_size_s", "predicted_s", DECISIVE_RATIO)
        reordered = self._find_reversed("full_size_s", "predicted_s", _TIE_RATIO)
        return sorted({*reordered, *(decisive.keys() - distinct.keys())})

    def _list_pairs(self, expected: str, actual: str, ratio: Ratio) -> dict[Pair, bool]:
        """Return whether each pair that is expected `ratio` apart is actually in that order."""
        times = [(getattr(point, expected), getattr(point, actual)) for point in self.points]
        known = [index for index, pair in enumerate(times) if all(pair)]
        return {
            (fast, slow): times[fast][1] <= times[slow][1]
            for fast, slow in permutations(known, 2)
            if ratio * times[fast][0] <= times[slow][0]
        }

    def _find_reversed(self, expected: str, actual: str, ratio: Ratio) -> list[Pair]:
        pairs = self._list_pairs(expected, actual, ratio)
        return [pair for pair, is_in_order in pairs.items() if not is_in_order]

    @property
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units."""
        return [{**point.settings, **build_row(_COLUMNS, point)} for point in self.points]

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data; pairs are indices into `points`."""
        return {
            "schema_version": SCHEMA_VERSION,
            "ledger_equal": self.is_comm_as_predicted,
            "is_interrupted": self.is_interrupted,
            "median_error": self.median_error,
            "reversed_pairs": [*map(list, self.reversed_pairs)],
            "reordered_pairs": [*map(list, self.reordered_pairs)],
            "time_factor": self.factors.time,
            "transfer_factor": self.factors.transfer,
            "points": [
                {
                    "set": dict(point.settings),
                    **build_row(_COLUMNS, point),
                    "reduced_keys": [change._asdict() for change in point.changes],
                    "reduced_plan": point.reduced and str(point.reduced),
                }
                for point in self.points
            ],
        }

    def text(self) -> str:
        """Return the report that the command prints."""
        return self.build_report().text()

    def build_report(self) -> TableReport:
        """Return the verdict, one row per point, and what the reduction changed."""
        points, settings = self.points, [point.settings for point in self.points]
        labels = [str(number) for number in range(1, len(points) + 1)]
        table = Table.build([Column(None, "#", str, role="label")], labels)
        table |= Table.build(list_setting_columns(settings), settings) | Table.build(
            _COLUMNS, points
        )
        table = table.hide_constants()
        rows_by_problem: dict[str, list[str]] = {}
        for label, point in zip(labels, points, strict=True):
            problems = {
                f"Not run: {point.reason}": point.reason,
                "Communication UNEQUAL to the prediction": point.is_ledger_equal is False,
                _DISTORTED: self._is_distorted(point),
            }
            for problem in compress(problems, problems.values()):
                rows_by_problem.setdefault(problem, []).append(label)
        return TableReport(
            title=f"{self.title}: step time at full size, and reduced to an emulated network",
            conclusion=[*self._describe_order()],
            table=table,
            notes=[
                f"{text}: {'rows' if rows[1:] else 'row'} {', '.join(rows)}."
                for text, rows in rows_by_problem.items()
            ],
            details=[*table.notes, *self._describe_reduction()],
        )

    def _is_distorted(self, point: EmulatedPoint) -> bool:
        """Return whether the reduced step is far from the full-size one times the time factor."""
        if point.predicted_s is None:
            return False
        ratio = point.predicted_s / (self.factors.time * point.full_size_s)
        return max(ratio, 1 / ratio) > _MAX_DISTORTION

    def _describe_order(self) -> Iterator[str]:
        num_done = sum(point.measured_s is not None for point in self.points)
        if self.is_interrupted:
            yield f"Interrupted after {num_done} of {len(self.points)} points."
        if self.median_error is not None:
            yield f"Median error of {pluralize(num_done, 'run')}: {100 * self.median_error:.1f} %."
        if num_done > 1:
            pairs = self._list_pairs("predicted_s", "measured_s", DECISIVE_RATIO)
            yield (
                f"Pairs predicted at least 20 % apart that ran in that order: {sum(pairs.values())}"
                f" of {len(pairs)}.{_format_pairs(' REVERSED', self.reversed_pairs)}"
            )
        close = self._find_reversed("predicted_s", "measured_s", _TIE_RATIO)
        if close := [pair for pair in close if pair not in self.reversed_pairs]:
            yield _format_pairs("Predicted 5 to 20 % apart, and reversed", close)
        if reordered := self.reordered_pairs:
            yield _format_pairs("The reduction reversed or tied, and so does not check", reordered)

    def _describe_reduction(self) -> Iterator[str]:
        """List each changed key once, with the values that it has at any point."""
        changes_by_key: dict[str, list[KeyChange]] = {}
        for change in (change for point in self.points for change in point.changes):
            if not (change.key in _REPLACED_KEYS or change.key.startswith(_REPLACED_TABLES)):
                changes_by_key.setdefault(change.key, []).append(change)
        time, transfer = self.factors
        yield (
            f"Reduced: times × {time:g}{f', transfers × {transfer:.2g} more' * (transfer != 1)}."
            " A small model with timed compute replaces the model, the batch and the GPUs."
        )
        if any(point.stretch > 1 for point in self.points):
            yield "Short steps ran `stretch` times slower, and their times are divided by it."
        texts = [
            f"{display_key(key).removeprefix('cluster.').removeprefix('synchronization.')}"
            f" {_format_values(each.planned for each in changes)}"
            f" → {_format_values(each.used for each in changes)}"
            for key, changes in changes_by_key.items()
        ]
        if texts:
            yield f"Changed: {'; '.join(texts)}."


def _format_values(values: Iterable[Any]) -> str:
    """Format the distinct values of a key; of more than three, only the first and the last."""
    texts = [*dict.fromkeys(map(_format_value, values))]
    return " or ".join(texts if len(texts) <= 3 else (texts[0], "…", texts[-1]))


def _format_value(value: Any) -> str:
    if isinstance(value, str) and value.endswith("B/s"):
        return format_quantity(parse_quantity(value, "B/s"), "B/s", 2)
    text = "unset" if value in (None, ()) else toml_value(value).strip('"')
    return shorten(text, _MAX_VALUE_WIDTH, placeholder=" …")


def _format_pairs(subject: str, pairs: Sequence[Pair]) -> str:
    """Name pairs by their rows, as in `3 < 5` if row 3 should have been faster."""
    listed = [f"{fast + 1} < {slow + 1}" for fast, slow in pairs[:_MAX_LISTED]]
    rest = f" and {len(pairs) - _MAX_LISTED} more" * (len(pairs) > _MAX_LISTED)
    return f"{subject}: rows {', '.join(listed)}{rest}." if pairs else ""
