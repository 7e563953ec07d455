"""The result of `validate --shrink --network emulated`: its points, their order, and the report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import isnan, nan
from operator import attrgetter
from textwrap import shorten
from typing import Any

from typing_extensions import override

from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.plan_support.plan_key_support import KeyChange
from rehearsal.calibration.backend.plan_support.uneven_split import describe_batch_change
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply
from rehearsal.calibration.backend.shrinking.emulated_plan import TIMED_EXECUTION, Factors
from rehearsal.calibration.backend.validating.ratio_verdicts import (
    DECISIVE_RATIO,
    NOT_RUN,
    TIE_RATIO,
    Pair,
    PairRatios,
    PointTimes,
    RatioVerdicts,
    are_apart,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.analyses.point_columns import list_setting_columns
from rehearsal.simulator.analyses.row_numbers import name_numbered_rows
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.key_aliases import display_key
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.table import Column, Table, build_row
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.units import Ratio, Seconds, format_quantity, parse_quantity

_NOT_EMULATED = "not emulated"
_IN_PROPORTION = "in proportion to the hosts, bytes or period"
_MAX_VALUE_WIDTH = 80
_NODE_KEYS = ("cluster.groups", "cluster.stragglers")
_REPORT_TABLES = {"title", "description", "run", "expect", "imported"}
_SIZE_KEYS = {"nodes", "workers", "tensor", "context", "pipeline", "expert", "zero", "shard"}
_MINOR_KEYS = ("recompute", "data", "order", "site_axis", "bucket", "bandwidth")
_NEXT_STEP = Finding(
    "next step", "for times on your own nodes, validate there without `--shrink --network emulated`"
)


@dataclass(frozen=True)
class EmulatedPoint:
    """One point of a comparison, at full size and reduced.

    Fields:
        settings: The swept values, and the plan's name if there are several.
        requested: The full-size plan; None if it is invalid.
        plan: The part of it that is reduced: the plan itself, or the update of an RL step.
        full_size_s: The predicted step time of `plan`.
        predicted_s, measured_s: The step time of `reduced`, divided by `stretch`.
        unfitted_s: `predicted_s` before the factors on transfers and latency were fitted.
        stretch: How many times slower than the common factor `reduced` runs.
        core_shortage: The machine's CPU cores, if they were too few for the run.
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
    factors: Factors = Factors(1.0)  # noqa: RUF009 - a tuple
    unfitted_s: Seconds | None = None
    core_shortage: CoreSupply | None = None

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
        plans = self.requested, plan_for_backend(self.reduced, TIMED_EXECUTION)
        planned, used = map(_dump, plans)
        stated = _dump(self.requested, is_written=True)
        # The defaults in their tables would hide the GPU types.
        planned |= {key: stated[key] for key in _NODE_KEYS if key in stated}
        written = stated | _dump(self.reduced, is_written=True)
        values = ((key, planned.get(key), used.get(key)) for key in written)
        changes = {
            key: KeyChange(key, old, new, _find_reason(key, old, new))
            for key, old, new in values
            if old != new
        }
        changes |= {change.key: change for change in self._split_changes}
        return list(changes.values())

    @cached_property
    def _split_changes(self) -> list[KeyChange]:
        """The uneven shares that the scale model keeps. Those within a host are not emulated."""
        assert self.plan is not None, "the point was reduced"
        assert self.reduced is not None, "the point was reduced"
        changes = []
        if stages := self.reduced.parallelism.stages:
            planned = self.plan.parallelism.stages
            if planned is None:
                planned = tuple(partition_plan(resolve_plan(self.plan)).layers_per_stage)
                changes.append(KeyChange("parallelism.balance", "time", None, ""))
            changes.append(KeyChange("parallelism.stages", planned, stages, _IN_PROPORTION))
        if self.reduced.batch.balance == "time":
            plans = self.plan, self.reduced
            counts = (resolve_plan(plan).microbatches_per_replica for plan in plans)
            changes.append(describe_batch_change(*counts))
        return changes


def _find_reason(key: str, planned: Any, used: Any) -> str:
    """Return why a key was changed; empty if that only scales times, or keeps the meaning."""
    table, _, name = key.rpartition(".")
    if name == "topology" and planned != "switch":
        return "a route can use only one uplink" if used == "clos" else _NOT_EMULATED
    if name == "latency" and table != "cluster.network":
        return "for the same share of the step, with fewer messages"
    if name in _SIZE_KEYS and table != "cluster.sites":
        return "few hosts of one rank, whose compute includes what stays within a node"
    if name == "algorithm":
        return "" if used in UNNAMED_ALGORITHMS else "the full-size choice for gradients"
    is_listed = table in {"parallelism", "synchronization"} and not name.startswith(_MINOR_KEYS)
    if is_listed and (name == "grace" or (used and type(used) in {int, float})):
        return _IN_PROPORTION
    if key in _NODE_KEYS:
        return "hosts of one type, whose slowdowns give each the compute time of its nodes"
    if is_listed or name in {"background", "failed", "degraded", "file", "balance"}:
        return _NOT_EMULATED
    return ""


def _dump(plan: Plan | None, *, is_written: bool = False) -> dict[str, Any]:
    """Return the dotted keys that describe the job, with or without their defaults."""
    options: Any = {"exclude": _REPORT_TABLES, "exclude_none": True, "exclude_unset": is_written}
    return dict(flatten_config(plan.model_dump(**options))) if plan else {}


def _is_reordered(ratios: PairRatios) -> bool:
    least = TIE_RATIO if ratios.expected >= DECISIVE_RATIO else 1
    return ratios.expected >= TIE_RATIO and ratios.predicted < least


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
    Column("got_cores", None, lambda point: not point.core_shortage if point.measured_s else None),
    Column("hosts", "hosts", lambda point: point.reduced and point.reduced.cluster.nodes),
    Column("stretch", "stretch", attrgetter("stretch")),
    Column("reason", None, attrgetter("reason")),
]


@dataclass(frozen=True)
class EmulatedComparison(RatioVerdicts):
    """Reduced points with their median factors, and the runs of those that have finished."""

    title: str
    points: Sequence[EmulatedPoint]
    factors: Factors
    is_interrupted: bool = False

    subject = "full-size comparison"
    expectation = "at full size"

    @property
    @override
    def is_comm_as_predicted(self) -> bool:
        return all(point.is_ledger_equal is not False for point in self.points)

    @property
    def has_failed_executions(self) -> bool:
        """Whether a point was reduced, but its run failed."""
        return any(point.reduced and point.reason for point in self.points)

    @property
    def reordered_pairs(self) -> list[Pair]:
        """The pairs that the reduction reversed, or made a tie although they were 20 % apart."""
        return [pair for pair, ratios in self._ratios.items() if _is_reordered(ratios)]

    @override
    def _list_times(self) -> list[PointTimes]:
        return [
            PointTimes(point.full_size_s, point.predicted_s, point.measured_s)
            for point in self.points
        ]

    @override
    def _list_core_shortages(self) -> list[CoreSupply | None]:
        return [point.core_shortage for point in self.points]

    @cached_property
    def _keys(self) -> list[tuple[dict[str, Any], list[str]]]:
        """Each point's full-size keys, and those that its scale model lacks."""
        return [
            (_dump(p.requested), [each.key for each in p.changes if each.reason == _NOT_EMULATED])
            for p in self.points
        ]

    @override
    def _explain_unchecked(self, pair: Pair) -> str:
        full, predicted, measured = ratios = self._ratios[pair]
        if isnan(predicted):
            return "a point has no scale model"
        (first, first_lost), (second, second_lost) = (self._keys[index] for index in pair)
        if lost := [key for key in first_lost + second_lost if first.get(key) != second.get(key)]:
            return f"the points differ in {display_key(lost[0])}, which is not emulated"
        if _is_reordered(ratios) or are_apart(full, predicted):
            return "the scale models do not keep the ratio"
        faster, slower = (self.points[index].unfitted_s or nan for index in pair)
        if full > DECISIVE_RATIO and slower / faster < TIE_RATIO:
            return "the scale models differ only by their fitted factors"
        return NOT_RUN if isnan(measured) else ""

    @property
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units."""
        return [{**point.settings, **build_row(_COLUMNS, point)} for point in self.points]

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data; pairs are indices into `points`."""
        return {
            "schema_version": SCHEMA_VERSION,
            **self._verdicts_to_json(),
            "reordered_pairs": [*map(list, self.reordered_pairs)],
            "time_factor": self.factors.time,
            "transfer_factor": self.factors.transfer,
            "points": [
                {
                    "set": dict(point.settings),
                    **build_row(_COLUMNS, point),
                    "factors": point.reduced and point.factors._asdict(),
                    "reduced_keys": [change._asdict() for change in point.changes],
                    "reduced_plan": point.reduced and str(point.reduced),
                }
                for point in self.points
            ],
        }

    def list_findings(self) -> list[Finding]:
        """Return everything that the report says besides its table."""
        return list(self.build_report().findings)

    def text(self) -> str:
        """Return the report that the command prints, which has no `--explain`."""
        return self.build_report().text(explain=True)

    def build_report(self) -> Answer:
        """Return the verdict, one row per point, and what the reduction changed."""
        points = self.points
        settings = [point.settings for point in self.points]
        labels = [str(number) for number in range(1, len(points) + 1)]
        table = Table.build([Column(None, "#", str, role="label")], labels)
        table |= Table.build(list_setting_columns(settings), settings) | Table.build(
            _COLUMNS, points
        )
        findings = [*self._iter_run_findings(), *self._iter_reduction_findings(), _NEXT_STEP]
        for row, point in enumerate(points):
            findings += [replace(problem, rows=(row,)) for problem in self._iter_problems(point)]
        title = f"{self.title}: step time at full size, and reduced to an emulated network"
        return Answer(title, [table.hide_constants()], findings, name_numbered_rows)

    def _iter_problems(self, point: EmulatedPoint) -> Iterator[Finding]:
        scale = (point.predicted_s or nan) / (self.factors.time * point.full_size_s or nan)
        if max(scale, 1 / scale) > 2:
            yield Finding("warning", "the reduction changed the step by over 2 times")
        if point.reason:
            yield Finding("invalid", f"not run: {point.reason}")
        if point.is_ledger_equal is False:
            yield Finding("warning", "communication UNEQUAL to the prediction")

    def _iter_reduction_findings(self) -> Iterator[Finding]:
        """List each change that matters once, with the values that its key has at any point."""
        changes: dict[str, dict[str, list[KeyChange]]] = {}
        for change in (each for point in self.points for each in point.changes if each.reason):
            changes.setdefault(change.reason, {}).setdefault(change.key, []).append(change)
        transfers = sorted(point.factors.transfer for point in self.points if point.reduced)
        fitted = " to ".join(dict.fromkeys(f"{transfers[n]:.2g}" for n in (0, -1)))
        factor = self.factors.time
        text = f"reduced: times × {factor:g}, with a small model, slow links and timed compute"
        yield Finding("note", text, figures={"time_factor": factor})
        if fitted != "1":
            yield Finding("note", f"bytes × {fitted}, fitted for fewer hosts")
        if any(point.stretch > 1 for point in self.points):
            text = "short steps ran `stretch` times slower, and their times are divided by it"
            yield Finding("legend", text)
        for reason, changes_by_key in changes.items():
            texts = (_format_changes(*item) for item in changes_by_key.items())
            text = f"changed {'; '.join(texts)}: {reason}"
            yield Finding("note", text, is_relevant=reason == _NOT_EMULATED)


def _format_changes(key: str, changes: Sequence[KeyChange]) -> str:
    """Format a key with its values at full size and, if they are others, in the scale models."""
    name = display_key(key).removeprefix("cluster.").removeprefix("synchronization.")
    planned = _format_values(change.planned for change in changes)
    if all(change.planned == change.used for change in changes):
        return f"{name} {planned}"
    return f"{name} {planned} → {_format_values(change.used for change in changes)}"


def _format_values(values: Iterable[Any]) -> str:
    """Format the distinct values of a key; of more than three, only the first and the last."""
    texts = [*dict.fromkeys(map(_format_value, values))]
    return " or ".join(texts if len(texts) <= 3 else (texts[0], "…", texts[-1]))


def _format_value(value: Any) -> str:
    if isinstance(value, str) and value.endswith(" s"):
        return format_quantity(parse_quantity(value, "s"), "s", 2)
    text = "unset" if value in (None, ()) else toml_value(value).strip('"')
    return shorten(text, _MAX_VALUE_WIDTH, placeholder=" …")
