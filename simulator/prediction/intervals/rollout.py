"""The prediction interval of an RL step, which is based on only a few published runs.

`tests/calibration/scoring/test_rl_accuracy.py` checks it against the score files. How far guessed
lengths widen it, and measured phases narrow it, is assumed.
"""

from __future__ import annotations

from math import exp, expm1, hypot, log, log1p

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import job_distance
from rehearsal.simulator.prediction.intervals.offload_range import rollout_offload_range
from rehearsal.simulator.prediction.intervals.published import Interval, compose_interval
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import (
    NO_RANGE,
    HostRange,
    workers_time_range,
)
from rehearsal.simulator.prediction.results.prediction import RolloutPrediction
from rehearsal.simulator.prediction.rollout.record import RolloutRecord
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.timing.omni_path import find_line_rate_ratio, has_unmeasured_omni_path
from rehearsal.units import Ratio

_BOUNDS: tuple[Ratio, Ratio] = (-0.38, 0.7)
"""The published runs took 0.73 to 1.41 times the prediction. The interval is 1.5 times as wide on
a log scale, because errors will be larger for other frameworks."""

_GUESS_ERROR: Ratio = 4.0  # of a guessed mean response length, in either direction
_MEASURED_JOB_WIDTH: Ratio = 0.25  # of the uncalibrated interval, on a log scale
_CORRELATION_LENGTH = 8.0  # in doublings of a job size


def rollout_interval(record: RolloutPrediction | None = None) -> Interval:
    """Return the 90 % interval of a step, by default of an uncalibrated one with known lengths.

    It counts as assumed, because three sources cannot establish it.
    """
    if record is None:
        return Interval("rollout", *_BOUNDS, is_measured=False)
    low, high = map(log1p, _BOUNDS)
    if measurement := _find_nearest_phase_measurement(record.resolved):
        similarity = exp(-job_distance(record.resolved, measurement) / _CORRELATION_LENGTH)
        width = 1 - similarity * (1 - _MEASURED_JOB_WIDTH)
        # Time in no phase, such as that of rewards, is not predicted but will recur.
        misfit = similarity * log(
            measurement.step_time_s / (measurement.fitted_time_s or measurement.step_time_s)
        )
        low, high = width * low + min(misfit, 0.0), width * high + max(misfit, 0.0)
    imported = record.resolved.source.imported
    if imported and any(guess.key == "rollout.response_length" for guess in imported.guesses):
        low = -hypot(low, log(_estimate_time_ratio(record, 1 / _GUESS_ERROR)))
        high = hypot(high, log(_estimate_time_ratio(record, _GUESS_ERROR)))
    return cover_hosts(Interval("rollout", expm1(low), expm1(high), is_measured=False), record)


def cover_hosts(interval: Interval, record: RolloutPrediction) -> Interval:
    """Widen the interval of an RL step for offloading to an unmeasured host, and Omni-Path."""
    return compose_interval(
        interval,
        host_range=rollout_omni_path_range(record),
        offload_range=rollout_offload_range(record),
    )


def rollout_omni_path_range(record: RolloutPrediction) -> HostRange:
    """Estimate the range of an RL step on Omni-Path from its exposed communication."""
    plan = record.resolved
    if not has_unmeasured_omni_path(plan.built_cluster, plan.profile):
        return NO_RANGE
    update_ratio, _ = workers_time_range(plan, record.update.breakdown)
    sync = record.weight_sync
    gain = 1 - find_line_rate_ratio(plan.built_cluster, plan.profile)
    sync_ratio = 1 - gain * sync.communication_time / sync.time
    step = record.step
    fast = step.scale({"logprob": update_ratio, "update": update_ratio, "weight_sync": sync_ratio})
    return fast.step_time / step.step_time, 1.0


def _find_nearest_phase_measurement(plan: ResolvedPlan) -> StoredMeasurement | None:
    """Return the most similar run with measured phases that the plan's profile was fitted to."""
    calibration = plan.profile.calibration
    if calibration is None or calibration.device != plan.built_cluster.device.name:
        return None
    measurements = (
        measurement
        for measurement in calibration.rl_runs
        if measurement.phases_s and not measurement.fault
    )
    return min(measurements, key=lambda measurement: job_distance(plan, measurement), default=None)


def _estimate_time_ratio(record: RolloutRecord, length_factor: Ratio) -> Ratio:
    """Estimate the factor on the step time if responses are longer, up to their maximum length."""
    section = record.section
    step = record.step
    length = record.sample_length - round(section.prompt_length)
    new_length = min(length_factor * length, section.max_response_length)
    token_ratio = 1 + (new_length - length) / record.sample_length
    scaled = step.scale(
        {"generation": new_length / length, "logprob": token_ratio, "update": token_ratio}
    )
    return scaled.step_time / step.step_time
