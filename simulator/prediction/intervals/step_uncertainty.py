"""The uncertainty of a training step, from its shifts, its profile's runs and other draws."""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakKeyDictionary

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibrated import apply_measurements
from rehearsal.simulator.prediction.intervals.facts import describe_links
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.shifts import find_step_shifts, shift_to_extremes
from rehearsal.simulator.prediction.intervals.step_time_bound import compute_wire_time
from rehearsal.simulator.prediction.intervals.table import Facts
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.proposals import predict_draw_ratios
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Ratio

_uncertainties: WeakKeyDictionary[Prediction, Uncertainty] = WeakKeyDictionary()


@gc_disabled()
def find_uncertainty(result: Prediction) -> Uncertainty:
    """Return the uncertainty of a step on the one draw of its graph or hash that was predicted."""
    shifts = apply_measurements(find_step_shifts(result), result)
    return Uncertainty(shifts, compute_wire_time(result) / result.step_time_s)


def shift_to_draws(plan: ResolvedPlan, ratios: Iterable[Ratio]) -> tuple[Shift, ...]:
    """Return the shift of a random graph or hash, given the times of other draws ÷ the plan's."""
    facts = Facts(plan.source, describe_links(plan.cluster, plan.built_cluster, plan.profile))
    return shift_to_extremes("draw", facts, ratios)


def get_uncertainty(result: Prediction) -> Uncertainty:
    """Return the whole uncertainty of a step; the first call computes it."""
    if result not in _uncertainties:
        draws = shift_to_draws(get_resolved_plan(result), predict_draw_ratios(result))
        _uncertainties[result] = find_uncertainty(result).with_draws(draws)
    return _uncertainties[result]
