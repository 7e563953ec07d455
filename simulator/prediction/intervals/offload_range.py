"""How much offloading depends on a host whose speed nobody has measured.

A plan names its GPUs, but not the CPUs, their memory channels or the cores that each rank gets.
Intervals, the ranges of ratios and OOM advice therefore include the times on a fast and on a slow
host. This range is independent of that in `unmeasured_link_range.py`: a plan that offloads does not
cancel the risk of one that waits for PCIe or TCP.

Limits: relaxed schemes and RL steps scale only the time that a typical host exposes, and so miss
copies that a slow host could no longer hide behind kernels.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.outer_step import get_outer_step_spec
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_record,
    job_distance,
)
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import NO_RANGE, HostRange
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.rollout.record import RolloutRecord
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.profile_file import default_host_fit
from rehearsal.simulator.timing.host_rates import OPTIMIZER_EFFICIENCY
from rehearsal.simulator.timing.measured_workloads import workload_settings
from rehearsal.units import Ratio, Seconds

MIN_NOTED_SLOWDOWN: Ratio = 1.1
"""The slowdown on a slow host from which reports mention it; less hardly moves an interval."""

# A fit to the slowest host with published steps: the least whole factor with which the intervals
# hold Falcon-7B's 9.60 s under ZeRO-2 and 13.70 s under ZeRO-3 (deepspeedai/DeepSpeed#3901). The
# CPU step in deepspeedai/DeepSpeed#6834 takes about 3 times its prediction. No source times the
# copies alone, so they get the same factor; collectives on a slow PCIe host take 7.4 times as long.
_SLOW_HOST: Ratio = 8.0
# Assumed. Runs that remove less of the prior variance spend too little time in the CPU optimizer.
_MAX_MEASURED_VARIANCE: Ratio = 0.95
_OPTIMIZER_PARAMETER = "site.cpu_optimizer"
_COPY_PARAMETER = "site.host_copy"


class _Host(NamedTuple):
    """The times of a host's CPU optimizer and copies, relative to those of a typical one."""

    optimizer: Ratio = 1.0
    copies: Ratio = 1.0

    def add_time(self, optimizer_time: Seconds, copy_time: Seconds) -> Seconds:
        """Return the time that this host adds to those on a typical one."""
        return (self.optimizer - 1) * optimizer_time + (self.copies - 1) * copy_time


def offloads_to_unmeasured_host(plan: ResolvedPlan) -> bool:
    """Return whether a training step offloads to a host whose speed is assumed."""
    return plan.training.offloads and bool(_find_hosts(plan))


def find_offload_range(result: Prediction) -> HostRange:
    """Return the time of any prediction on a fast and on a slow host ÷ the predicted time."""
    if result.rollout:
        return rollout_offload_range(result.rollout)
    plan = get_resolved_plan(result)
    return (
        workers_offload_range(plan, result.breakdown)
        if plan.simulates_workers
        else step_offload_range(plan)
    )


def step_offload_range(plan: ResolvedPlan) -> HostRange:
    """Return the range of a synchronous step's time."""
    if not offloads_to_unmeasured_host(plan):
        return NO_RANGE
    usual, fast, slow = (_predict_on(host, plan) for host in (_Host(), *_find_hosts(plan)))
    return min(fast / usual, 1.0), max(slow / usual, 1.0)


def workers_offload_range(plan: ResolvedPlan, breakdown: Breakdown) -> HostRange:
    """Estimate the range of a run from its wait for the host, without further runs."""
    is_offloaded = plan.training.offloads or _has_outer_step_on_host(plan)
    hosts = _find_hosts(plan) if is_offloaded else ()
    if not hosts:
        return NO_RANGE
    waits = breakdown.cpu_optimizer_s, breakdown.host_copies_s
    fast, slow = (host.add_time(*waits) for host in hosts)
    return 1 + fast / breakdown.total, 1 + slow / breakdown.total


def rollout_offload_range(record: RolloutRecord) -> HostRange:
    """Estimate the range of an RL step from the time that each phase waits for the host."""
    hosts = _find_hosts(record.resolved)
    if not hosts or _has_rl_measurement(record.resolved):
        return NO_RANGE
    fast, slow = (_estimate_rollout_ratio(host, record) for host in hosts)
    return fast, slow


def has_suspected_measurement(plan: ResolvedPlan) -> bool:
    """Return whether the fit blames a fault for a slow run that offloaded as the plan does.

    The prediction does not follow that run, but the scenarios span the hosts that could explain it.
    """
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None or not plan.training.offload:
        return False
    return any(
        _has_same_settings(plan, measurement)
        for measurement in calibration.runs
        if measurement.fault
    )


def _find_hosts(plan: ResolvedPlan) -> tuple[_Host, ...]:
    """Return a fast and a slow host, or nothing if the plan's host is stated or measured."""
    profile = plan.profile
    # A CPU optimizer also copies, so its time leaves no room for slow copies.
    if profile.error or profile.host != default_host_fit() or _is_known(_OPTIMIZER_PARAMETER, plan):
        return ()
    # No optimizer beats the peak memory bandwidth, and copies already have their link's rate.
    fast = _Host(optimizer=OPTIMIZER_EFFICIENCY)
    if not _is_known(_COPY_PARAMETER, plan):
        return fast, _Host(_SLOW_HOST, _SLOW_HOST)
    return (fast, _Host(optimizer=_SLOW_HOST)) if plan.training.has_cpu_optimizer else ()


def _is_known(parameter: str, plan: ResolvedPlan) -> bool:
    """Return whether the profile states a parameter of the host, or its runs have measured it."""
    profile = plan.profile
    device = plan.built_cluster.device
    if profile.calibration is None:
        # The layers give every parameter a value, so only the file tells a stated 1 from a default.
        is_in_file = parameter in select_profile(plan.source, device).parameters
        return is_in_file or profile.parameters.get(parameter, 1.0) != 1
    # A fit also moves parameters that no run depends on, so only their first value was stated.
    if profile.calibration.start.get(parameter, 1.0) != 1:
        return True
    calibration = get_calibration_record(profile, device)
    if calibration is None or parameter not in calibration.names:
        return False
    # One rank has the host to itself, which says little about a full node.
    if plan.cluster.gpus_per_node > 1 and all(
        measurement.is_one_rank for measurement in calibration.runs
    ):
        return False
    if parameter == _COPY_PARAMETER:  # a run whose kernels hid the copies has bounded them too
        return True
    if plan.training.offload and any(
        _is_measurement_of(plan, measurement) for measurement in calibration.runs
    ):
        return True
    index = calibration.names.index(parameter)
    return calibration.covariance[index][index] < _MAX_MEASURED_VARIANCE


def _is_measurement_of(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    return (
        measurement.is_whole_step and not measurement.fault and job_distance(plan, measurement) == 0
    )


def _has_outer_step_on_host(plan: ResolvedPlan) -> bool:
    if not plan.synchronization.all_reduces_parameters:
        return False
    return get_outer_step_spec(plan.source).reduces_on_host


def _has_rl_measurement(plan: ResolvedPlan) -> bool:
    """Return whether the profile follows an RL run whose phases include the same offloading."""
    calibration = plan.profile.calibration
    if calibration is None or calibration.device != plan.built_cluster.device.name:
        return False
    return any(
        _has_same_settings(plan, measurement)
        for measurement in calibration.rl_runs
        if not measurement.fault
    )


def _has_same_settings(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    settings = workload_settings(plan.source).items()
    return all(measurement.settings.get(name, value) == value for name, value in settings)


def _predict_on(host: _Host, plan: ResolvedPlan) -> Seconds:
    usual = plan.profile.components
    components = usual._replace(
        cpu_optimizer=host.optimizer * usual.cpu_optimizer, host_copy=host.copies * usual.host_copy
    )
    return step_time_with_profile(plan, replace(plan.profile, components=components))


def _estimate_rollout_ratio(host: _Host, record: RolloutRecord) -> Ratio:
    waits = record.trainer.host_waits
    added_times = {
        "logprob": host.add_time(0.0, waits.scoring_copies),
        "update": host.add_time(waits.optimizer, waits.update_copies),
        "weight_sync": host.add_time(0.0, record.weight_sync.offload_time),
    }
    step = record.step
    factors = {
        phase: 1 + added_times[phase] / time
        for phase, time in step.times.items()
        if added_times.get(phase)
    }
    return step.scale(factors).step_time / step.step_time
