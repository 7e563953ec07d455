"""Narrow the ends of an unknown by what a plan's profile states or has measured."""

from __future__ import annotations

from math import sqrt

from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.measured_links import find_closest_measurement
from rehearsal.simulator.prediction.intervals.table import ONE_RANK_COMMAND, Unknown
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters

_NETWORK_PARAMETERS = ("site.network", "site.tcp")


def can_show(measurement: StoredMeasurement, unknown: Unknown) -> bool:
    """Return whether a run of this kind can tell the value of an unknown."""
    if measurement.is_profiled and "site.host" in unknown.varies:  # the profiler slows the host
        return False
    if measurement.is_one_rank:  # it sends nothing, and has the host to itself
        return unknown.command == ONE_RANK_COMMAND
    return bool(unknown.command)


def narrow_unknown(unknown: Unknown, plan: ResolvedPlan) -> Unknown:
    """Return an unknown without the parameters that the profile states, and with its own ends."""
    if unknown.varies[0] not in slowdown_parameters():
        return unknown
    varies = [name for name in unknown.varies if not _is_stated(name, plan)]
    unknown = unknown._replace(varies=varies)
    if not varies:
        return unknown
    measurement = find_closest_measurement(plan.built_cluster, plan.profile)
    if measurement and varies[0] in _NETWORK_PARAMETERS:
        fast, slow = measurement.time_range
        return unknown._replace(fast=fast, slow=slow)
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None or varies[0] not in calibration.names:
        return unknown
    if not any(can_show(run, unknown) for run in calibration.runs if not run.fault):
        return unknown
    # The fit's variances are relative to those before it.
    index = calibration.names.index(varies[0])
    share = min(sqrt(calibration.covariance[index][index]), 1.0)
    return unknown._replace(fast=unknown.fast**share, slow=unknown.slow**share)


def _is_stated(parameter: str, plan: ResolvedPlan) -> bool:
    profile = plan.profile
    # A fit also moves parameters that no run depends on, so only their first value was stated.
    if profile.calibration is not None:
        return parameter in profile.calibration.start
    # The layers give every parameter a value, so only the file tells a stated one from a default.
    return parameter in select_profile(plan.source, plan.built_cluster.device).parameters
