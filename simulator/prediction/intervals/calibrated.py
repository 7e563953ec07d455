"""Feed the formula with the runs of a calibrated profile.

A run has met one value of every unknown. What remains uncertain of a prediction is therefore its
ratio to the nearest run, and whatever the profile does not explain of that run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from math import copysign, exp, log, log1p, log2, prod, sqrt
from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    find_deviation,
    job_distance,
    list_measurements,
)
from rehearsal.simulator.prediction.intervals.cause_times import list_causes, time_under_cause
from rehearsal.simulator.prediction.intervals.formula import UNEXPLAINED, Shift, combine, subtract
from rehearsal.simulator.prediction.intervals.measured_unknowns import can_show
from rehearsal.simulator.prediction.intervals.shifts import find_step_shifts, shift_to_extremes
from rehearsal.simulator.prediction.intervals.table import Facts, load_table
from rehearsal.simulator.prediction.job_factors import weigh_runs
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.stored_measurements import load_stored_measurements
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.units import Ratio

_SIZE_FACT = "cluster.num_devices"
_MIN_NEAR_WEIGHT: Ratio = 0.1  # of that of the nearest run
_MAX_TREND: Ratio = 2.0  # assumed; a larger one is a fault, such as TCP, and not the scaling
_CORRELATION_LENGTH = 16.0
"""The distance between two jobs, in doublings of a size, at which they share 1/e of an error."""


def apply_measurements(shifts: tuple[Shift, ...], result: Prediction) -> tuple[Shift, ...]:
    """Return what the profile of a prediction leaves of its shifts."""
    plan = get_resolved_plan(result)
    measurement = find_nearest_measurement(plan)
    if measurement is None:
        has_stated_range = plan.profile.error and not plan.source.rollout
        return _scale_to_stated_range(shifts, plan) if has_stated_range else shifts
    causes = tuple(_iter_cause_shifts(result))
    facts = Facts(plan.source, {})
    others = shift_to_extremes("unexplained time", facts, _list_possible_ratios(plan))
    trend = shift_to_extremes("trend", facts, _extend_trend(plan, measurement))
    return _subtract_run(shifts, plan, measurement) + causes + others + trend


def _iter_cause_shifts(result: Prediction) -> Iterator[Shift]:
    """Yield how far each cause, in place of the fit, would move a step beyond its misfit."""
    plan = get_resolved_plan(result)
    for cause in list_causes(plan):
        try:
            changed = _predict_with(plan, cause.settings) if cause.settings else result
        except RehearsalError:  # this plan cannot have that setting
            continue
        shift = log(time_under_cause(changed, cause) / result.step_time_s)
        shift = copysign(max(abs(shift) - log(cause.misfit), 0.0), shift)
        # Two plans meet the same cause only under the same profile.
        yield Shift(UNEXPLAINED, shift, shift, f"{cause.name} {plan.cluster.profile}")


def _predict_with(plan: ResolvedPlan, settings: Mapping[str, Any]) -> Prediction:
    changes = automatic_values(plan) | Variant(settings, is_correction=True).overrides(plan.source)
    return predict(plan.source.replace(changes), engine="analytical", profile=plan.explicit_profile)


def _extend_trend(plan: ResolvedPlan, measurement: StoredMeasurement) -> list[Ratio]:
    """Return the factors on a step that is larger than a run, if the model misjudges its scaling.

    The fit explains why two sizes had different errors, but they cannot confirm that explanation.
    So each further doubling may be off by as much again, as in a random walk.
    """
    doublings = log2(plan.world_size / measurement.sizes.get("gpus", plan.world_size))
    if doublings <= 0:
        return []
    step = min(abs(log(measurement.trend)), log(_MAX_TREND))
    ratio = exp(step * sqrt(doublings))
    return [1 / ratio, ratio]


def _list_possible_ratios(plan: ResolvedPlan) -> list[Ratio]:
    """Return the factors that a step may have, relative to the one that it is predicted with."""
    weighted = weigh_runs(plan)
    if not weighted:
        return []
    given = prod(run.factor ** (weight * similarity) for run, weight, similarity in weighted)
    nearest, max_weight, _ = weighted[0]
    near_runs = [run for run, weight, _ in weighted if weight >= _MIN_NEAR_WEIGHT * max_weight]
    factors = [run.factor * find_deviation(run) for run in near_runs]
    # The cause is open, so it may weigh more or less in another job.
    drift = _find_drift(job_distance(plan, nearest))
    factors += [given ** (1 - drift), given ** (1 + drift)]
    return [factor / given for factor in factors]


def _find_drift(distance: float) -> Ratio:
    """Return the share of an error that is new at some distance, as in a random walk."""
    return sqrt(1 - exp(-distance / _CORRELATION_LENGTH) ** 2)


def find_nearest_measurement(plan: ResolvedPlan) -> StoredMeasurement | None:
    """Return the run of a plan's profile that says most about the plan, if there is any."""

    def distance(measurement: StoredMeasurement) -> tuple[bool, float, bool]:
        return (
            not measurement.is_whole_step,
            job_distance(plan, measurement),
            _has_other_nics(plan, measurement),
        )

    measurements = list_measurements(plan)
    if measurements and (weighted := weigh_runs(plan)):
        return weighted[0].run
    return min(measurements, key=distance, default=None)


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
    weight = _limit_weight(shifts, run)
    weight *= exp(-job_distance(plan, measurement) / _CORRELATION_LENGTH)
    # An unknown with a value for each size drifts from the run's.
    drifting = {shift.name for shift in run if _SIZE_FACT in unknowns[shift.name].shared_by}
    doublings = abs(log2(plan.world_size / measurement.sizes.get("gpus", plan.world_size)))
    own = []
    for shift in shifts:
        if shift.name in drifting:
            own.append(_scale(shift, _find_drift(doublings)))
        elif unknowns[shift.name].method or shift.instance:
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
    except RehearsalError:  # the report names a stored plan that is no longer valid
        pass
    return ()
