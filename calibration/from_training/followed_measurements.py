"""Decide which runs a profile follows, whatever the diagnosis says about them.

The diagnosis names what to repair. The fit describes the site as it is. One slow run may have been
an accident, so it is fitted with caution. Several runs are all followed, unless they contradict
each other. `job_faults` keeps what the diagnosis suspects of them from harming other jobs.

A job's runs on more nodes or other NICs get their own rates if no single one fits. What may be
noise is not blamed on the network (`hidden_network`), but kept for that size (`size_factors`).

Runs of different jobs keep a few per cent of the model's own error. Runs contradict each other if
one stays over 20 % slower than the fit allows for another on as many nodes or more; a run that
probably had a fault is then left out. A trace's step time is followed only if a slow network
explains it, and its waits for data or for a slow rank never are.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import permutations
from math import inf, log
from typing import NamedTuple

from rehearsal.calibration.from_training.backend_only_costs import limit_eager_costs
from rehearsal.calibration.from_training.causes import NETWORK
from rehearsal.calibration.from_training.explanations import Explanation
from rehearsal.calibration.from_training.faults import CATCH_ALL_FAULTS
from rehearsal.calibration.from_training.hidden_network import HeldNetwork, find_held_network
from rehearsal.calibration.from_training.job_faults import (
    limit_to_measured_workloads,
    with_job_faults,
)
from rehearsal.calibration.from_training.measured_networks import with_fitted_rate
from rehearsal.calibration.from_training.network_start import (
    solve_network_factor,
    spans_nodes,
    start_from_measured_rate,
    with_nics,
)
from rehearsal.calibration.from_training.parameter_fit import ParameterFit, fit_parameters
from rehearsal.calibration.from_training.posterior import Posterior, infer_posterior
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.from_training.setting_inference import Inference
from rehearsal.calibration.from_training.size_factors import with_size_factors
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.prediction.intervals.calibration_narrowing import describe_job
from rehearsal.simulator.prediction.intervals.sensitivity import get_link_parameter
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.units import Ratio

_REPRODUCED: Ratio = 0.03  # in log time, like the others
_MAX_DISAGREEMENT: Ratio = 0.2
_MAX_HOST_SHARE: Ratio = 0.05  # of a traced step; the most that the profiler can have added


class FollowedMeasurements(NamedTuple):
    """Runs as the profile stores them, and the fit to them."""

    plans: Sequence[MeasuredPlan]
    fit: ParameterFit


def fit_measurements(inference: Inference) -> FollowedMeasurements:
    """Fit the parameters to all runs if they can be trusted, and else to those without a fault."""
    records = [measured.record for measured in inference.plans]
    is_trusted = all(record.is_trusted for record in records)
    # A log and a trace of one plan may be of the same run.
    num_runs = max(
        len({record.plan for record in records}),
        sum(not record.is_profiled for record in records),
    )
    if num_runs == 1 and not is_trusted:
        return _fit_with_faults(inference)
    measured_plans, responses = _with_network_bound_traces(inference)
    followed = _fit_together(measured_plans, responses, inference.explanations)
    if followed.fit.misfit >= _REPRODUCED:
        followed = _fit_own_rates(measured_plans, responses, inference.explanations) or followed
    if held := find_held_network(measured_plans, responses, followed.fit):
        posterior = infer_posterior(responses, has_faults=False)
        followed = FollowedMeasurements(measured_plans, _fit_with_network(posterior, held))
    contradiction = _describe_contradiction(followed)
    if contradiction and not is_trusted:
        fit = _fit_with_faults(inference).fit
        return FollowedMeasurements(
            inference.plans, fit._replace(notes=[*fit.notes, contradiction])
        )
    fit = with_job_faults(followed.fit, inference.posterior)
    if not (is_trusted or _is_one_job(measured_plans)):  # no run confirms what another shows
        fit = limit_to_measured_workloads(fit, inference.posterior)
    fit = limit_eager_costs(fit, measured_plans, responses)
    pairs = zip(followed.plans, records, strict=True)
    marked = [_mark(measured, is_profiled=given.is_profiled) for measured, given in pairs]
    if _is_one_job(measured_plans):
        fit = with_size_factors(fit, marked, responses)
    return FollowedMeasurements(marked, fit)


def _fit_with_faults(inference: Inference) -> FollowedMeasurements:
    """Fit the runs that the diagnosis finds no fault with."""
    posterior = inference.posterior
    fit = fit_parameters(posterior)
    if held := find_held_network(inference.plans, posterior.responses, fit):
        fit = _fit_with_network(posterior, held)
    return FollowedMeasurements(inference.plans, fit)


def _fit_with_network(posterior: Posterior, held: HeldNetwork) -> ParameterFit:
    """Fit all parameters but the network's."""
    fit = fit_parameters(posterior, held.changes)
    networks = [each and each.with_derived(time_range=held.time_range) for each in fit.networks]
    return fit._replace(networks=networks)


def _with_network_bound_traces(inference: Inference) -> tuple[list[MeasuredPlan], list[Response]]:
    """Return the runs and their responses, with traces of a slow network as unprofiled runs.

    A trace's step time is otherwise only an upper bound. But the profiler slows the host, for which
    a GPU behind a slow network hardly waits.
    """
    measured_plans = list(inference.plans)
    responses = list(inference.posterior.responses)
    if inference.explanations[0].cause != NETWORK:
        return measured_plans, responses
    for index, measured in enumerate(inference.plans):
        record = measured.record
        host_wait = record.components_s.get("host", inf)
        host_share = host_wait / record.step_time_s
        if record.is_profiled and spans_nodes(measured) and host_share < _MAX_HOST_SHARE:
            measured_plans[index] = _mark(measured, is_profiled=False)
            responses[index] = Response(
                measured.plan, responses[index].prior_values, measured_plans[index].record
            )
    return measured_plans, responses


def _mark(measured: MeasuredPlan, *, is_profiled: bool) -> MeasuredPlan:
    return measured._replace(record=measured.record.model_copy(update={"is_profiled": is_profiled}))


def _fit_together(
    measured_plans: Sequence[MeasuredPlan],
    responses: Sequence[Response],
    explanations: Sequence[Explanation],
) -> FollowedMeasurements:
    """Fit one set of parameters to all runs."""
    attempts = []
    for tried_runs, posterior in _iter_posteriors(measured_plans, responses, explanations):
        attempts.append(FollowedMeasurements(tried_runs, fit_parameters(posterior)))
        if attempts[-1].fit.misfit < _REPRODUCED:
            break
    return min(attempts, key=lambda attempt: attempt.fit.misfit)


def _fit_own_rates(
    measured_plans: Sequence[MeasuredPlan],
    responses: Sequence[Response],
    explanations: Sequence[Explanation],
) -> FollowedMeasurements | None:
    """Give a job's further runs, on more nodes or other NICs, a rate between nodes of their own.

    Return None unless that reproduces all runs.
    """
    spanning = [index for index, measured in enumerate(measured_plans) if spans_nodes(measured)]
    spanning.sort(key=lambda index: measured_plans[index].plan.cluster.nodes)
    clusters = {measured_plans[index].plan.cluster for index in spanning}
    is_one_job = _is_one_job(measured_plans[index] for index in spanning)
    has_traces = any(measured_plans[index].record.is_profiled for index in spanning)
    if len(clusters) < max(len(spanning), 2) or not is_one_job or has_traces:
        return None
    first, *further = spanning
    others = [index for index in range(len(measured_plans)) if index not in further]
    own_runs = [measured_plans[index] for index in others]
    followed, fit = _fit_together(own_runs, [responses[index] for index in others], explanations)
    if fit.misfit >= _REPRODUCED:
        return None
    values = fit.to_followed_values(responses[0].prior_values)
    fitted_network = fit.networks[others.index(first)]
    assert fitted_network is not None
    for index in sorted(further):
        measured = with_nics(
            measured_plans[index], measured_plans[first], fitted_network.nics_per_node
        )
        name = get_link_parameter(measured.plan.built_cluster.network)
        factor = solve_network_factor(responses[index], measured.plan, values, name)
        has_same_nics = (
            measured_plans[index].plan.cluster.network == measured_plans[first].plan.cluster.network
        )
        if factor is None or (has_same_nics and log(factor) < -_MAX_DISAGREEMENT):
            return None  # no network gets faster with more nodes
        own_values = {**values, name: factor * values[name]}
        times = responses[index].simulate(own_values, measured.plan) - responses[index].offsets
        assert measured.record.network is not None
        network = with_fitted_rate(measured.record.network, responses[index], own_values)
        network = network.with_derived(slowdown=float(f"{factor:.4g}"))
        followed = [*followed[:index], measured, *followed[index:]]
        fit = fit.with_run(index, times.tolist(), network)
    return FollowedMeasurements(followed, fit)


def _is_one_job(measured_plans: Iterable[MeasuredPlan]) -> bool:
    return (
        len(
            {
                describe_job(measured.record.sizes, measured.record.settings)
                for measured in measured_plans
            }
        )
        == 1
    )


def _iter_posteriors(
    measured_plans: Sequence[MeasuredPlan],
    responses: Sequence[Response],
    explanations: Sequence[Explanation],
) -> Iterator[tuple[Sequence[MeasuredPlan], Posterior]]:
    """Yield posteriors without faults around the usual and the measured network, likelier first."""
    causes = (each.cause for each in explanations if each.cause not in CATCH_ALL_FAULTS)
    is_network_suspected = next(causes, NETWORK) in {NETWORK, LINK_KEY, NICS_KEY}
    start = start_from_measured_rate(measured_plans, responses)
    if start and start.has_more_nics:  # any other fit would exceed the line rate
        is_network_suspected = True
    if not is_network_suspected:
        yield measured_plans, infer_posterior(responses, has_faults=False)
    if start:
        moved = [Response(measured.plan, start.values, measured.record) for measured in start.plans]
        yield start.plans, infer_posterior(moved, has_faults=False)
    if is_network_suspected:
        yield measured_plans, infer_posterior(responses, has_faults=False)


def _describe_contradiction(followed: FollowedMeasurements) -> str:
    """Name two runs that no site explains together; empty if there are none.

    A run on more nodes may be slower by any factor, since it crosses switches that the other does
    not.
    """
    measured_plans, fit = followed
    excess = {
        index: log(measured.record.step_time_s / fit.times[index][0])
        for index, measured in enumerate(measured_plans)
        if not fit.faults[index]
    }
    for slow, fast in permutations(excess, 2):
        is_larger = (
            measured_plans[slow].plan.cluster.nodes > measured_plans[fast].plan.cluster.nodes
        )
        if excess[slow] - excess[fast] > _MAX_DISAGREEMENT and not is_larger:
            return f"runs {slow + 1} and {fast + 1} contradict each other; repeat run {slow + 1}"
    return ""
