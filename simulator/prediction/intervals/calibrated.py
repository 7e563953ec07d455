"""Feed the formula with the runs of a calibrated profile.

A run has met one value of every unknown. What remains uncertain of a prediction is therefore its
ratio to the nearest run, and whatever the profile does not explain of that run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from math import exp, log, log1p, log2, sqrt

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    is_job_of,
    job_distance,
    list_measurements,
)
from rehearsal.simulator.prediction.intervals.formula import Shift, combine, subtract
from rehearsal.simulator.prediction.intervals.measured_unknowns import can_show
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.simulator.prediction.intervals.shifts import find_step_shifts, shift_to_extremes
from rehearsal.simulator.prediction.intervals.table import Facts, load_table
from rehearsal.simulator.prediction.outdated_fit import check_fit
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.stored_measurements import load_stored_measurements
from rehearsal.simulator.profiles.calibration_record import Scenario, StoredMeasurement
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.measured_workloads import workload_factors
from rehearsal.units import Ratio

_MIN_CAUSE_WEIGHT = 0.05  # a rarer cause may lie beyond the end of a 90 % interval
_SIZE_FACT = "cluster.num_devices"
_CORRELATION_LENGTH = 16.0
"""The distance between two jobs, in doublings of a size, at which they share 1/e of an error."""


def apply_measurements(shifts: tuple[Shift, ...], plan: ResolvedPlan) -> tuple[Shift, ...]:
    """Return what a plan's profile leaves of its shifts."""
    measurement = find_nearest_measurement(plan)
    if measurement is None:
        has_stated_range = plan.profile.error and not plan.source.rollout
        return _scale_to_stated_range(shifts, plan) if has_stated_range else shifts
    if not measurement.fault or is_job_of(plan, measurement):
        shifts = _subtract_run(shifts, plan, measurement)
    return shifts + _shift_to_other_times(plan, measurement)


def _shift_to_other_times(plan: ResolvedPlan, measurement: StoredMeasurement) -> tuple[Shift, ...]:
    """Return the shifts to times that the runs allow, but that the profile does not predict."""
    outdated = check_fit(plan.cluster, plan.source).misses
    misses = [miss.measured_s / miss.predicted_s for miss in outdated]
    is_own_job = measurement.is_whole_step and is_job_of(plan, measurement)
    if is_own_job or (measurement.is_whole_step and not measurement.fault):
        time = measurement.step_time_s
        misses.append(time / (measurement.fitted_time_s or time))
    causes = []
    # Whatever made a run slow recurs in its own job, so only other jobs depend on the cause.
    if not is_own_job:
        causes = _compare_scenarios(plan)
    elif measurement.fault:  # a fault that the profile ignores may grow with the job
        misses += _compare_scenarios(plan)
    facts = Facts(plan.source, {})
    unexplained = shift_to_extremes("unexplained time", facts, misses)
    return unexplained + shift_to_extremes("cause", facts, causes)


def find_nearest_measurement(plan: ResolvedPlan) -> StoredMeasurement | None:
    """Return the run of a plan's profile that says most about the plan, if there is any."""

    def distance(measurement: StoredMeasurement) -> tuple[bool, bool, bool, float, bool]:
        return (
            bool(measurement.fault),
            not is_job_of(plan, measurement),
            not measurement.is_whole_step,
            job_distance(plan, measurement),
            _has_other_nics(plan, measurement),
        )

    return min(list_measurements(plan), key=distance, default=None)


def _has_other_nics(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    cluster = plan.built_cluster
    network = measurement.network
    nics = (cluster.network.name, cluster.nics_per_node)
    return network is not None and (network.link, network.nics_per_node) != nics


def _scale_to_stated_range(shifts: Sequence[Shift], plan: ResolvedPlan) -> tuple[Shift, ...]:
    """Scale shifts so that they add up to the `[error]` of a plan's profile."""
    errors = plan.profile.error
    assert errors is not None
    low, high = combine(shifts)
    fast_scale = min(log1p(errors.low), 0.0) / log(low)
    slow_scale = max(log1p(errors.high), 0.0) / log(high)
    return tuple(
        shift._replace(fast=fast_scale * shift.ends[0], slow=slow_scale * shift.ends[1])
        for shift in shifts
    )


def _subtract_run(
    shifts: Sequence[Shift], plan: ResolvedPlan, measurement: StoredMeasurement
) -> tuple[Shift, ...]:
    """Return the shifts of a plan's ratio to a run, as far as that run tells anything about it."""
    unknowns = load_table().unknowns
    run = _find_run_shifts(plan, measurement)
    if measurement.fault:  # it shows how slow its job can be, but not how fast
        run = [shift._replace(fast=0.0) for shift in run]
    weight = _limit_weight(shifts, run)
    weight *= exp(-job_distance(plan, measurement) / _CORRELATION_LENGTH)
    # An unknown with a value for each size drifts from the run's, as a random walk does.
    drifting = {shift.name for shift in run if _SIZE_FACT in unknowns[shift.name].shared_by}
    doublings = abs(log2(plan.world_size / measurement.sizes.get("gpus", plan.world_size)))
    correlation = exp(-doublings / _CORRELATION_LENGTH)
    own = []
    for shift in shifts:
        if shift.name in drifting:
            own.append(_scale(shift, sqrt(1 - correlation**2)))
        elif unknowns[shift.name].command or shift.instance:
            own.append(shift)
        else:  # the noise of a run cancels only between plans that start from the same one
            own.append(shift._replace(instance=str(measurement.step_time_s)))
    return subtract(own, [_scale(shift, weight) for shift in run if shift.name not in drifting])


def _scale(shift: Shift, factor: Ratio) -> Shift:
    return shift._replace(fast=factor * shift.fast, slow=factor * shift.slow)


def _limit_weight(shifts: Sequence[Shift], run: Sequence[Shift]) -> Ratio:
    """Return the largest share of a run's shifts whose subtraction does not widen a plan's.

    A run that mostly waits for its host says little about a job that does not, for example.
    """
    own = _sum_squares(run)
    twice_shared = own + _sum_squares(shifts) - _sum_squares(subtract(shifts, run))
    return min(max(twice_shared / own, 0.0), 1.0) if own else 0.0


def _sum_squares(shifts: Sequence[Shift]) -> float:
    return sum(shift.fast**2 + shift.slow**2 for shift in shifts)


def _find_run_shifts(plan: ResolvedPlan, measurement: StoredMeasurement) -> list[Shift]:
    """Return the shifts of a run, for the unknowns that it can show."""
    calibration = IdentityKey(plan.profile.calibration)
    profile = IdentityKey(plan.explicit_profile)
    names = (plan.cluster.profile, plan.cluster.device)
    shifts = _predict_run_shifts(calibration, IdentityKey(measurement), profile, names)
    unknowns = load_table().unknowns
    return [shift for shift in shifts if can_show(measurement, unknowns[shift.name])]


@lru_cache(maxsize=16)  # all points of a sweep start from a few runs
def _predict_run_shifts(
    calibration: IdentityKey,
    run: IdentityKey,
    explicit_profile: IdentityKey,
    names: tuple[str | None, str],
) -> tuple[Shift, ...]:
    stored = calibration.value.model_copy(update={"runs": [run.value], "rl_runs": []})
    overrides = dict(zip(("cluster.profile", "cluster.device"), names, strict=True))
    try:
        for loaded in load_stored_measurements(stored, overrides).plans:
            plan = resolve_plan(loaded.plan.source, explicit_profile.value)
            return find_step_shifts(predict(plan, engine="analytical"))
    except RehearsalError:  # the check of the fit reports a stored plan that is no longer valid
        pass
    return ()


def _compare_scenarios(plan: ResolvedPlan) -> list[Ratio]:
    """Return the step time in each likely state of the site ÷ the predicted one."""
    calibration = plan.profile.calibration
    if calibration is None or plan.source.rollout or plan.simulates_workers:
        return []
    values = {**default_parameter_values(), **plan.profile.parameters}
    applied = workload_factors(plan.source, plan.built_model, calibration)
    cautious = {name: value / applied.get(name, 1.0) for name, value in values.items()}
    times = []
    for factors in _select_likely_factors(calibration.scenarios):
        varied = {name: factor * cautious[name] for name, factor in factors.items()}
        times.append(step_time_at(plan, cautious | varied))
    predicted = step_time_at(plan, values) if times else 1.0
    return [time / predicted for time in times]


def _select_likely_factors(scenarios: Sequence[Scenario]) -> list[dict[str, float]]:
    """Return the factors of one scenario for each likely cause, since each costs a prediction."""
    by_cause = defaultdict(list)
    for scenario in scenarios:
        by_cause[scenario.cause, scenario.is_job_fault].append(scenario)
    selected = []
    for group in by_cause.values():
        factors = max(group, key=lambda scenario: scenario.weight).factors
        weight = sum(scenario.weight for scenario in group)
        if weight >= _MIN_CAUSE_WEIGHT and factors not in selected:
            selected.append(factors)
    return selected
