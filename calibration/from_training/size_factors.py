"""Let a job's predictions start from the run that is nearest in size.

A fit leaves a few per cent of each run unexplained, as noise or as an error of the model. On
published jobs, what is left of the larger run mostly recurs on more nodes. It is kept as a factor
on the compute time at that size, since no other component may take it without evidence.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from math import copysign, exp, log

from rehearsal.calibration.from_training.parameter_fit import ParameterFit
from rehearsal.calibration.from_training.responses import Response
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.measured_workloads import SIZE_PARAMETERS
from rehearsal.units import Ratio

_PROBE_CHANGE = 0.05  # in log value, like the next two
_MAX_CHANGE = 0.12
_MIN_CHANGE = 0.002
_MIN_SLOPE = 0.5  # a run that depends less on compute moves the factor only in part
_DECIMAL_PLACES = 4


def with_size_factors(
    fit: ParameterFit, measured_plans: Sequence[MeasuredPlan], responses: Sequence[Response]
) -> ParameterFit:
    """Add the factors that reproduce the followed runs of one job, by their number of GPUs."""
    values = fit.to_followed_values(responses[0].prior_values)
    by_size = defaultdict(list)
    for index, measured in enumerate(measured_plans):
        if measured.record.is_whole_step and not fit.faults[index]:
            by_size[measured.plan.world_size].append(index)

    def simulate_effect(index: int, change: float) -> float:
        response = responses[index]
        plan = measured_plans[index].plan
        time = response.simulate(_scale_compute(values, change), plan)[0]
        return log(time / response.simulate(values, plan)[0])

    factors = {}
    times = [list(quantities) for quantities in fit.times]
    for num_gpus, indices in sorted(by_size.items()):
        # This is a least-squares step, since a size may have runs with different batches.
        weighted_miss = 0.0
        weight = 0.0
        for index in indices:
            miss = log(responses[index].measured[0] / times[index][0])
            probe = copysign(_PROBE_CHANGE, miss)
            slope = simulate_effect(index, probe) / probe
            weighted_miss += slope * miss
            weight += slope**2
        change = weighted_miss / max(weight, _MIN_SLOPE**2)
        change = min(max(change, -_MAX_CHANGE), _MAX_CHANGE)
        factor = round(exp(change), _DECIMAL_PLACES)
        factors[num_gpus] = factor
        for index in indices:
            times[index][0] *= exp(simulate_effect(index, log(factor)))
    if all(abs(log(factor)) < _MIN_CHANGE for factor in factors.values()):
        return fit
    return fit._replace(times=times, size_factors=factors)


def _scale_compute(values: ParameterValues, change: float) -> dict[str, Ratio]:
    return {**values} | {name: exp(change) * values[name] for name in SIZE_PARAMETERS}
