"""`compare_trace`: compare a trace or log with its prediction, and explain the difference."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial

from rehearsal.calibration.from_run.diagnosis import diagnose
from rehearsal.calibration.from_run.measurement import RunMeasurement
from rehearsal.calibration.from_run.measurement_reader import read_measurement
from rehearsal.simulator.analyses.traces.trace_comparison import (
    TraceComparison,
    compare_with_trace,
    is_log_path,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep, build_step_without_breakdown
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.lazy_fields import compute_once
from rehearsal.simulator.prediction.results.prediction import Engine

_ONE_RANK_NOTE = "one rank ran alone, but the prediction includes communication and bubbles"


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
    loaded_plan, path = to_plan(plan, overrides), os.fspath(trace)
    comparison = _compare_measurement(loaded_plan, path, num_steps, engine)
    step = comparison.trace
    # A diagnosis from the total alone could contradict the parts that Rehearsal's own traces show.
    if not step.is_profiled and step.compute_s is not None:
        return comparison
    source: str | TracedStep = path if step.is_median else step
    return replace(comparison, _diagnose=compute_once(partial(diagnose, loaded_plan, source)))


def _compare_measurement(
    plan: Plan, path: str, steps: int | None, engine: Engine
) -> TraceComparison:
    """Compare a plan with a trace, or else with the step time of any log that calibration reads."""

    def read_log() -> RunMeasurement:
        return read_measurement(path, resolve_plan(plan))

    try:
        comparison = compare_with_trace(plan, path, steps, engine)
    except PlanError as trace_error:
        try:
            log = read_log()
        except PlanError as log_error:
            contradicts_plan = log_error.faults[0].key not in {"measurement", "trace"}
            if contradicts_plan or (is_log_path(path) and os.path.isfile(path)):  # noqa: PTH113 - Path raises on long names
                raise
            raise trace_error from None
        notes = (*log.notes, *[_ONE_RANK_NOTE] * log.is_one_rank)
        step = build_step_without_breakdown(log.origin, 1, log.step_time)
        step = replace(step, is_median=True, notes=notes)
        executed_plan = log.plan.source if log.plan and not log.is_one_rank else plan
        return TraceComparison(step, simulate(executed_plan, engine=engine))
    trace = comparison.trace
    if not trace.is_median:
        return comparison
    # Calibration picks the plan's job from a log of several. Show the time that it diagnoses.
    try:
        log = read_log()
    except PlanError as error:
        # The comparison itself notes another world size.
        issues = (issue for issue in error.faults if issue.key != "cluster" or not trace.world_size)
        notes = tuple("the log " * (issue.key == "measurement") + issue.problem for issue in issues)
        return replace(comparison, trace=replace(trace, notes=notes))
    return replace(comparison, trace=replace(trace, step_time_s=log.step_time, notes=log.notes))
