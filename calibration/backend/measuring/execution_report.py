"""Format the measurements of a real run as text."""

from __future__ import annotations

from collections import Counter

from rehearsal.calibration.backend.measuring.measurement import ExecutionMeasurement
from rehearsal.calibration.backend.plan_support.plan_key_support import format_key_changes
from rehearsal.calibration.backend.plan_support.uneven_split import format_microbatches
from rehearsal.calibration.backend.processes.gpus import SHARING_NOTE
from rehearsal.calibration.mock_gpu import MOCK_NOTE
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.units import format_memory, format_quantity


def describe_environment(measured: ExecutionMeasurement) -> str:
    """Name the run's device, backend and versions."""
    environment = dict(measured.environment)
    if measured.rank_devices:
        counts = Counter(filter(None, measured.rank_devices))
        environment["device"] = " + ".join(f"{count} × {name}" for name, count in counts.items())
    return ", ".join(
        value if key == "device" else f"{key} {value}" for key, value in environment.items()
    )


def format_environment(measured: ExecutionMeasurement) -> list[str]:
    """Format that as a line of a report; empty if nothing is known."""
    description = describe_environment(measured)
    return [f"{'measured on':<24}{description}"] if description else []


def list_run_findings(measured: ExecutionMeasurement) -> list[Finding]:
    """Return what a run could not measure, and how it differed from its plan."""
    warnings = [f"no breakdown, as {why}" for why in measured.failures.values()]
    if measured.is_mock:  # which never has kernels to profile
        warnings = [MOCK_NOTE]
    warnings += [
        f"rank {worker.rank} {worker.how}; the other ranks continued"
        for worker in measured.failed_workers
    ]
    gap_findings = measured.gap.list_findings() if measured.gap else []
    return [*(Finding("warning", warning) for warning in warnings), *gap_findings]


def list_shortage_findings(measured: ExecutionMeasurement) -> list[Finding]:
    """Return the findings of a run that did not get its CPU cores."""
    return measured.core_shortage.list_findings() if measured.core_shortage else []


def list_execution_findings(measured: ExecutionMeasurement) -> list[Finding]:
    """Return the findings of `simulate run`."""
    sharing = [Finding("warning", SHARING_NOTE)] if measured.ranks_per_gpu > 1 else []
    return [*sharing, *list_run_findings(measured), *list_shortage_findings(measured)]


def format_changes(
    measured: ExecutionMeasurement, scope: str = "both the run and the prediction"
) -> list[str]:
    """Format a run's uneven split, its changed keys, and their effect on its prediction."""
    effect = measured.gap.format_lines() if measured.gap else []
    split = format_work_split(measured.work_split)
    return [*split, *format_key_changes(measured.changes, scope), *effect]


def format_work_split(split: WorkSplit) -> list[str]:
    """Format the shares of unequal stages and replicas; empty for an even split."""
    lines = []
    if split.blocks_per_stage:
        lines.append(f"{'layers per stage':<24}{', '.join(map(str, split.blocks_per_stage))}")
    if split.microbatches:
        lines.append(f"{'micro-batches':<24}{format_microbatches(split.microbatches)}")
    return lines


def format_rollout(
    measured: ExecutionMeasurement, predicted_staleness: float | None = None
) -> list[str]:
    """Format the phases, the staleness and the weight check of an RL run; empty for other runs."""
    if measured.rollout is None or measured.is_mock:
        return []
    scheme, phases, logprob_gap = measured.rollout
    names = ("generation", "log-probabilities", "update", "weight sync")
    staleness = f"mean {measured.mean_staleness:.2f} steps, at most {max(measured.staleness)}"
    if predicted_staleness is not None:
        staleness += f" (predicted mean: {predicted_staleness:.2f})"
    times = [f"  {n:<22}{format_quantity(t, 's')}" for n, t in zip(names, phases, strict=True)]
    gap = "" if logprob_gap is None else f"; log-probabilities within {logprob_gap:.1e}"
    return [
        f"{'measured RL step':<24}{scheme}",
        *(times if measured.has_real_times else ()),
        f"  {'staleness':<22}{staleness}",
        f"  {'generators':<22}hold the trainer's weights{gap}",
    ]


def format_comm_row(row: CommTableRow) -> str:
    """Format a collective's name, mesh axis, call count and bytes as one report line."""
    return f"  {row.op:<20}{row.axis:<14}{row.count:>6}{format_quantity(row.bytes, 'B'):>12}"


def format_execution_report(measured: ExecutionMeasurement) -> str:
    """Format the report of `simulate run`."""
    min_step_time, max_step_time = (format_quantity(end, "s") for end in measured.interval_s)
    step_time = format_quantity(measured.step_time_s, "s")
    period = measured.period
    timed_steps = f"{len(measured.step_times) * period} steps"
    steps_note = f"{timed_steps} after {measured.warm_up} warm-up steps"
    time_lines = [
        f"{'step time':<24}{step_time}  ({min_step_time} … {max_step_time}, {steps_note})",
        f"{'samples/s':<24}{measured.samples_per_s:.4g}",
    ]
    lines = time_lines if measured.has_real_times else []
    lines += [
        f"{'ranks':<24}{measured.world_size}",
        *format_environment(measured),
        *format_rollout(measured),
    ]
    if measured.breakdown and measured.has_real_times:
        for name, value in measured.breakdown._asdict().items():
            activity_name = name.removesuffix("_s").replace("_", " ")
            lines.append(f"  {activity_name:<22}{format_quantity(value, 's')}")
    if measured.memory_peak_bytes is not None:
        peak = format_memory(measured.memory_peak_bytes)
        if measured.memory_reserved_bytes is None:
            lines.append(f"{'peak tensor memory':<24}{peak}")
        else:
            reserved = format_memory(measured.memory_reserved_bytes)
            lines.append(f"{'peak allocated memory':<24}{peak} ({reserved} reserved)")
    if measured.losses:
        first_loss, last_loss = measured.losses[0], measured.losses[-1]
        lines.append(f"{'loss':<24}{first_loss:.4g} → {last_loss:.4g}")
    lines += format_changes(measured, "the run")
    interval = f"{period} steps" if period > 1 else "step"
    lines.append(f"communication per {interval}")
    lines += map(format_comm_row, measured.comm_table)
    return frame_report("\n".join(lines), list_execution_findings(measured))
