"""The result of `validate --over`: predicted and measured scaling, and its verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import isnan
from operator import attrgetter
from typing import Any

from typing_extensions import override

from rehearsal.calibration.backend.measuring.execution_report import (
    describe_environment,
    list_run_findings,
)
from rehearsal.calibration.backend.plan_support.plan_as_run import JobGap
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply
from rehearsal.calibration.backend.validating.hardware_match import find_described_difference
from rehearsal.calibration.backend.validating.ratio_verdicts import (
    NOT_RUN,
    Pair,
    PointTimes,
    RatioVerdicts,
)
from rehearsal.calibration.backend.validating.validation import (
    ExecutionComparison,
    combine_loss_verdicts,
)
from rehearsal.calibration.backend.validating.validation_file import Origin
from rehearsal.simulator.analyses.point_columns import list_setting_columns
from rehearsal.simulator.analyses.row_numbers import name_numbered_rows
from rehearsal.simulator.api import Result
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.table import Column, Table, build_row
from rehearsal.simulator.planning.variants import GPUS_KEY
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.sweeping.points import format_settings
from rehearsal.units import Bytes, Ratio, Seconds, format_memory, format_quantity


@dataclass(frozen=True, slots=True)
class ValidatedPoint:
    """One point of a sweep, with its run once that has been timed.

    Fields:
        name: The name of its plan.
        settings: The swept values, and the plan's name if there are several.
        overrides: What the sweep changes in the plan, as for `--set`.
        planned: The prediction of the backend's job before the run; None if it is invalid.
        reason: Why the point was skipped or has failed, or empty.
        is_launch_bound: Whether the speed of the host decides its step time.
    """

    name: str
    settings: Mapping[str, Any]
    overrides: tuple[str, ...] = ()
    planned: Result | None = None
    comparison: ExecutionComparison | None = None
    reason: str = ""
    is_skipped: bool = False
    is_launch_bound: bool = False

    @property
    def label(self) -> str:
        """The swept values as text."""
        return format_settings(self.settings)

    @property
    def predicted(self) -> Result | None:
        """The prediction of the job as it ran, or else as it was going to."""
        return self.comparison.predicted if self.comparison else self.planned

    @property
    def num_gpus(self) -> int | None:
        """The ranks that compute."""
        return get_resolved_plan(self.predicted).cluster.num_devices if self.predicted else None

    @property
    def predicted_s(self) -> Seconds | None:
        """The predicted step time."""
        return self.predicted.step_time_s if self.predicted else None

    @property
    def measured_s(self) -> Seconds | None:
        """The measured step time; None on the mock GPU."""
        if self.comparison is None or not self.comparison.measured.has_real_times:
            return None
        return self.comparison.measured.step_time_s

    @property
    def error(self) -> Ratio | None:
        """Predicted ÷ measured - 1; None unless the point ran on the plan's hardware."""
        return self.comparison.metrics[0].error if self.comparison else None

    @property
    def gap(self) -> JobGap | None:
        """The predictions as written and as run, if the run changed any key."""
        return self.comparison.measured.gap if self.comparison else None

    def with_outcome_of(self, other: ValidatedPoint) -> ValidatedPoint:
        """Return this point with the run of one that has the same job."""
        return replace(self, comparison=other.comparison, reason=other.reason)


def _format_time(time: Seconds) -> str:
    return format_quantity(time, "s")


def _get_measured_peak(point: ValidatedPoint) -> Bytes | None:
    return point.comparison.measured.memory_reserved_bytes if point.comparison else None


def _get_execution_value(
    read: Callable[[ExecutionComparison], Any],
) -> Callable[[ValidatedPoint], Any]:
    return lambda point: read(point.comparison) if point.comparison else None


def _get_gap_value(path: str) -> Callable[[ValidatedPoint], Any]:
    return lambda point: attrgetter(path)(point.gap) if point.gap else None


_TIME_COLUMNS: list[Column[ValidatedPoint]] = [
    Column("predicted_s", "predicted", attrgetter("predicted_s"), _format_time, role="answer"),
    Column("measured_s", "measured", attrgetter("measured_s"), _format_time, role="answer"),
    Column(
        "error", "error", attrgetter("error"), lambda error: f"{100 * error:+.1f} %", role="answer"
    ),
]
_JOB_COLUMNS: list[Column[ValidatedPoint]] = [
    Column(
        "as_written_s",
        "step time\nas written",
        _get_gap_value("as_written.step_time_s"),
        _format_time,
        is_optional=True,
        role="answer",
    ),
    Column(
        "as_written_peak_bytes",
        "peak\nas written",
        _get_gap_value("as_written.memory_peak_bytes"),
        format_memory,
        is_optional=True,
        role="answer",
    ),
    Column(
        "as_run_peak_bytes",
        "peak\nas run",
        _get_gap_value("as_run.memory_peak_bytes"),
        format_memory,
        is_optional=True,
        role="answer",
    ),
]
_DATA_COLUMNS: list[Column[ValidatedPoint]] = [
    Column("measured_reserved_bytes", None, _get_measured_peak),
    Column("ledger_equal", None, _get_execution_value(attrgetter("is_comm_as_predicted"))),
    Column("losses_equal", None, _get_execution_value(attrgetter("losses.is_equal"))),
    Column("got_cores", None, _get_execution_value(lambda run: not run.measured.core_shortage)),
    Column("skipped", None, attrgetter("is_skipped")),
    Column("reason", None, attrgetter("reason")),
]


@dataclass(frozen=True)
class SweepValidation(RatioVerdicts):
    """The points of a sweep, and the runs of those that have finished."""

    title: str
    points: Sequence[ValidatedPoint]
    is_interrupted: bool = False
    lost_rank: str = ""
    origin: Origin = Origin()  # noqa: RUF009 - a tuple

    subject = "predicted comparison"
    expectation = "in the prediction"

    @property
    def comparisons(self) -> list[ExecutionComparison]:
        """The runs of the finished points."""
        return [point.comparison for point in self.points if point.comparison]

    @property
    @override
    def is_comm_as_predicted(self) -> bool:
        return all(comparison.is_comm_as_predicted for comparison in self.comparisons)

    @property
    @override
    def are_losses_equal(self) -> bool | None:
        return combine_loss_verdicts(self.comparisons)

    @property
    @override
    def reversed_pairs(self) -> list[Pair]:
        return [pair for pair in super().reversed_pairs if not self._explain_unchecked(pair)]

    @property
    def has_failed_executions(self) -> bool:
        """Whether the run of a point failed."""
        return any(point.reason and not point.is_skipped for point in self.points)

    @cached_property
    def baseline(self) -> ValidatedPoint | None:
        """The point that speedups refer to: of those with the fewest GPUs, the fastest predicted.

        It is a measured one if there is any, and None if the points train different models.
        """
        points = [point for point in self.points if point.predicted and not point.is_skipped]
        models = (
            get_resolved_plan(each.predicted).built_model for each in points if each.predicted
        )
        if len({(model.parameters, model.tokens_per_sample) for model in models}) != 1:
            return None
        candidates = [point for point in points if point.measured_s] or points
        return min(candidates, key=lambda point: (point.num_gpus, -_get_predicted_rate(point)))

    def compute_predicted_speedup(self, point: ValidatedPoint) -> Ratio | None:
        """Return a point's predicted throughput ÷ that of the baseline."""
        if self.baseline is None or point.predicted is None:
            return None
        return _get_predicted_rate(point) / _get_predicted_rate(self.baseline)

    def compute_measured_speedup(self, point: ValidatedPoint) -> Ratio | None:
        """Return a point's measured throughput ÷ that of the baseline."""
        baseline = self.baseline
        if not (baseline and baseline.comparison and point.comparison and point.measured_s):
            return None
        return point.comparison.measured.samples_per_s / baseline.comparison.measured.samples_per_s

    @override
    def _list_times(self) -> list[PointTimes]:
        return [
            PointTimes(
                None if point.is_skipped else point.predicted_s,
                point.predicted_s,
                None if point.error is None else point.measured_s,
            )
            for point in self.points
        ]

    @override
    def _list_core_shortages(self) -> list[CoreSupply | None]:
        get_shortage = _get_execution_value(attrgetter("core_shortage"))
        return [get_shortage(point) for point in self.points]

    @override
    def _explain_unchecked(self, pair: Pair) -> str:
        if not isnan(self._ratios[pair].measured):
            if key := self._find_described_difference(pair):
                return f"the same machines ran both, so {key} is wrong for one of them"
            is_launch_bound = any(self.points[index].is_launch_bound for index in pair)
            return "a point is launch-bound" if is_launch_bound else ""
        comparisons = [self.points[index].comparison for index in pair]
        if any(comparison and comparison.measured.is_mock for comparison in comparisons):
            return "the mock GPU has no times"
        return "a run had other hardware than its plan" if all(comparisons) else NOT_RUN

    def _find_described_difference(self, pair: Pair) -> str | None:
        comparisons = [
            comparison for index in pair if (comparison := self.points[index].comparison)
        ]
        plans = [comparison.written for comparison in comparisons if comparison.written]
        measured = comparisons[0].measured
        if measured.num_nodes is None:  # an emulated network is built as each plan describes it
            return None
        return find_described_difference(plans, is_timed=measured.has_replayed_kernels)

    @override
    def _count_finished(self) -> int:
        return len(self.comparisons)

    def _list_columns(self) -> list[Column[ValidatedPoint]]:
        is_swept = GPUS_KEY in self.points[0].settings
        speedups = {
            "predicted": self.compute_predicted_speedup,
            "measured": self.compute_measured_speedup,
        }
        return [
            Column("gpus", None if is_swept else "GPUs", attrgetter("num_gpus")),
            *_TIME_COLUMNS,
            *(
                Column(
                    f"{name}_speedup",
                    f"{name}\nspeedup",
                    compute,
                    "{:.2f}".format,
                    is_optional=True,
                    role="answer",
                )
                for name, compute in speedups.items()
            ),
            *_JOB_COLUMNS,
            *_DATA_COLUMNS,
        ]

    @property
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units."""
        columns = self._list_columns()
        return [{**point.settings, **build_row(columns, point)} for point in self.points]

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data.

        `points` has every point, and its `comparison` is an index into `plans`. That has each run
        once, as a validation without a sweep does.
        """
        columns = self._list_columns()
        executions: dict[int, dict[str, Any]] = {}
        points = []
        for point in self.points:
            index = None
            if comparison := point.comparison:
                if id(comparison) not in executions:
                    executions[id(comparison)] = comparison.to_json()
                    executions[id(comparison)] |= {
                        "label": point.label,
                        "overrides": list(point.overrides),
                    }
                index = list(executions).index(id(comparison))
            points.append({"set": dict(point.settings), **build_row(columns, point), "run": index})
        return {
            **self._verdicts_to_json(),
            "losses_equal": self.are_losses_equal,
            **self.origin.to_json(),
            "points": points,
            "plans": list(executions.values()),
        }

    def list_findings(self) -> list[Finding]:
        """Return everything that the report says besides its table."""
        return list(self.build_report().findings)

    def text(self) -> str:
        """Return the report that the command prints, which has no `--explain`."""
        return self.build_report().text(explain=True)

    def build_report(self) -> Answer:
        """Return the verdict, one row per point, and the command that calibrates from them."""
        points = self.points
        settings = [point.settings for point in points]
        labels = [str(number) for number in range(1, len(points) + 1)]
        table = Table.build([Column(None, "#", str, role="label")], labels)
        table |= Table.build(list_setting_columns(settings), settings)
        table |= Table.build(self._list_columns(), points)
        table = table.hide_constants([n for n, point in enumerate(points) if not point.predicted])
        findings = [
            *self._iter_run_findings(),
            *self._iter_check_findings(),
            *self._iter_job_findings(),
            *self.origin.advise(self.comparisons),
        ]
        for row, point in enumerate(points):
            findings += [replace(problem, rows=(row,)) for problem in _iter_problems(point)]
        title = f"{self.title}: predicted and measured step time"
        return Answer(title, [table], findings, name_numbered_rows)

    def _iter_check_findings(self) -> Iterator[Finding]:
        """Yield what the runs show apart from their times."""
        comparisons = self.comparisons
        if comparisons and self.median_error is None and self.is_comm_as_predicted:
            yield Finding("verdict", "all ledgers are equal to their predictions")
        errors = [
            comparison.memory["reserved"].error
            for comparison in comparisons
            if "reserved" in comparison.memory
        ]
        if errors:
            error = max(errors, key=abs)
            text = f"the largest error of the reserved peak is {100 * error:+.1f} %"
            yield Finding("verdict", text, figures={"reserved_error": error})

    def _iter_job_findings(self) -> Iterator[Finding]:
        if self.baseline:
            number = next(n for n, point in enumerate(self.points, 1) if point is self.baseline)
            yield Finding("legend", f"speedups are throughputs relative to row {number}")
        measurements = [comparison.measured for comparison in self.comparisons]
        if keys := dict.fromkeys(
            each.key for measurement in measurements for each in measurement.changes
        ):
            text = f"changed in both the runs and their predictions: {', '.join(keys)}"
            yield Finding("note", text)
        for environment in filter(None, map(describe_environment, measurements)):
            yield Finding("note", f"measured on {environment}")


def _get_predicted_rate(point: ValidatedPoint) -> float:
    return point.predicted.samples_per_s if point.predicted else 0.0


def _iter_problems(point: ValidatedPoint) -> Iterator[Finding]:
    if point.reason:
        yield Finding("invalid", f"{'skipped' if point.is_skipped else 'FAILED'}: {point.reason}")
    if (comparison := point.comparison) is None:
        return
    warnings = list(comparison.other_hardware)
    if point.is_launch_bound and point.error is not None:
        warnings.append(
            "launch-bound, so its time depends on the host's speed; use a larger micro-batch"
        )
    if not comparison.is_comm_as_predicted:
        warnings.append("communication UNEQUAL to the prediction")
    if comparison.losses.is_equal is False:
        warnings.append("losses UNEQUAL to a single process's")
    yield from (Finding("warning", warning) for warning in warnings)
    yield from list_run_findings(comparison.measured)
