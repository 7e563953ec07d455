"""Run the points of a comparison as scale models on an emulated network.

Fewer hosts send fewer messages, so a scale model's bytes and its latency between sites are fitted
to the full-size prediction. Each layout, scheme, node count and algorithm across sites has its own
fit. A ratio that the scale models have only through those fits counts as not checked.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import sqrt
from statistics import fmean, median
from typing import Any

from rehearsal.calibration.backend.async_training.step_timing import count_period_steps
from rehearsal.calibration.backend.emulated_network.capabilities import require_support
from rehearsal.calibration.backend.errors import require_torch
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.shrinking.emulated_plan import (
    TIMED_EXECUTION,
    Factors,
    PlanReducer,
)
from rehearsal.calibration.backend.shrinking.emulated_result import (
    EmulatedComparison,
    EmulatedPoint,
)
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.simulator.analyses.scaling.sweep import (
    MIN_ANALYSIS_TIME,
    SweepValues,
    check_sweep_size,
    sweep_plan,
)
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.bare_key_names import resolve_swept_keys
from rehearsal.simulator.planning.text.swept_values import parse_swept_values
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.sweeping.point_evaluation import describe_error
from rehearsal.simulator.prediction.sweeping.points import format_settings
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import Seconds

_LONGEST_STEP: Seconds = 2.2
_LONGEST_PERIOD: Seconds = 3.0
_LONGEST_LATENCY: Seconds = 0.3
_MAX_STRETCHED_SHARE = 0.75  # of those limits
_MIN_PERIODS = 3
_MIN_DRIFTING_PERIODS = 10  # workers that never meet need longer to settle
_MIN_SLOWDOWN = 1.05  # below it, a step time says little about the time of its transfers
_MAX_FACTORS = {"transfer": 32.0, "latency": 1000.0}
_MAX_FACTOR_STEP = 8.0
_MAX_TRIALS = 7
_TOLERANCE = 0.03
_JOB_TABLES = {"model", "batch", "training", "parallelism", "synchronization"}
_UPLINK_KEYS = {"synchronization": {"bandwidth", "latency"}}

# By the index of their point.
Reducers = dict[int, PlanReducer]
Times = dict[int, Seconds]


def compare_emulated(
    plans: Sequence[tuple[str, Plan]],
    over: SweepValues | None,
    options: ExecutionOptions,
    keep: Callable[[EmulatedComparison], None] | None = None,
) -> EmulatedComparison:
    """Reduce and run each point; one that fails, or Ctrl-C, leaves the finished ones.

    Raises:
        EmulationUnavailable: This machine has no network namespaces.
        PlanError: No point can be reduced.
    """
    require_torch()
    require_support("fair")
    result = reduce_comparison(plans, over)
    points = list(result.points)
    try:
        with Progress("running", len(points)) as progress:
            for index, point in enumerate(result.points):
                progress.update(index, format_settings(point.settings))
                points[index] = _run_point(point, options)
                if shortage := points[index].core_shortage:
                    options.log(f"point {index + 1}: {shortage.describe()}")
                if keep:
                    keep(replace(result, points=tuple(points), is_interrupted=True))
    except KeyboardInterrupt:
        result = replace(result, is_interrupted=True)
    return replace(result, points=tuple(points))


def reduce_comparison(
    plans: Sequence[tuple[str, Plan]], over: SweepValues | None = None
) -> EmulatedComparison:
    """Reduce and predict every point, without running any.

    Points that run the same job share their fitted factors. A difference between topologies, links
    or sites therefore comes from the scale models themselves, and not from a fit. Only another
    algorithm across sites makes another job.
    """
    if (over := parse_swept_values(over)) is not None:
        schemes = [plan.synchronization.scheme for _, plan in plans]
        over = resolve_swept_keys(over, schemes, is_rl=any(plan.rollout for _, plan in plans))
        check_sweep_size(over, len(plans), MIN_ANALYSIS_TIME)
    titles = [plan.title for _, plan in plans]
    points: list[EmulatedPoint] = []
    for name, plan in plans:
        has_title = plan.title and titles.count(plan.title) == 1 and not name.endswith(".toml")
        labels = {"plan": plan.title if has_title else name} if len(plans) > 1 else {}
        points += _list_points(plan, over, labels)
    reducers = {
        index: PlanReducer(resolve_plan(point.plan))
        for index, point in enumerate(points)
        if point.plan
    }
    factors = _with_common_time(points, reducers, dict.fromkeys(reducers, Factors(1.0)))
    reduced = _reduce_points(points, reducers, factors)
    if not any(point.reduced for point in reduced):
        issue = PlanIssue("over", f"no point can run, such as the first: {reduced[0].reason}")
        if over is None:
            reducers[0].reduce(factors[0])  # raises the error with its key
        raise PlanError([issue], "the request")
    jobs: dict[str, Reducers] = {}
    for index in (index for index in reducers if reduced[index].reduced):
        reducer = reducers[index]
        job = reducer.plan.source.model_dump(include=_JOB_TABLES, exclude=_UPLINK_KEYS)
        jobs.setdefault(str((job, reducer.full, reducer.site_algorithm)), {})[index] = reducer
    for job_reducers in jobs.values():
        factors |= dict.fromkeys(job_reducers, _fit_job(reduced, job_reducers))
    factors = _with_common_time(points, reducers, factors)
    changed = {n: each for n, each in reducers.items() if factors[n] != reduced[n].factors}
    reduced = [replace(point, unfitted_s=point.predicted_s) for point in reduced]
    title = ", ".join(dict.fromkeys(plan.title or name for name, plan in plans))
    typical = Factors(*map(median, zip(*factors.values(), strict=True)))
    return EmulatedComparison(title, tuple(_reduce_points(reduced, changed, factors)), typical)


def _list_points(
    plan: Plan, over: SweepValues | None, labels: Mapping[str, Any]
) -> list[EmulatedPoint]:
    """Predict the points at full size. Of an RL step, only the update can be emulated."""
    if over is None:
        result = simulate(plan)
        update = result.rollout.update if result.rollout else result
        return [EmulatedPoint(labels, plan, update.plan, update.step_time_s)]
    scaling = sweep_plan(plan, over)
    if scaling.is_interrupted:
        raise KeyboardInterrupt
    points = []
    for point in scaling.points:
        settings = {**labels, **point.settings}
        if point.plan is None or point.measures is None:
            points.append(EmulatedPoint(settings, reason=point.reason))
        elif point.plan.rollout:
            points += _list_points(point.plan, None, settings)
        else:
            points.append(
                EmulatedPoint(settings, point.plan, point.plan, point.measures.step_time_s)
            )
    return points


def _with_common_time(
    points: Sequence[EmulatedPoint], reducers: Reducers, factors: Mapping[int, Factors]
) -> dict[int, Factors]:
    """Return the factors of each point, with the largest factor on time that suits all."""
    limits = (_find_time_factor(reducers[n], points[n].full_size_s, factors[n]) for n in reducers)
    time = float(f"{min(limits, default=1.0):.2g}")
    return {index: each._replace(time=time) for index, each in factors.items()}


def _find_time_factor(reducer: PlanReducer, step_time: Seconds, factors: Factors) -> float:
    """Return the largest factor on time with which a point still runs in seconds."""
    period = count_period_steps(reducer.plan) * reducer.period_factor
    slowest_step = max(step_time, *reducer.compute_times)  # a run waits for its slowest worker
    limit = min(_LONGEST_STEP, _LONGEST_PERIOD / period) / slowest_step
    latency = max(reducer.latencies.values(), default=0) * factors.latency * reducer.period_factor
    return min(limit, _LONGEST_LATENCY / latency) if latency else limit


def _reduce_points(
    points: Sequence[EmulatedPoint], reducers: Reducers, factors: Mapping[int, Factors]
) -> list[EmulatedPoint]:
    reduced = list(points)
    with Progress("reducing", len(points)) as progress:
        for index, reducer in reducers.items():
            progress.update(index)
            try:
                reduced[index] = _reduce_point(points[index], reducer, factors[index])
            except RehearsalError as error:
                reduced[index] = replace(points[index], reason=describe_error(error))
    return reduced


def _reduce_point(point: EmulatedPoint, reducer: PlanReducer, factors: Factors) -> EmulatedPoint:
    """Reduce and predict a point; stretch it if its messages would be too short to time."""
    longest_factor = _find_time_factor(reducer, point.full_size_s, factors)
    stretch = max(round(_MAX_STRETCHED_SHARE * longest_factor / factors.time), 1)
    plan = reducer.reduce(factors._replace(time=stretch * factors.time))
    step_time = _predict(plan) / stretch
    return replace(point, reduced=plan, predicted_s=step_time, stretch=stretch, factors=factors)


def _predict(plan: Plan) -> Seconds:
    return simulate(plan_for_backend(plan, TIMED_EXECUTION)).step_time_s


def _fit_job(points: Sequence[EmulatedPoint], reducers: Reducers) -> Factors:
    """Fit the bytes without latency, and then the latency, each at the point that it slows most."""

    def fit(factors: Factors, name: str, without: Times, targets: Times) -> Factors:
        # `without` holds the step times without the effect to fit, and `targets` those with it.
        index = max(reducers, key=lambda n: targets[n] / without[n])
        if targets[index] < _MIN_SLOWDOWN * without[index]:
            return factors
        time = points[index].stretch * points[index].factors.time

        def predict(value: float) -> Seconds:
            trial = factors._replace(time=time, **{name: value})
            return _predict(reducers[index].reduce(trial)) / time

        value = _fit_factor(predict, without[index], targets[index], _MAX_FACTORS[name])
        return factors._replace(**{name: value})

    compute_times = {n: min(reducer.compute_times) for n, reducer in reducers.items()}
    step_times = {n: points[n].full_size_s for n in reducers}
    zero_latency_times = dict(step_times)
    for n, reducer in reducers.items():
        if reducer.latencies:
            zero_latency_plan = reducer.plan.source.replace(dict.fromkeys(reducer.latencies, "0 s"))
            zero_latency_times[n] = simulate(zero_latency_plan).step_time_s
    factors = fit(Factors(1.0, latency=0.0), "transfer", compute_times, zero_latency_times)
    return fit(factors._replace(latency=1.0), "latency", zero_latency_times, step_times)


def _fit_factor(
    predict: Callable[[float], Seconds], without: Seconds, target: Seconds, limit: float
) -> float:
    """Return the factor on a cost with which a step takes `target`, and `without` at no cost."""
    factor = 1.0
    low = 1 / limit
    high = limit
    misses: dict[float, float] = {}
    while len(misses) < _MAX_TRIALS and min(misses.values(), default=1) > _TOLERANCE:
        time = predict(factor)
        misses[factor] = abs(time / target - 1)
        low, high = (low, factor) if time > target else (factor, high)
        factor *= (target - without) / max(time - without, (target - without) / _MAX_FACTOR_STEP)
        if not low < factor < high:
            factor = sqrt(low * high)
    # A factor that gains nothing, as when stragglers decide the step, would only distort the rest.
    return next(each for each, miss in misses.items() if miss <= min(misses.values()) + _TOLERANCE)


def _run_point(point: EmulatedPoint, options: ExecutionOptions) -> EmulatedPoint:
    """Run a reduced plan; return its point with the measurement, or with why there is none."""
    if (plan := point.reduced) is None:
        return point
    sync = plan.synchronization
    is_drifting = sync.has_central_servers or sync.exchanges_in_background
    num_periods = _MIN_DRIFTING_PERIODS if is_drifting else _MIN_PERIODS
    options = replace(
        TIMED_EXECUTION,
        network="host" if sync.spec.shares_memory else "emulated",
        steps=max(
            options.steps, num_periods * count_period_steps(resolve_plan(plan), options.seed)
        ),
        warm_up=TIMED_EXECUTION.warm_up + sync.bound,  # until fast workers have used up their lead
        seed=options.seed,
        timeout=options.timeout,
    )
    try:
        comparison = predict_and_run("", plan, options)
    except RehearsalError as error:
        return replace(point, reason=describe_error(error))
    measured = comparison.measured
    step_time = measured.step_time_s
    if sync.spec.has_independent_workers and not sync.spec.shares_batch:
        # Only while all workers run do they compete for links as in a long job.
        useful_rate = sum(measured.worker_steps_per_s) * (1 - measured.dropped_fraction)
        step_time = len(measured.worker_steps_per_s) / useful_rate
    elif plan.cluster.jitter or plan.cluster.pauses:
        step_time = fmean(measured.step_times)
    return replace(
        point,
        measured_s=step_time / point.stretch,
        is_ledger_equal=comparison.is_comm_as_predicted,
        core_shortage=measured.core_shortage,
    )
