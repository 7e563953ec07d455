"""`simulate validate`: compare a plan's prediction with a real run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_cost import ProgressLog, format_duration
from rehearsal.calibration.backend.measuring.execution_report import (
    format_changes,
    format_comm_row,
    format_environment,
    format_rollout,
    list_run_findings,
)
from rehearsal.calibration.backend.measuring.measurement import ExecutionMeasurement
from rehearsal.calibration.backend.processes.cpu_load import NO_CORES, CoreSupply
from rehearsal.calibration.backend.rl.task import iter_predicted_rows
from rehearsal.calibration.backend.runner import (
    PreparedExecution,
    predict_for_backend,
    prepare_execution,
)
from rehearsal.calibration.backend.validating.hardware_match import (
    compare_hardware,
    list_hardware_findings,
)
from rehearsal.calibration.backend.validating.loss_check import (
    KnownLosses,
    LossComparison,
    compare_losses,
    estimate_loss_check_time,
)
from rehearsal.calibration.backend.validating.memory_comparison import (
    MemoryComparison,
    compare_allocator_peaks,
)
from rehearsal.calibration.backend.validating.validation_file import Origin, list_stated_keys
from rehearsal.simulator.api import Result
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.units import Bytes, Ratio, Seconds, format_memory, format_quantity

_PART_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "other_s": "other time",
}
_RELATIVE_TOLERANCE = 1e-13  # floating-point error from the order of summation
# Each device of a worker compresses its own shard, which can add a scale or a value and its index.
_SHARD_ROUNDING_BYTES = 8
_HALF_ELEMENT_BYTES = 2

CommMismatches = list[tuple[CommTableRow | None, CommTableRow | None]]
"""The `(predicted, measured)` rows that differ; None where a table lacks the row."""


def find_comm_mismatches(
    predicted: Iterable[CommTableRow], measured: Iterable[CommTableRow]
) -> CommMismatches:
    """Return the collectives whose predicted and measured bytes or call counts differ."""
    predicted_rows = {(row.op, row.axis): row for row in predicted if row.count}
    measured_rows = {(row.op, row.axis): row for row in measured if row.count}
    row_pairs = (
        (predicted_rows.get(op_and_axis), measured_rows.get(op_and_axis))
        for op_and_axis in sorted({*predicted_rows, *measured_rows})
    )
    return [pair for pair in row_pairs if pair[0] != pair[1]]


class MetricComparison(NamedTuple):
    """The predicted and the measured value of one metric, such as the step time.

    Fields:
        name: The metric's JSON key.
        predicted, measured: Values in SI base units; None unless measured on the plan's hardware.
    """

    name: str
    predicted: float
    measured: float | None
    unit: str

    @property
    def error(self) -> Ratio | None:
        """Relative error of the prediction; None without a measurement."""
        if not self.measured:
            return None
        return (self.predicted - self.measured) / self.measured


@dataclass(frozen=True, slots=True)
class ExecutionComparison:
    """A plan's simulated result next to the measurements of its real run.

    Fields:
        written: The plan as the user wrote it.
    """

    name: str
    predicted: Result
    measured: ExecutionMeasurement
    losses: LossComparison = LossComparison(skip_reason="not requested")  # noqa: RUF009 - frozen
    written: Plan | None = None

    @property
    def other_hardware(self) -> list[str]:
        """How the run's devices and node count differ from the plan's."""
        measured = self.measured
        devices = measured.rank_devices or measured.environment.get("device", "")
        if measured.has_replayed_kernels:
            devices = ""
        plan = get_resolved_plan(self.predicted)
        return compare_hardware(plan, devices, measured.num_nodes, measured.ranks_per_gpu)

    @property
    def are_times_compared(self) -> bool:
        """Whether the measured times test the prediction."""
        return not (self.measured.is_mock or self.other_hardware)

    @property
    def core_shortage(self) -> CoreSupply | None:
        """The run's CPU cores, if only their shortage keeps its times from testing anything."""
        return self.measured.core_shortage if self.are_times_compared else None

    @property
    def can_calibrate(self) -> bool:
        """Whether the run shows the plan's hardware, and is of a kind that calibration reads."""
        if self.core_shortage:
            return False
        is_real = self.are_times_compared and self.measured.num_nodes is not None
        return is_real and not get_resolved_plan(self.predicted).simulates_workers

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether the bytes and call counts of every collective equal the prediction."""
        return not self.comm_mismatches

    @property
    def comm_mismatches(self) -> CommMismatches:
        """Predicted and measured collectives that differ, ignoring those of random volume."""
        if not self.measured.is_periodic:
            return []
        mismatches = find_comm_mismatches(
            map(self._scale_to_survivors, _predicted_comm_table(self.predicted)),
            (row for row in self.measured.comm_table if row not in self.randomized_rows),
        )
        return [pair for pair in mismatches if not self._is_rounding(*pair)]

    def _is_rounding(self, predicted: CommTableRow | None, sent: CommTableRow | None) -> bool:
        """Return whether bytes differ only because each rank sends whole elements."""
        if not (predicted and sent):
            return False
        record = self.predicted.run
        if self.measured.flop is None:  # a replay sends fp32 elements
            bytes_per_rank = _HALF_ELEMENT_BYTES
        elif (
            record
            and record.plan.synchronization.is_function
            and record.workers.devices_per_worker > 1
        ):
            bytes_per_rank = _SHARD_ROUNDING_BYTES
        else:
            return False
        max_rounding = sent.count * self.measured.world_size * bytes_per_rank
        return predicted.count == sent.count and abs(predicted.bytes - sent.bytes) <= max_rounding

    def _scale_to_survivors(self, row: CommTableRow) -> CommTableRow:
        """Scale a collective's predicted bytes and calls by the fraction of surviving workers."""
        num_failed = len(self.measured.failed_workers)
        world_size = self.measured.world_size
        if not num_failed:
            return row
        alive_fraction = 1 - num_failed / world_size
        return replace(
            row, bytes=alive_fraction * row.bytes, count=round(alive_fraction * row.count)
        )

    @property
    def randomized_rows(self) -> dict[CommTableRow, Bytes]:
        """The measured messages whose volume is random, mapped to their predicted mean bytes."""
        predicted_workers = self.predicted.run
        if predicted_workers is None:
            return {}
        if not self.measured.is_periodic:  # the prediction has the messages of a longer sample
            steps: float = self.measured.period * predicted_workers.workers.num_workers
            sizes = {row.op + row.axis: row.bytes for row in _predicted_comm_table(self.predicted)}
            scale = steps / predicted_workers.steps_per_period
            rows = self.measured.comm_table
            return {row: scale * sizes.get(row.op + row.axis, 0.0) for row in rows}
        sync = predicted_workers.plan.synchronization
        random_volume_rows = (
            row for row in self.measured.comm_table if row.op in sync.spec.variable_messages(sync)
        )
        steps = self.measured.period
        if sync.portions:
            steps *= sync.portions / predicted_workers.workers.num_workers
        return {row: predicted_workers.bytes_per_step(row.op) * steps for row in random_volume_rows}

    @property
    def metrics(self) -> list[MetricComparison]:
        """The predicted and measured step time, its breakdown and the throughput."""
        predicted = self.predicted
        measured = self.measured
        compute, exposed, other = measured.breakdown or (None, None, None)
        breakdown = predicted.breakdown
        waiting_time = breakdown.bubble_s + breakdown.synchronization_s + breakdown.data_loading_s
        other_time = waiting_time + breakdown.host_s + breakdown.other_s
        other_time = other_time if other_time > _RELATIVE_TOLERANCE * predicted.step_time_s else 0.0
        metrics = [
            MetricComparison("step_time_s", predicted.step_time_s, measured.step_time_s, "s"),
            MetricComparison("compute_s", breakdown.compute_s, compute, "s"),
            MetricComparison(
                "exposed_communication_s", breakdown.exposed_communication_s, exposed, "s"
            ),
            MetricComparison("other_s", other_time, other, "s"),
            MetricComparison("samples_per_s", predicted.samples_per_s, measured.samples_per_s, "1"),
        ]
        if self.are_times_compared:
            return metrics
        return [each._replace(measured=None) for each in metrics]

    @property
    def memory(self) -> dict[str, MemoryComparison]:
        """The `allocated` and `reserved` peaks of a GPU; in RL, those of the update."""
        rollout = self.predicted.rollout
        measured = self.measured
        predicted = rollout.memory.peaks["update"].breakdown if rollout else self.predicted.memory
        return compare_allocator_peaks(
            predicted, measured.memory_allocated_bytes, measured.memory_reserved_bytes
        )

    def list_findings(self) -> list[Finding]:
        """Return the verdict on the step time with its reason, and the warnings of the run."""
        return [
            *list_hardware_findings(self.name, self.other_hardware),
            *self.list_time_findings(),
            *list_run_findings(self.measured),
        ]

    def list_time_findings(self) -> list[Finding]:
        """Return the verdict on the step time with its reason; nothing if it is not compared."""
        step, *parts, _ = self.metrics
        if (error := step.error) is None:
            return []
        if self.core_shortage:
            verdict = Finding("verdict", f"the step time of {self.name} was not checked")
            return [verdict, Finding("reason", NO_CORES), *self.core_shortage.list_findings()]
        direction = "long" if error > 0 else "short"
        text = f"the predicted step of {self.name} is {100 * abs(error):.1f} % too {direction}"
        findings = [Finding("verdict", text, figures={"error": error})]
        gaps = {p.name: p.predicted - p.measured for p in parts if p.measured is not None}
        if gaps:
            name = max(gaps, key=lambda name: gaps[name] * error)
            time = format_quantity(abs(gaps[name]), "s")
            text = f"its {_PART_NAMES[name]} is {time} too {direction}"
            findings.append(Finding("reason", text, figures={name: gaps[name]}))
        return findings

    def format_rollout(self) -> list[str]:
        """Format an RL run's phases and staleness, with the predicted mean; else nothing."""
        record = self.predicted.rollout
        return format_rollout(self.measured, record.staleness.mean) if record else []

    def to_json(self) -> dict[str, Any]:
        """Return the comparison as JSON-serializable data."""
        predicted = self.predicted.to_json()
        has_common_step = not get_resolved_plan(self.predicted).simulates_workers
        written = self.written if has_common_step else None
        return {
            "plan": self.name,
            "has_common_step": has_common_step,
            "stated_keys": written and list_stated_keys(written),
            "other_hardware": self.other_hardware,
            "ledger_equal": self.is_comm_as_predicted,
            "losses_equal": self.losses.is_equal,
            "loss_check": self.losses.to_json(),
            "predicted": predicted,
            "measured": self.measured.to_json(),
            "error": {metric.name: metric.error for metric in self.metrics},
            "memory": {name: peak.to_json() for name, peak in self.memory.items()},
        }


def _predicted_comm_table(predicted: Result) -> Iterable[CommTableRow]:
    """Return the predicted collectives of one step, or of one period of local steps.

    For a period, `ledger` covers one step of one worker, so it is multiplied by the number of steps
    and added to the parameter exchanges.
    """
    if predicted.rollout is not None:
        return iter_predicted_rows(predicted.rollout)
    predicted_workers = predicted.run
    if (
        predicted_workers is None
        or not predicted_workers.plan.synchronization.spec.has_independent_workers
    ):
        return predicted.ledger
    steps = predicted_workers.plan.synchronization.portions or predicted_workers.steps_per_period
    rows_by_op_and_axis = {
        (row.op, row.axis): row for row in predicted_workers.exchanges_per_period
    }
    for row in predicted.ledger:
        exchange_row = rows_by_op_and_axis.get((row.op, row.axis), replace(row, bytes=0.0, count=0))
        num_bytes = steps * row.bytes + exchange_row.bytes
        count = steps * row.count + exchange_row.count
        rows_by_op_and_axis[row.op, row.axis] = replace(row, bytes=num_bytes, count=count)
    return rows_by_op_and_axis.values()


def prepare_comparison(plan: Plan, options: ExecutionOptions) -> PreparedExecution:
    """Predict the backend's job for a plan, and check that it can run here."""
    return prepare_execution(plan, options, predict_for_backend(plan, options))


def predict_and_run(name: str, plan: Plan, options: ExecutionOptions) -> ExecutionComparison:
    """Simulate a plan, execute it for real, and return both results."""
    return _compare_execution(name, prepare_comparison(plan, options), ProgressLog(options.log))


def _compare_execution(
    name: str, prepared: PreparedExecution, progress: ProgressLog
) -> ExecutionComparison:
    measured = prepared.execute(progress)
    predicted = prepared.predict_as_run(measured)
    assert predicted is not None, "`prepare_comparison` has predicted it"
    return ExecutionComparison(name, predicted, measured, written=prepared.written)


def announce_executions(
    executions: Sequence[PreparedExecution], options: ExecutionOptions
) -> ProgressLog:
    """Log how long some runs and their loss checks will take, and start the clock."""
    duration = estimate_validation_time(executions)
    count = f" for {len(executions)} runs" if len(executions) > 1 else ""
    options.log(f"expected duration: {format_duration(duration)}{count}")
    for warning in dict.fromkeys(
        warning for prepared in executions for warning in prepared.iter_warnings()
    ):
        options.log(warning)
    return ProgressLog(options.log, duration)


def estimate_validation_time(executions: Sequence[PreparedExecution]) -> Seconds:
    """Return how long some runs and their loss checks take on the plans' hardware."""
    step_times = [
        (prepared.plan, prepared.predicted.step_time_s)
        for prepared in executions
        if prepared.predicted
    ]
    check_time = estimate_loss_check_time(step_times, executions[0].options)
    return sum(prepared.expected_duration or 0.0 for prepared in executions) + check_time


def iter_comparisons(
    name: str, prepared: PreparedExecution, progress: ProgressLog, known_losses: KnownLosses
) -> Iterator[ExecutionComparison]:
    """Yield a run's comparison once its steps are timed, and again with its losses."""
    comparison = _compare_execution(name, prepared, progress)
    measured = prepared.add_job_gap(comparison.measured, comparison.predicted)
    if measured.is_mock:
        skipped = LossComparison(skip_reason="the mock GPU computes none")
        yield replace(comparison, measured=measured, losses=skipped)
        return
    unfinished = LossComparison(skip_reason="the check did not finish")
    comparison = replace(comparison, measured=measured, losses=unfinished)
    yield comparison
    losses = compare_losses(
        prepared.plan, prepared.options, measured.step_time_s, progress, known_losses
    )
    yield replace(comparison, losses=losses)


def validate_training(name: str, plan: Plan, options: ExecutionOptions) -> ExecutionComparison:
    """Predict and execute a plan, and compare its losses with those of a single process."""
    return validate([(name, plan)], options).comparisons[0]


def combine_loss_verdicts(comparisons: Iterable[object]) -> bool | None:
    """Return whether all compared losses are equal; None if no training plan's were compared."""
    verdicts = {
        each.losses.is_equal for each in comparisons if isinstance(each, ExecutionComparison)
    }
    return all(verdicts - {None}) if verdicts - {None} else None


def list_findings_of_runs(comparisons: Sequence[ExecutionComparison]) -> list[Finding]:
    """Return the findings of one run. Of several, a table has the errors of their times."""
    if len(comparisons) == 1:
        return comparisons[0].list_findings()
    findings = []
    for each in comparisons:
        findings += list_hardware_findings(each.name, each.other_hardware)
        if each.core_shortage:
            findings += each.list_time_findings()
        findings += [replace(found, where=each.name) for found in list_run_findings(each.measured)]
    return findings


@dataclass(frozen=True, slots=True)
class Validation:
    """The `simulate validate` results: each training plan's prediction and real run."""

    comparisons: Sequence[ExecutionComparison]
    origin: Origin = Origin()  # noqa: RUF009 - a tuple

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether every plan's communication equals its prediction."""
        return all(comparison.is_comm_as_predicted for comparison in self.comparisons)

    @property
    def are_losses_equal(self) -> bool | None:
        """Whether all losses equal a single process's; None if none were compared."""
        return combine_loss_verdicts(self.comparisons)

    def to_json(self) -> dict[str, Any]:
        """Return the comparisons as JSON-serializable data."""
        return {
            "ledger_equal": self.is_comm_as_predicted,
            "losses_equal": self.are_losses_equal,
            **self.origin.to_json(),
            "plans": [comparison.to_json() for comparison in self.comparisons],
        }

    def list_findings(self) -> list[Finding]:
        """Return the findings of each run, and the command that calibrates from them."""
        return [*list_findings_of_runs(self.comparisons), *self.origin.advise(self.comparisons)]

    def text(self) -> str:
        """Format the comparisons and their findings."""
        if len(self.comparisons) != 1:
            return frame_report(self._format_summary(), self.list_findings())
        (comparison,) = self.comparisons
        table = format_comparison_table(comparison)
        return frame_report(table, self.list_findings(), title=comparison.name)

    def _format_summary(self) -> str:
        # Several plans get one row each, with a column for each kind of memory that any has.
        width = max(len(comparison.name) for comparison in self.comparisons)
        header = f"{'plan':<{width}}  {'predicted':>11}  {'measured':>11}  {'error':>8}"
        memory_names = dict.fromkeys(name for each in self.comparisons for name in each.memory)
        header += "".join(f"  {name:>9}" for name in memory_names)
        lines = [f"{header}  communication  losses"]
        lines += [_format_summary_line(each, width, memory_names) for each in self.comparisons]

        # Details follow the table: unequal losses, changed keys, and each environment line once.
        environments = []
        for comparison in self.comparisons:
            if not (comparison.losses.is_equal or comparison.measured.is_mock):
                first_line, *series = comparison.losses.format_lines()
                lines += [f"{comparison.name}, {first_line}", *series]
            scope = f"the run and prediction of {comparison.name}"
            lines += format_changes(comparison.measured, scope)
            environments += format_environment(comparison.measured)
        return "\n".join([*lines, *dict.fromkeys(environments)])


def validate(
    plans: Sequence[tuple[str, Plan]],
    options: ExecutionOptions,
    keep: Callable[[Validation], None] = lambda _: None,
) -> Validation:
    """Check every `(name, plan)` pair, then execute each, and collect the comparisons.

    Args:
        keep: Receives the result so far whenever a run has been timed, or has ended.
    """
    executions = [prepare_comparison(plan, options) for _, plan in plans]
    progress = announce_executions(executions, options)
    result = Validation([])
    known_losses: KnownLosses = {}
    for (name, _), prepared in zip(plans, executions, strict=True):
        progress.label = f"{name}: " if len(plans) > 1 else ""
        finished = result.comparisons
        for comparison in iter_comparisons(name, prepared, progress, known_losses):
            result = Validation([*finished, comparison])
            keep(result)
    return result


def _format_summary_line(
    comparison: ExecutionComparison, width: int, memory_names: Iterable[str]
) -> str:
    step_time = comparison.metrics[0]
    predicted, measured = _format_values(step_time)
    step_time_columns = f"{predicted:>11}  {measured:>11}"
    verdict = "equal" if comparison.is_comm_as_predicted else "UNEQUAL"
    loss_verdict = {True: "equal", False: "UNEQUAL", None: "-"}[comparison.losses.is_equal]
    errors = {name: peak.error for name, peak in comparison.memory.items()}
    memory_columns = "".join(f"  {_format_percent(errors.get(name)):>9}" for name in memory_names)
    return (
        f"{comparison.name:<{width}}  {step_time_columns} "
        f" {_format_percent(step_time.error):>8}{memory_columns}  {verdict:<13}  {loss_verdict}"
    )


def format_comparison_table(comparison: ExecutionComparison) -> str:
    """Format one plan's predicted and measured times, throughput, memory and communication."""
    lines = []
    if rows := [*_format_time_rows(comparison), *_format_memory_rows(comparison)]:
        header = f"{'':<24}{'predicted':>14}{'measured':>14}{'error':>10}"
        lines += [header, *rows, "error = predicted / measured - 1", ""]
    lines += [
        *_format_intervals(comparison),
        *format_environment(comparison.measured),
        *comparison.format_rollout(),
        "",
        *format_changes(comparison.measured),
        *comparison.losses.format_lines(),
        *_format_comm_comparison(comparison),
    ]
    return "\n".join(lines)


def _format_time_rows(comparison: ExecutionComparison) -> Iterator[str]:
    """Yield a row for the step time, each of its parts and the throughput, if they are compared."""
    if not comparison.are_times_compared:
        return
    for metric in comparison.metrics:
        name = metric.name.removesuffix("_s").replace("_", " ")
        if metric.name == "samples_per_s":
            name = "samples/s"
        predicted, measured = _format_values(metric)
        yield f"{name:<24}{predicted:>14}{measured:>14}{_format_percent(metric.error):>10}"


def _format_intervals(comparison: ExecutionComparison) -> Iterator[str]:
    """Yield the predicted and the measured range of the step time, where they mean something."""
    predicted = comparison.predicted
    measured = comparison.measured
    if comparison.are_times_compared:
        uncertainty = get_uncertainty(predicted)
        ends = uncertainty.interval.times(predicted.step_time_s)
        interval = " … ".join(format_quantity(end, "s") for end in ends)
        kind = "90 % interval" if uncertainty.is_measured else "assumed"
        yield f"predicted interval      {interval} ({kind})"
    if measured.has_real_times:
        interval = " … ".join(format_quantity(end, "s") for end in measured.interval_s)
        num_steps = len(measured.step_times) * measured.period
        yield f"measured interval       {interval} ({pluralize(num_steps, 'step')})"


def _format_memory_rows(comparison: ExecutionComparison) -> Iterator[str]:
    """Yield a row with the prediction, the measurement and the error of each of a GPU's peaks."""
    for name, peak in comparison.memory.items():
        predicted, measured = map(format_memory, peak)
        label = f"peak {name} memory"
        yield f"{label:<24}{predicted:>14}{measured:>14}{_format_percent(peak.error):>10}"


def _format_comm_comparison(comparison: ExecutionComparison) -> list[str]:
    randomized_rows = comparison.randomized_rows
    deterministic_rows = [
        row for row in comparison.measured.comm_table if row not in randomized_rows
    ]
    lines = format_comm_table(deterministic_rows, comparison.comm_mismatches)
    if randomized_rows and comparison.is_comm_as_predicted:
        lines.append("randomized communication (not compared exactly):")
        lines += [
            f"{format_comm_row(row)}, {format_quantity(mean, 'B')} predicted on average"
            for row, mean in randomized_rows.items()
        ]
    return lines


def format_comm_table(measured: Iterable[CommTableRow], mismatches: CommMismatches) -> list[str]:
    """Format the measured collectives, or only those that differ from the prediction."""
    if not mismatches:
        header = "communication: equal to the prediction in bytes and call counts"
        return [header, *map(format_comm_row, measured)]
    lines = ["communication: UNEQUAL to the prediction"]
    for predicted_row, measured_row in mismatches:
        row = predicted_row or measured_row
        assert row is not None, "a mismatch has at least one row"
        descriptions = [
            f"{comm_row.bytes:.0f} B in {pluralize(comm_row.count, 'call')}" if comm_row else "none"
            for comm_row in (predicted_row, measured_row)
        ]
        lines.append(f"  {row.op} {row.axis}: predicted {descriptions[0]}, sent {descriptions[1]}")
    return lines


def _format_values(metric: MetricComparison) -> list[str]:
    values = (metric.predicted, metric.measured)
    return ["-" if value is None else format_quantity(value, metric.unit) for value in values]


def _format_percent(error: Ratio | None) -> str:
    return "-" if error is None else f"{100 * error:+.1f} %"
