"""Time a step under each cause that could have given a profile's runs their times."""

from __future__ import annotations

from math import log

from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.formula import UNEXPLAINED, Shift
from rehearsal.simulator.prediction.intervals.retiming import Retimer
from rehearsal.simulator.prediction.intervals.variations import Slowdowns
from rehearsal.simulator.prediction.results.data_loading import time_loading
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan


def find_cause_shifts(result: Prediction) -> tuple[Shift, ...]:
    """Return how far each cause, in place of the fit, would move a predicted step."""
    plan = get_resolved_plan(result)
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None or plan.source.rollout:
        return ()
    retimer = Retimer(result)
    shifts = []
    for cause in calibration.causes:
        ratio = retimer.compare(Slowdowns(tuple(cause.factors.items()))) / result.job_factor
        if cause.read_rate:
            ratio = max(ratio, time_loading(plan, cause.read_rate) / result.step_time_s)
        # Two plans meet the same cause only under the same profile.
        instance = f"{cause.name} {calibration.digest}"
        shifts.append(Shift(UNEXPLAINED, log(ratio), log(ratio), instance))
    return tuple(shifts)
