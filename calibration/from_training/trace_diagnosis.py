"""`compare_trace`: compare a trace or log with its prediction, and explain the difference."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from rehearsal.calibration.from_training.diagnosis import Diagnosis, diagnose
from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
)
from rehearsal.calibration.from_training.measurement_reader import (
    find_issues,
    parse_measurement,
)
from rehearsal.calibration.from_training.trace_measurement import measure_trace
from rehearsal.simulator.analyses.reproducing.question import records_question
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.analyses.traces.trace_comparison import (
    TraceComparison,
    is_log_path,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.logs import megatron
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.lazy_fields import compute_once
from rehearsal.simulator.prediction.results.prediction import Engine

_ONE_RANK_NOTE = "one rank ran alone, but the prediction includes communication and bubbles"


@records_question()
def compare_trace(
    plan: PlanSource,
    trace: str | os.PathLike[str],
    *,
    overrides: Overrides | None = None,
    num_steps: int | None = None,
    engine: Engine = "event",
) -> TraceComparison:
    """Compare a profiler trace or a training log with the prediction for the same job.

    The result's text and JSON also name the causes that could explain a difference.

    Args:
        plan: the plan of the traced job.
        trace: path to a PyTorch profiler trace or a directory with one per rank, a trace that
            Rehearsal wrote, a Horovod Timeline, or a log that `calibrate` reads.
        num_steps: number of steps in the trace, if it has no step markers.
        overrides, engine: as for `simulate`.

    Raises:
        PlanError: the file is not a supported trace.
    """
    loaded_plan = to_plan(plan, overrides)
    path = os.fspath(trace)
    try:
        step = read_trace(path, to_builtin_types(num_steps))
    except PlanError as trace_error:
        return _compare_log(loaded_plan, path, engine, trace_error)
    diagnosis = compute_once(partial(_diagnose_trace, loaded_plan, step))
    return TraceComparison(step, simulate(loaded_plan, engine=engine), diagnosis)


def _diagnose_trace(plan: Plan, step: TracedStep) -> Diagnosis | None:
    """Return what explains a trace, or None if calibration does not accept it."""
    if plan.rollout and not step.phases_s:  # one update does not explain an RL step
        return None
    # A diagnosis from the total alone could contradict the parts that Rehearsal's own traces show.
    if not (step.is_profiled or step.phases_s) and step.compute_s is not None:
        return None
    resolved = resolve_plan(plan)
    try:
        measurement = measure_trace(step, resolved, step.source)
    except (PlanError, UnusableMeasurementError):
        return None
    return diagnose(resolved, measurement)


def _compare_log(plan: Plan, path: str, engine: Engine, trace_error: PlanError) -> TraceComparison:
    """Compare a plan with the step time of any file that calibration reads.

    Raises:
        PlanError: The file is unusable. If it does not look like a log, this is `trace_error`.
    """
    resolved = resolve_plan(plan)
    try:
        log = parse_measurement(path, resolved)
    except PlanError as log_error:
        contradicts_plan = log_error.faults[0].key not in {"measurement", "trace"}
        if contradicts_plan or (is_log_path(path) and os.path.isfile(path)):  # noqa: PTH113 - Path raises on long names
            raise
        raise trace_error from None
    issues = find_issues(log, resolved)
    # A time that cannot be fitted can still be shown. For a Megatron-LM log, all are only notes.
    errors = find_issues(replace(log, defect=None), resolved)
    if errors and not log.num_megatron_steps:
        raise PlanError(errors, path)
    executed_plan = log.plan.source if log.plan and not log.is_one_rank else plan
    diagnosis = None if issues else compute_once(partial(diagnose, resolved, log))
    return TraceComparison(_to_step(log, issues), simulate(executed_plan, engine=engine), diagnosis)


def _to_step(log: TrainingMeasurement, issues: Sequence[PlanIssue]) -> TracedStep:
    """Return a log's step time and phases as a step, with its issues as notes."""
    notes = list(log.notes)
    if log.is_one_rank:
        notes.append(_ONE_RANK_NOTE)
    notes += [
        f"the log {issue.problem}" if issue.key == "measurement" else issue.problem
        for issue in issues
        if issue.key != "cluster"  # the comparison itself notes another world size
    ]
    step = TracedStep(
        log.origin, 1, log.step_time, is_median=True, notes=tuple(notes), phases_s=log.phases
    )
    if not log.num_megatron_steps:
        return step
    world_size = log.settings.get("cluster")
    return replace(
        step,
        source=f"{megatron.NAME} log",
        num_steps=log.num_megatron_steps,
        world_size=world_size.value if world_size else None,
    )
