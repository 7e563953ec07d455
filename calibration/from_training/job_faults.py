"""Protect other jobs from the faults that followed runs may have had of their own.

A fit that follows a run with a slow data loader blames a component of the site for it. That is
right for the measured job, which keeps its loader, and wrong for any other.

The interval of another job allows for those faults. Among runs of different jobs, a suspect one
carries over only partly, like a single run whose cause is unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import log

import numpy as np

from rehearsal.calibration.from_training.causes import NETWORK
from rehearsal.calibration.from_training.parameter_fit import (
    ParameterFit,
    build_scenarios,
    compute_trust,
)
from rehearsal.calibration.from_training.posterior import Posterior
from rehearsal.calibration.from_training.responses import Response, calibrated_parameter_names
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.profiles.calibration_record import MAX_STORED_FACTOR, Scenario
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.units import Ratio

_SITE_FAULTS = frozenset({NETWORK, LINK_KEY, NICS_KEY, "no_nvlink"})  # other jobs have them too


def with_job_faults(fit: ParameterFit, diagnosis: Posterior) -> ParameterFit:
    """Add to a fit that follows all runs the scenarios in which one had a fault of its job."""
    draws = [
        draw
        for draw in diagnosis.draws
        if draw.placement.fault and draw.placement.fault.cause not in _SITE_FAULTS
    ]
    if not draws:
        return fit
    prior_values = diagnosis.responses[0].prior_values
    factors = [
        fit.values[name] / prior_values[name] if fit.values.get(name) else 1.0
        for name in calibrated_parameter_names()
    ]
    scenarios = build_scenarios(replace(diagnosis, draws=draws), np.log(factors))
    job_faults = [scenario.model_copy(update={"is_job_fault": True}) for scenario in scenarios]
    return fit._replace(scenarios=[*fit.scenarios, *job_faults])


def limit_to_measured_workloads(fit: ParameterFit, diagnosis: Posterior) -> ParameterFit:
    """Move the values for other workloads towards those scenarios, as far as they are probable."""
    faults = [scenario for scenario in fit.scenarios if scenario.is_job_fault]
    weights = np.array([scenario.weight for scenario in faults])
    (trust,) = compute_trust(weights.sum(keepdims=True))
    if trust == 1 or any(fit.faults) or fit.workload_factors:
        return fit
    factors = {}
    for name in fit.values:
        shift = np.average([log(each.factors.get(name, 1.0)) for each in faults], weights=weights)
        if shift:
            factors[name] = _round_factor(np.exp(-(1 - trust) * shift))
    return move_to_measured_workloads(fit, factors, diagnosis.responses)


def move_to_measured_workloads(
    fit: ParameterFit, factors: ParameterValues, responses: Sequence[Response]
) -> ParameterFit:
    """Take factors out of a fit's values, so that they apply only to workloads like its runs'."""
    values = {name: float(f"{x / factors.get(name, 1.0):.4g}") for name, x in fit.values.items()}
    moved = {
        name: _round_factor(factor * fit.workload_factors.get(name, 1.0))
        for name, factor in factors.items()
    }
    times = [each.simulate({**each.prior_values, **values})[0] for each in responses]
    return fit._replace(
        values=values,
        workload_factors=fit.workload_factors | moved,
        cautious_times=times,
        scenarios=[_scale_scenario(scenario, factors) for scenario in fit.scenarios],
    )


def _scale_scenario(scenario: Scenario, factors: ParameterValues) -> Scenario:
    scaled = dict(scenario.factors)
    for name, factor in factors.items():
        scaled[name] = _round_factor(factor * scaled.get(name, 1.0))
    return scenario.model_copy(update={"factors": scaled})


def _round_factor(factor: Ratio) -> Ratio:
    return float(f"{np.clip(factor, 1 / MAX_STORED_FACTOR, MAX_STORED_FACTOR):.4g}")
