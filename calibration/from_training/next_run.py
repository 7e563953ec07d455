"""Suggest the cheap run that best tells the explanations apart and narrows a job's interval.

The run must separate the leading causes: its time under the first must differ from that under
another, preferably under all. Otherwise none is suggested. A site that differs a little in
everything can mimic any cause, so it counts only as the sole rival.

While nothing has measured the target's network, a run on two nodes that depends on it comes first.
The priors do not cover how far a network can be from its plan.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.causes import NETWORK, NO_CAUSE
from rehearsal.calibration.from_training.explanations import (
    Explanation,
    visible_site_causes,
)
from rehearsal.calibration.from_training.measured_networks import compute_network_share
from rehearsal.calibration.from_training.posterior import Posterior
from rehearsal.calibration.from_training.probe_plans import SAME_JOB, Probe, iter_probes
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.from_training.setting_inference import Inference
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.narrowing_advice import can_measure_one_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.measured_links import has_unmeasured_network
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds

_MAX_PROBE_NODES = 16
_NUM_OUTCOMES = 120  # grid points of a probe's log time
_MIN_FAULT_WEIGHT = 0.02  # below it, a fault is not simulated on probes
_RECURRENCE_PROBABILITY = 0.5  # probability that a fault of a single run recurs in the next
_MODEL_ERROR: Ratio = 0.04  # of the target's log time, which no small run removes
_COST_PER_DOUBLING = 0.005  # information that twice the GPUs must add [nat]
_MIN_GAIN = 0.01  # [nat]
_MIN_NETWORK_SHARE: Ratio = 0.25  # of a step, for a run to show the network despite its noise
_MAX_LEADING = 3
_MIN_LEADING_WEIGHT = 0.1
_MIN_SEPARATION: Ratio = 0.05  # in log time; repeated runs of a job differ by a few percent


class NextRun(NamedTuple):
    """The small run whose measurement would be the most informative.

    Fields:
        changes: The plan keys to set on `base`. None resets a key.
        width: The expected width of the target's interval after the run, relative to now.
        base: Names the plan to change: the target if one was given, else the largest run.
        plan: The plan with these changes.
        purpose: What sets the run apart, in words.
        expected_s: Its step time under each of the most probable causes, which it is meant to
            separate [s].
        one_rank_first: Whether the target's one-rank job should come before it.
    """

    changes: dict[str, Any]
    width: Ratio
    base: str
    plan: Plan
    purpose: str
    expected_s: dict[str, Seconds]
    one_rank_first: bool


class _ProbeGain(NamedTuple):
    """What a probe would tell.

    Fields:
        gain: Its mutual information with the cause, plus the log of the factor by which it narrows
            the target's interval.
        width: As in `NextRun`.
        network_share: The share of its step that depends on the network's rate.
    """

    gain: float
    width: Ratio
    probe: Probe
    network_share: Ratio


class _Forecast(NamedTuple):
    """A probe's log time by draw: its mean, its variance, and its covariance with the target's."""

    means: FloatArray
    variances: FloatArray
    covariances: FloatArray


def suggest_next_run(
    inference: Inference,
    base: ResolvedPlan,
    base_name: str,
    target: Response,
    networks: Sequence[MeasuredNetwork],
) -> NextRun | None:
    """Return the most informative small variant of `base` that separates the leading causes.

    A run separates two causes if its times under them differ by more than the noise. Separating
    the first from a more probable rival takes precedence. Return None if no run separates any.

    Args:
        networks: Those of the runs between nodes, as they were fitted.
    """
    posterior = inference.given
    first, *rivals = _list_leading(inference.explanations)
    has_one_rank = any(
        each.measurement and each.measurement.is_one_rank for each in posterior.responses
    )
    one_rank_first = can_measure_one_rank(target.plan) and not has_one_rank
    best = None
    best_separated = [False] * len(rivals)
    is_network_shown = not all(network.is_lower_bound for network in networks)
    is_network_open = has_unmeasured_network(target.plan) and not is_network_shown
    if base.cluster.nodes == 1 and first.cause != NO_CAUSE:
        is_network_open = False  # nobody asked for more nodes, and this run needs explaining
    if networks and any(each.cause not in {NO_CAUSE, NETWORK} for each in (first, *rivals)):
        is_network_open = False  # it has a bound, and other causes need telling apart
    gains = sorted(_iter_gains(posterior, base, target), key=lambda row: -row.gain)
    spanning = [
        row for row in gains if is_network_open and row.probe.plan.built_cluster.num_nodes > 1
    ]
    if networks:  # another run that hides the network would add nothing
        spanning = [row for row in spanning if row.network_share >= _MIN_NETWORK_SHARE / 2]
    spanning.sort(key=_rank_for_network)
    if spanning:
        gains = spanning
        one_rank_first = False
    else:
        gains = [row for row in gains if row.gain > _MIN_GAIN]
    for _, width, (variant, plan), _ in gains:
        try:
            times = {each.cause: _predict_probe(plan, each, target) for each in (first, *rivals)}
        except RehearsalError:  # the run does not allow an explanation's keys
            continue
        changes = dict(variant.changes)
        purpose = variant.label
        suggestion = NextRun(changes, width, base_name, plan.source, purpose, times, one_rank_first)
        gaps = (abs(np.log(times[each.cause] / times[first.cause])) for each in rivals)
        separated = [gap > _MIN_SEPARATION for gap in gaps]
        if spanning or all(separated):
            return suggestion
        if separated > best_separated:
            best = suggestion
            best_separated = separated
    return best


def _rank_for_network(row: _ProbeGain) -> tuple[float, int, bool]:
    """Return a sort key that puts first the smallest probe that depends on the network."""
    hidden = max(_MIN_NETWORK_SHARE - row.network_share, 0.0)
    # Next to the run on one node, the same job shows the network and nothing else.
    return hidden, row.probe.plan.cluster.nodes, row.probe.variant.label != SAME_JOB


def _list_leading(explanations: Sequence[Explanation]) -> list[Explanation]:
    """Return the best explanation of each probable cause.

    Small deviations of everything can mimic any cause, so they count only as the sole rival.
    """
    leading = {explanations[0].cause: explanations[0]}
    for each in explanations:
        if each.weight >= _MIN_LEADING_WEIGHT:
            leading.setdefault(each.cause, each)
    if len(leading) > 2:
        leading.pop(NO_CAUSE, None)
    return [*leading.values()][:_MAX_LEADING]


def _iter_gains(posterior: Posterior, base: ResolvedPlan, target: Response) -> Iterator[_ProbeGain]:
    """Yield the probes, each with what it would tell."""
    site_causes = visible_site_causes(posterior, [*posterior.responses, target])
    # A hypothesis can have both a fault and an anomalous component.
    labels = [
        f"{draw.placement.fault and draw.placement.fault.cause} {site_cause}"
        for draw, site_cause in zip(posterior.draws, site_causes, strict=True)
    ]
    target_forecast = _forecast(posterior, target, target)
    for probe, response in _iter_new_probes(posterior, base, target.plan):
        forecast = _forecast(posterior, response, target)
        outcomes = _list_outcomes(posterior, response)
        information, width = _evaluate_probe(outcomes, forecast, target_forecast, labels)
        gain = information - np.log(width) - _COST_PER_DOUBLING * np.log2(probe.plan.world_size)
        network_share = compute_network_share(response, np.zeros_like(posterior.draws[0].position))
        yield _ProbeGain(gain, min(width, 1.0), probe, network_share)


def _iter_new_probes(
    posterior: Posterior, base: ResolvedPlan, target: ResolvedPlan
) -> Iterator[tuple[Probe, Response]]:
    """Yield the probes that are smaller than the target or a run, and not yet measured."""
    responses = [
        measured
        for measured in posterior.responses
        if not (measured.measurement and measured.measurement.is_one_rank)
    ]
    measured_times = [
        measured.times[0]
        for measured in responses
        if measured.measurement and not measured.measurement.is_profiled
    ]
    max_nodes = max(min(target.cluster.nodes // 2, _MAX_PROBE_NODES), min(target.cluster.nodes, 2))
    max_nodes = max([max_nodes, *(measured.plan.cluster.nodes for measured in responses)])
    for probe in iter_probes(base, max_nodes):
        try:
            response = Response(probe.plan, posterior.responses[0].prior_values)
        except RehearsalError:  # such as a topology that does not connect so few nodes
            continue
        if not np.isclose(response.times[0], measured_times, rtol=1e-9).any():
            yield probe, response


def _forecast(posterior: Posterior, response: Response, target: Response) -> _Forecast:
    origin = np.zeros_like(posterior.draws[0].position)
    slopes = response.slopes(origin)[0]
    target_slopes = target.slopes(origin)[0]
    projected = np.array([draw.covariance for draw in posterior.draws]) @ slopes
    noise = np.array([draw.background.noise for draw in posterior.draws])
    means = response.log_ratios(posterior.positions)[:, 0]
    return _Forecast(means, projected @ slopes + noise**2, projected @ target_slopes)


class _Outcomes(NamedTuple):
    """A Gaussian mixture of a probe's log time, with one entry per component."""

    draws: list[int]
    weights: FloatArray
    shifts: FloatArray
    jitters: FloatArray


def _list_outcomes(posterior: Posterior, response: Response) -> _Outcomes:
    """Split each draw whose fault may recur into a probe that has the fault and one without."""
    fault_weights: dict[int, float] = defaultdict(float)  # by `id`, because faults hold arrays
    for draw in posterior.draws:
        fault_weights[id(draw.placement.fault)] += draw.weight
    shifts_by_fault: dict[int, FloatArray | None] = {}
    rows = []
    for index, draw in enumerate(posterior.draws):
        fault = draw.placement.fault
        share = 0.0
        may_recur = draw.placement.affects_all_runs
        if fault and may_recur and fault_weights[id(fault)] >= _MIN_FAULT_WEIGHT:
            if id(fault) not in shifts_by_fault:
                shifts_by_fault[id(fault)] = fault.shifts(response)
            if (shifts := shifts_by_fault[id(fault)]) is not None:
                num_affected = draw.is_faulty[posterior.observations.is_step].sum()
                share = 1.0 if fault.is_persistent or num_affected > 1 else _RECURRENCE_PROBABILITY
                rows.append((index, share * draw.weight, shifts[draw.size_index, 0], fault.jitter))
        if share < 1:
            rows.append((index, (1 - share) * draw.weight, 0.0, 0.0))
    indices, weights, shifts_column, jitters = zip(*rows, strict=True)
    return _Outcomes(list(indices), np.array(weights), np.array(shifts_column), np.array(jitters))


def _evaluate_probe(
    outcomes: _Outcomes, forecast: _Forecast, target: _Forecast, labels: Sequence[str]
) -> tuple[float, Ratio]:
    """Return a probe's mutual information with the label, and the target's relative width."""
    rows = outcomes.draws
    weights = outcomes.weights
    means = forecast.means[rows] + outcomes.shifts
    grid = np.linspace(means.min() - 0.2, means.max() + 0.2, _NUM_OUTCOMES)
    # A component narrower than the grid's spacing would fall between its points.
    variances = np.maximum(
        forecast.variances[rows] + outcomes.jitters**2, np.diff(grid)[0] ** 2 / 2
    )
    deviations = grid - means[:, None]
    joint = np.exp(-0.5 * deviations**2 / variances[:, None])
    joint *= (weights / joint.sum(axis=1))[:, None]
    marginal = joint.sum(axis=0).clip(min=1e-300)
    _, label_indices = np.unique(np.array(labels)[rows], return_inverse=True)
    by_label = np.zeros((label_indices.max() + 1, _NUM_OUTCOMES))
    np.add.at(by_label, label_indices, joint)
    independent = by_label.sum(axis=1)[:, None] * marginal
    information = (by_label * np.log(by_label.clip(min=1e-300) / independent)).sum()
    # The run removes the variance of the target's conditional mean.
    regression = (forecast.covariances[rows] / variances)[:, None]
    conditional = (joint * (target.means[rows, None] + regression * deviations)).sum(0) / marginal
    mean = weights @ target.means[rows]
    variance = weights @ ((target.means[rows] - mean) ** 2 + target.variances[rows])
    remaining = max(variance - marginal @ (conditional - mean) ** 2, 0.0)
    width = ((remaining + _MODEL_ERROR**2) / (variance + _MODEL_ERROR**2)) ** 0.5
    return float(information), float(width)


def _predict_probe(probe: ResolvedPlan, explanation: Explanation, target: Response) -> Seconds:
    """Return a probe's step time under an explanation. It may not get the node that is slow."""
    changes = {} if explanation.cause == "slow_node" else explanation.plan_changes
    plan = resolve_plan(probe.source.replace(changes))
    values = {**target.prior_values, **explanation.parameters}
    profile = profile_with_parameters(plan, values, follows_runs=False)
    return predict(plan, profile=profile).step_time_s
