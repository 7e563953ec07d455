"""`simulate validate --over`: run the points of a sweep one after the other, in one job.

Every point is predicted and checked before the first one starts. Under a launcher, all processes
run this code, and each point uses the first ranks of the first nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.calibration.backend.errors import LostRankError, require_torch
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_cost import ProgressLog
from rehearsal.calibration.backend.processes.gpus import gather_gpus
from rehearsal.calibration.backend.processes.torchrun import join_launched_job
from rehearsal.calibration.backend.runner import PreparedExecution
from rehearsal.calibration.backend.validating.loss_check import KnownLosses
from rehearsal.calibration.backend.validating.sweep_result import SweepValidation, ValidatedPoint
from rehearsal.calibration.backend.validating.validation import (
    announce_executions,
    iter_comparisons,
    prepare_comparison,
)
from rehearsal.simulator.analyses.named_variants import list_point_overrides
from rehearsal.simulator.analyses.scaling.sweep import MIN_ANALYSIS_TIME, SweepValues, expand_sweep
from rehearsal.simulator.api import Result
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.bare_key_names import resolve_swept_keys
from rehearsal.simulator.planning.text.overrides import to_assignments
from rehearsal.simulator.planning.text.swept_values import parse_swept_values
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.stored_plans import describe_plan
from rehearsal.simulator.prediction.sweeping.point_evaluation import describe_error
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.profile import scale_host_times
from rehearsal.units import Ratio, format_quantity

Keep = Callable[[SweepValidation], None]

_SLOW_HOST: Ratio = 1.3  # assumed: how far the host of a GPU node may be from the profile's
_MAX_HOST_EFFECT: Ratio = 1.1  # half of what contradicts a ratio


def validate_sweep(
    plans: Sequence[tuple[str, Plan]],
    over: SweepValues,
    options: ExecutionOptions,
    keep: Keep = lambda _: None,
) -> SweepValidation:
    """Run every point that can run. A failure, Ctrl-C or SIGTERM leaves the finished ones.

    Args:
        keep: Receives the result so far whenever a point has been timed, or has ended.

    Raises:
        PlanError: The sweep is invalid, or none of its points can run.
    """
    require_torch()
    checked = _check_points(plans, over, replace(options, is_swept=True))
    points = [point for point, _ in checked]
    if all(point.is_skipped for point in points):
        problem = f"no point can run, such as the first: {points[0].reason}"
        raise PlanError([PlanIssue("over", problem)], "the request")
    for number, point in enumerate(points, start=1):
        if point.is_skipped:
            options.log(f"skipping point {number} ({point.label}): {point.reason}")
    executions = {
        index: prepared for index, (_, prepared) in enumerate(checked) if prepared is not None
    }
    groups = _group_equal_executions(executions)
    progress = announce_executions([executions[indices[0]] for indices in groups], options)
    title = ", ".join(dict.fromkeys(plan.title or name for name, plan in plans))
    result = SweepValidation(title, tuple(points), is_interrupted=True)
    known_losses: KnownLosses = {}
    try:
        for indices in groups:
            first = points[indices[0]]
            progress.label = f"point {indices[0] + 1} of {len(points)} ({first.label}): "
            for outcome in _iter_outcomes(first, executions[indices[0]], progress, known_losses):
                for index in indices:
                    points[index] = points[index].with_outcome_of(outcome)
                result = replace(result, points=tuple(points))
                keep(result)
    except KeyboardInterrupt:
        return result
    except LostRankError as error:
        return replace(result, lost_rank=str(error))
    return replace(result, is_interrupted=False)


def _check_points(
    plans: Sequence[tuple[str, Plan]], over: SweepValues, options: ExecutionOptions
) -> list[tuple[ValidatedPoint, PreparedExecution | None]]:
    """Predict and check every point; one that cannot run has its reason instead of a run."""
    schemes = [plan.synchronization.scheme for _, plan in plans]
    is_rl = any(plan.rollout for _, plan in plans)
    over = resolve_swept_keys(parse_swept_values(over), schemes, is_rl=is_rl)
    all_settings = expand_sweep(over, num_plans=len(plans), point_time=MIN_ANALYSIS_TIME)
    world = join_launched_job()
    if world and options.device == "cuda":
        gather_gpus(world)  # now, since a process may reject a point before it asks for them
    checked: list[tuple[ValidatedPoint, PreparedExecution | None]] = []
    with Progress("checking", len(plans) * len(all_settings)) as progress:
        for name, plan in plans:
            labels = {"plan": name} if len(plans) > 1 else {}
            for settings in all_settings:
                point = ValidatedPoint(name, {**labels, **settings})
                progress.update(len(checked), point.label)
                checked.append(_check_point(point, plan, settings, options))
    if world is None:
        return checked

    # A file may be missing on one node, and all processes must run the same points.
    reasons_by_rank = world.all_gather([point.reason for point, _ in checked])
    for index, reasons in enumerate(zip(*reasons_by_rank, strict=True)):
        if reason := next(filter(None, reasons), ""):
            checked[index] = (replace(checked[index][0], reason=reason, is_skipped=True), None)
    return checked


def _check_point(
    point: ValidatedPoint, plan: Plan, settings: Mapping[str, Any], options: ExecutionOptions
) -> tuple[ValidatedPoint, PreparedExecution | None]:
    try:
        changes = list_point_overrides(plan, settings)
        prepared = prepare_comparison(plan.replace(changes), options)
    except LostRankError:
        raise
    except RehearsalError as error:
        return replace(point, reason=describe_error(error), is_skipped=True), None
    assert prepared.predicted is not None, "a comparison needs one"
    overrides = tuple(to_assignments(changes))
    point = replace(point, overrides=overrides, planned=prepared.predicted)
    return replace(point, is_launch_bound=_is_launch_bound(prepared.predicted, options)), prepared


def _is_launch_bound(predicted: Result, options: ExecutionOptions) -> bool:
    """Return whether the step time of a run on GPUs depends on how fast its host runs Python."""
    if options.device != "cuda" or options.compute == "timed":
        return False
    plan = get_resolved_plan(predicted)
    profiles = (scale_host_times(plan.profile, factor) for factor in (1.0, _SLOW_HOST))
    usual, slow = (predict(plan.with_profile(each), seed=options.seed) for each in profiles)
    return slow.step_time_s > _MAX_HOST_EFFECT * usual.step_time_s


def _group_equal_executions(executions: Mapping[int, PreparedExecution]) -> list[list[int]]:
    """Group the points that run one job, as all kinds of parallelism do on a single GPU."""
    groups: dict[object, list[int]] = {}
    for index, prepared in executions.items():
        # A scheme function has no text by which to compare it.
        job = (
            index if prepared.plan.simulates_workers else repr(describe_plan(prepared.written).used)
        )
        groups.setdefault(job, []).append(index)
    return list(groups.values())


def _iter_outcomes(
    point: ValidatedPoint,
    prepared: PreparedExecution,
    progress: ProgressLog,
    known_losses: KnownLosses,
) -> Iterator[ValidatedPoint]:
    """Run a point; yield it with each new comparison, or with the reason why it failed."""
    progress.write("starting")
    try:
        for comparison in iter_comparisons(point.name, prepared, progress, known_losses):
            point = replace(point, comparison=comparison)
            yield point
    except LostRankError:
        raise
    except RehearsalError as error:
        progress.write(f"failed: {describe_error(error)}")
        yield replace(point, reason=describe_error(error))
        return
    if point.measured_s is None or point.predicted_s is None:
        progress.write("done")
        return
    measured = format_quantity(point.measured_s, "s")
    progress.write(f"{measured} per step, predicted {format_quantity(point.predicted_s, 's')}")
