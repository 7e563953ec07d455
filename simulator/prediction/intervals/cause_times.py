"""Time a step under each cause that could have given a profile's runs their times."""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.retiming import Retimer
from rehearsal.simulator.prediction.intervals.variations import Slowdowns
from rehearsal.simulator.prediction.results.data_loading import time_loading
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.profiles.calibration_record import StoredCause
from rehearsal.units import Seconds


def list_causes(plan: ResolvedPlan) -> list[StoredCause]:
    """Return the causes of the runs in a plan's profile that the plan may meet."""
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None or plan.source.rollout:
        return []
    return [cause for cause in calibration.causes if plan.world_size >= cause.min_gpus]


def time_under_cause(result: Prediction, cause: StoredCause) -> Seconds:
    """Return a step's time with a cause in place of the fit; its `settings` are not applied [s]."""
    slowdowns = Slowdowns(tuple(cause.factors.items()), cause.bus_bandwidth)
    time = Retimer(result).compare(slowdowns) * result.step_time_s / result.job_factor
    if cause.read_rate:
        time = max(time, time_loading(get_resolved_plan(result), cause.read_rate))
    return cause.scale * time
