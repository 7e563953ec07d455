"""Keep a fit from blaming the network for more than its runs can show (`network_evidence`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from math import exp, log
from statistics import fmean
from typing import NamedTuple

import numpy as np
from scipy.optimize import brentq

from rehearsal.calibration.from_training.causes import NETWORK, SITE_CAUSES
from rehearsal.calibration.from_training.network_start import spans_nodes
from rehearsal.calibration.from_training.parameter_fit import ParameterFit
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.network_evidence import compute_certainty, weigh_network_evidence
from rehearsal.simulator.prediction.intervals.calibration_narrowing import is_job_of
from rehearsal.simulator.prediction.intervals.sensitivity import get_link_parameter
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.effective_link_rates import weigh_site_losses
from rehearsal.units import Ratio

_NETWORK_PARAMETERS = SITE_CAUSES[NETWORK].parameters
_NOISE: Ratio = 0.045  # of the ratio of two runs, which each have about 3 %
_LARGEST_CHANGE = 6.0  # in log value, like the next two
_SMALLEST_CHANGE = -1.0
_PROBE_CHANGE = 0.5
_MIN_PARAMETER = 0.5
_MIN_EFFECT: Ratio = 1e-3
_TOLERANCE = 0.01


class HeldNetwork(NamedTuple):
    """The network that some runs support, and what they leave open.

    Fields:
        changes: The log factor on each of the network's parameters.
        time_range: As in `MeasuredNetwork`.
    """

    changes: dict[str, float]
    time_range: tuple[Ratio, Ratio]


class _Observation(NamedTuple):
    """One measured quantity of a run between nodes.

    Fields:
        fitted_effect: The effect that the network of a fit has on it.
        rest: What the fit leaves of it, beyond what it leaves of the same job on one node.
    """

    response: Response
    quantity: int
    fitted_effect: float
    rest: float


def find_held_network(
    measured_plans: Sequence[MeasuredPlan], responses: Sequence[Response], fit: ParameterFit
) -> HeldNetwork | None:
    """Return the network for a second fit; None if the runs show what the first has found.

    Args:
        runs, responses: With the networks that their plans describe.
    """
    prior_values = responses[0].prior_values
    healthy = fit.to_followed_values(prior_values)
    healthy |= {name: prior_values[name] for name in _NETWORK_PARAMETERS}
    observations = list(_iter_observations(measured_plans, responses, fit, healthy))
    if not observations:
        return None
    if any(compute_certainty(each.fitted_effect, _NOISE) == 1 for each in observations):
        return None

    # The quantity that depends on the network most decides, also if it has its predicted time.
    curves = [(each, _trace_effect(each, healthy)) for each in observations]
    observation, effect_of = max(curves, key=lambda pair: pair[1](_PROBE_CHANGE))
    implied = _solve_change(effect_of, observation.fitted_effect + observation.rest)
    evidence = weigh_network_evidence(effect_of, implied, _NOISE)

    values = _change_network(observation.response, healthy, evidence.change)
    changes = {name: log(values[name] / healthy[name]) for name in _NETWORK_PARAMETERS}
    return HeldNetwork(changes, evidence.time_range)


def _iter_observations(
    measured_plans: Sequence[MeasuredPlan],
    responses: Sequence[Response],
    fit: ParameterFit,
    healthy: ParameterValues,
) -> Iterator[_Observation]:
    misses = {
        index: log(responses[index].measured[0] / fit.times[index][0])
        for index, measured in enumerate(measured_plans)
        if measured.record.is_whole_step and not fit.faults[index]
    }
    for index, (measured, response) in enumerate(zip(measured_plans, responses, strict=True)):
        # A trace shows its collectives even if its step time is of no use.
        if not spans_nodes(measured) or (fit.faults[index] and not measured.record.components_s):
            continue
        local_misses = [
            miss
            for other, miss in misses.items()
            if not measured_plans[other].record.network
            and is_job_of(measured.plan, measured_plans[other].record)
        ]
        rest = misses[index] - fmean(local_misses) if index in misses and local_misses else 0.0
        times = response.offsets + fit.times[index]
        step_effect, *component_effects = np.log(times / response.simulate(healthy)).tolist()
        yield _Observation(response, 0, step_effect, rest)
        for quantity, effect in enumerate(component_effects, start=1):
            yield _Observation(response, quantity, effect, 0.0)


def _change_network(response: Response, values: ParameterValues, change: float) -> dict[str, float]:
    """Return the parameter values at which a run's NICs take e^change times as long per byte."""
    link = response.plan.built_cluster.network
    name = get_link_parameter(link)
    if link.uses_sockets:
        return {**values, name: exp(change) * values[name]}
    # On a slow link, `site.network` applies only in part.
    weight = weigh_site_losses(link, response.plan.profile)
    slowdown = exp(change) * (1 + weight * (values[name] - 1))
    return {**values, name: max(1 + (slowdown - 1) / weight, _MIN_PARAMETER)}


def _trace_effect(observation: _Observation, healthy: ParameterValues) -> Callable[[float], float]:
    """Return the effect on an observation as a function of the network's change."""
    response = observation.response

    @cache
    def simulate(change: float) -> float:
        times = response.simulate(_change_network(response, healthy, change))
        return log(times[observation.quantity])

    return lambda change: simulate(change) - simulate(0.0)


def _solve_change(effect_of: Callable[[float], float], effect: float) -> float:
    """Return the change that has an effect; 0 if there is none, so that it has another cause."""
    furthest = _LARGEST_CHANGE if effect > 0 else _SMALLEST_CHANGE
    if not _MIN_EFFECT < abs(effect) < abs(effect_of(furthest)):
        return 0.0
    return float(brentq(lambda change: effect_of(change) - effect, 0.0, furthest, xtol=_TOLERANCE))
