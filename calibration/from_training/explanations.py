"""Group the posterior's hypotheses into the few explanations that a report shows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from math import exp, log
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.causes import (
    MAX_PLAUSIBLE_RATIO,
    NETWORK,
    NO_CAUSE,
    SITE_CAUSES,
)
from rehearsal.calibration.from_training.faults import (
    CATCH_ALL_FAULTS,
    FAULT_DESCRIPTIONS,
    MIN_EFFECT,
    PlanChanges,
    find_network_measurement,
    stall_changes,
    straggler_changes,
)
from rehearsal.calibration.from_training.posterior import Draw, Posterior, cause_direction
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.calibration.from_training.responses import (
    Response,
    parameter_values_at,
    stack_log_ratios,
)
from rehearsal.simulator.primitives.threshold_solver import find_threshold
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import BytesPerSecond, Ratio, parse_quantity

_MIN_VISIBLE_EFFECT: Ratio = 0.025  # in log time; from it, an anomalous component is reported
_GBIT_PER_S = parse_quantity("1 Gbit/s", "B/s")
_ALLOWED_EXCESS: Ratio = 1.01  # of a run's time, so that rates 2 % apart miss it by 1 % at most
_MIN_WEIGHT = 0.01
_MIN_NETWORK_SHARE: Ratio = 2 / 3  # of a log slowdown
_CERTAIN_WEIGHT = 0.9
_MIN_SHARE_OF_FAULT = 0.25  # of a fault's weight, to list it with an anomaly as a separate entry


class Explanation(NamedTuple):
    """One reason why the measured runs may differ from their predictions.

    Fields:
        cause: An anomalous component, such as `gemm` or `network`; a fault of a run, such as
            `slow_node`; the dotted key of a wrong assumption; or `none` for a site that differs
            a little in everything.
        weight: Its probability, given the runs.
        description: The explanation in words.
        parameters: The values of an anomalous component's parameters, or else of all that differ.
        runs: The numbers of the runs that had the fault, from 1. A setting of the software is none.
        plan_changes: The plan keys that express a slow network, or the fault in its first run.
    """

    cause: str
    weight: float
    description: str
    parameters: Mapping[str, float]
    runs: tuple[int, ...]
    plan_changes: Mapping[str, Any]


class MeasurementFault(NamedTuple):
    """A fault, the indices of the runs that had it, and its plan keys in the first."""

    cause: str
    runs: tuple[int, ...]
    changes: PlanChanges
    description: str = ""
    is_software: bool = False


def list_explanations(posterior: Posterior) -> tuple[Explanation, ...]:
    """Return the explanations that are not negligible, the most probable first."""
    faults = _find_faults(posterior)
    site_causes = visible_site_causes(posterior, posterior.responses)
    fault_weights: dict[str, float] = defaultdict(float)
    groups: dict[tuple[str, str], list[int]] = defaultdict(list)
    for index, (draw, fault) in enumerate(zip(posterior.draws, faults, strict=True)):
        name = (fault.description or fault.cause) if fault else ""  # a key has several values
        groups[name, site_causes[index]].append(index)
        fault_weights[name] += draw.weight
    weights = posterior.weights
    for fault_cause, site_cause in list(groups):
        share = weights[groups[fault_cause, site_cause]].sum() / fault_weights[fault_cause]
        if fault_cause and site_cause != NO_CAUSE and share < _MIN_SHARE_OF_FAULT:
            groups[fault_cause, NO_CAUSE] += groups.pop((fault_cause, site_cause))
    for site_cause in (NO_CAUSE, NETWORK):  # one explanation, be it of the site or of some runs
        groups["", NETWORK] += groups.pop((NETWORK, site_cause), [])
    explanations = (
        _explain(posterior, site_cause, indices, faults)
        for (_, site_cause), indices in groups.items()
        if weights[indices].sum() > _MIN_WEIGHT
    )
    return tuple(sorted(explanations, key=lambda explanation: -explanation.weight))


def find_certain_fault(explanations: Sequence[Explanation]) -> Explanation | None:
    """Return the leading explanation if it is a fault of known size, and has no likely rival."""
    first = explanations[0]
    weight = sum(each.weight for each in explanations if each.cause == first.cause)
    is_simulated = first.runs and first.plan_changes and first.cause not in CATCH_ALL_FAULTS
    return first if is_simulated and weight >= _CERTAIN_WEIGHT else None


def visible_site_causes(posterior: Posterior, responses: Sequence[Response]) -> list[str]:
    """Return each draw's anomalous component, or `NO_CAUSE` if it affects none of `responses`."""
    directions = {cause: cause_direction(cause) for cause in (NO_CAUSE, *SITE_CAUSES)}
    positions = np.array(
        [draw.log_factor * directions[draw.site_cause] for draw in posterior.draws]
    )
    effects = np.abs(stack_log_ratios(responses, positions)).max(axis=1)
    # A background that slows a run mostly through the network is a slow network too.
    total = stack_log_ratios(posterior.responses, posterior.positions)
    network = stack_log_ratios(posterior.responses, posterior.positions * directions[NETWORK])
    is_network = network > np.maximum(_MIN_NETWORK_SHARE * total, MIN_EFFECT)
    is_network &= np.outer(
        [not draw.placement.fault for draw in posterior.draws], posterior.observations.is_step
    )
    causes = []
    for draw, effect, network_flags in zip(posterior.draws, effects, is_network, strict=True):
        if effect > _MIN_VISIBLE_EFFECT:
            causes.append(draw.site_cause)
        elif any(network_flags):
            causes.append(NETWORK)
        else:
            causes.append(NO_CAUSE)
    return causes


def iter_observed_faults(responses: Sequence[Response]) -> Iterator[tuple[Ratio, MeasurementFault]]:
    """Yield the faults that measurements show directly, each with its share of the step."""
    for index, response in enumerate(responses):
        measurement = response.measurement
        assert measurement is not None
        slowdown = measurement.step_time_s / response.measured[0]
        for cause, wait, changes in (
            ("input_stalls", measurement.input_wait_s, stall_changes(response)),
            ("slow_node", measurement.rank_wait_s, straggler_changes(slowdown)),
        ):
            if wait > MIN_EFFECT * measurement.step_time_s:
                yield wait / measurement.step_time_s, MeasurementFault(cause, (index,), changes)


def describe_fault(fault: MeasurementFault) -> str:
    """Return a sentence that names a fault and its runs, without a full stop."""
    first, *others = (str(index + 1) for index in fault.runs)
    sentence = f"run {first} {fault.description or FAULT_DESCRIPTIONS[fault.cause]}"
    if not others:
        return sentence
    return f"{sentence}, as {'do runs' if others[1:] else 'does run'} {', '.join(others)}"


def _find_faults(posterior: Posterior) -> list[MeasurementFault | None]:
    """Return each draw's fault: the one that it assumes, else the largest that a trace shows."""
    responses = posterior.responses
    observations = posterior.observations
    observed = list(iter_observed_faults(responses))
    is_step = observations.is_step
    is_wall_time = np.concatenate([response.is_wall_time for response in responses])
    unexplained = observations.errors - stack_log_ratios(responses, posterior.positions)
    is_profiled = observations.is_upper_bound[is_step]
    faults: list[MeasurementFault | None] = []
    for draw, residuals in zip(posterior.draws, unexplained[:, is_step], strict=True):
        fault = draw.placement.fault
        # An assumed fault counts only for the runs in whose step or phase times it shows.
        runs = tuple(dict.fromkeys(observations.runs[draw.is_faulty & is_wall_time].tolist()))
        if fault and runs:
            changes = fault.changes(responses[runs[0]], draw.size_index)
            faults.append(
                MeasurementFault(fault.cause, runs, changes, fault.description, bool(fault.setting))
            )
            continue

        # Otherwise, the observed faults and the profiler's overhead compete by share of the step.
        candidates = list(observed)
        runs = tuple(np.flatnonzero(is_profiled & (residuals > MIN_EFFECT)).tolist())
        if draw.has_profiler_overhead and runs:
            share = 1 - exp(-residuals[list(runs)].max())
            candidates.append((share, MeasurementFault("profiler", runs, {})))
        faults.append(max(candidates, key=lambda pair: pair[0])[1] if candidates else None)
    return faults


def _explain(
    posterior: Posterior,
    site_cause: str,
    indices: list[int],
    faults: Sequence[MeasurementFault | None],
) -> Explanation:
    """Summarize the draws at `indices` as one explanation, with their median sizes."""
    draws = [posterior.draws[index] for index in indices]
    weight = round(float(sum(draw.weight for draw in draws)), 3)
    sentences = []
    parameters = {}
    fault = _typical_fault(draws, [faults[index] for index in indices])
    cause, changes = (fault.cause, fault.changes) if fault else (site_cause, {})
    position = np.array([_weighted_median(draws, x) for x in posterior.positions[indices].T])
    prior_values = posterior.responses[0].prior_values

    # A slow network is stated as the bus bandwidth that reproduces a run, in place of a factor.
    response = find_network_measurement(posterior.responses) if cause == NETWORK else None
    if response and (rate := _solve_bus_bandwidth(response, position)):
        gbits = rate / _GBIT_PER_S
        changes = response.bus_bandwidth_changes(rate)
        sentences.append(f"the network between nodes has a bus bandwidth of only {gbits:g} Gbit/s")
        site_cause = NO_CAUSE if site_cause == NETWORK else site_cause
    if fault:
        sentences.append(describe_fault(fault))
    if site_cause != NO_CAUSE:
        factor = exp(_weighted_median(draws, [draw.log_factor for draw in draws]))
        subject, names, *_ = SITE_CAUSES[site_cause]
        sentences.append(f"{subject} take {factor:.2g} times their usual time")
        parameters = {name: float(f"{factor * prior_values[name]:.3g}") for name in names}
    elif not fault:
        # Without a fault or an anomalous component, only the small background changes remain.
        values = parameter_values_at(position, prior_values)
        parameters = {name: x for name, x in values.items() if x != prior_values[name]}
    return Explanation(
        cause=cause,
        weight=weight,
        description="; ".join(sentences) or _describe_background(posterior),
        parameters=parameters,
        runs=tuple(index + 1 for index in fault.runs) if fault and not fault.is_software else (),
        plan_changes=changes,
    )


def _describe_background(posterior: Posterior) -> str:
    """Describe a difference that no single component or fault explains."""
    observations = posterior.observations
    errors = observations.errors[observations.is_step & ~observations.is_upper_bound]
    if np.abs(errors).max(initial=0.0) > log(MAX_PLAUSIBLE_RATIO):
        return "the site differs in many components, or the plan is not the job that ran"
    return "the site differs a little in everything"


def _solve_bus_bandwidth(response: Response, position: FloatArray) -> BytesPerSecond | None:
    """Return the rate that explains what the other parameters leave of a run's delay, if any."""
    others = position * (1 - cause_direction(NETWORK))
    delay = response.measured[0] / response.times[0] - exp(
        response.log_ratios(others[None])[0, 0]
    )  # in steps
    if delay < _MIN_VISIBLE_EFFECT or (curve := response.network_curve) is None:
        return None
    values = parameter_values_at(others, response.prior_values)

    @cache
    def margin(gbits: float) -> float:
        plan = vary_plan(response.plan, response.bus_bandwidth_changes(gbits * _GBIT_PER_S))
        return log(_ALLOWED_EXCESS * response.measured[0] / response.simulate(values, plan)[0])

    return _GBIT_PER_S * find_threshold(margin, *(1 / _GBIT_PER_S / curve.factors[[0, -1]]))


def _typical_fault(
    draws: Sequence[Draw], faults: Sequence[MeasurementFault | None]
) -> MeasurementFault | None:
    """Return the fault of median size, for the set of runs that most probably had it."""
    by_runs: dict[tuple[int, ...], list[int]] = defaultdict(list)
    for index, fault in enumerate(faults):
        by_runs[fault.runs if fault else ()].append(index)
    indices = max(by_runs.values(), key=lambda group: sum(draws[k].weight for k in group))
    indices.sort(key=lambda k: draws[k].size_index)
    return faults[indices[int(_weighted_median([draws[k] for k in indices], range(len(indices))))]]


def _weighted_median(draws: Sequence[Draw], values: Sequence[float]) -> float:
    order = np.argsort(values)
    cumulative = np.cumsum([draws[k].weight for k in order])
    return float(values[order[np.searchsorted(cumulative, cumulative[-1] / 2)]])
