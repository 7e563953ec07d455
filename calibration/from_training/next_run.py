"""Suggest one small run: that which best tells the causes apart, or measures what is still open."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import erfc, hypot, log, log2, sqrt
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.measured_times import MeasuredTimes, predict_step_time

from rehearsal.calibration.from_training.cause_sizes import Solution, compute_step_std
from rehearsal.calibration.from_training.causes import select_changes
from rehearsal.calibration.from_training.explanations import is_far_off
from rehearsal.calibration.from_training.probe_plans import SAME_JOB, Probe, iter_probes, vary_plan
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.narrowing_advice import can_measure_one_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.measured_links import has_unmeasured_network
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.units import Ratio, Seconds

_MAX_PROBE_NODES = 16
_STRIKING_GAP = 2.5  # standard deviations from a cause's time, beyond which a run strikes it out
_LEADING_GAP = 1.5  # the same, beyond which the cause ranks behind one whose time it is
_COST_PER_DOUBLING = 0.03  # the causes that a run on twice the GPUs must strike out in addition
_MIN_STRUCK_OUT = 0.3  # causes, on average, for a run to be worth making
_MIN_NETWORK_SHARE: Ratio = 0.25  # of a step, for a run to show the network despite its noise
_SLOWER_NETWORK = {"cluster.slowdowns.network": 2.0, "cluster.slowdowns.tcp": 2.0}


class NextRun(NamedTuple):
    """The small run whose measurement would tell the most.

    Fields:
        changes: The plan keys to set on `base`. None resets a key.
        base: Names the plan to change: a run, or the target.
        plan: The plan with these changes.
        purpose: What sets the run apart, in words.
        expected_s: Its step time under each cause that fits the runs [s].
        leading_causes: The causes whose time differs from that of every other cause.
        predicted_s: Its step time without any of them, such as on other nodes than a slow one [s].
        is_one_rank: Whether it is the plan's one-rank job.
    """

    changes: dict[str, Any]
    base: str
    plan: Plan
    purpose: str
    expected_s: dict[str, Seconds]
    leading_causes: tuple[str, ...]
    predicted_s: Seconds
    is_one_rank: bool = False


class _Outcome(NamedTuple):
    """A probe's time under a cause, and the standard deviation of its log, given the runs."""

    cause: str
    time: Seconds
    std: Ratio

    def gap(self, time: Seconds) -> float:
        """Return how many standard deviations a measured time would be from this one."""
        return abs(log(time / self.time)) / self.std


class _Forecast(NamedTuple):
    """What a probe would take.

    Fields:
        outcomes: One for each cause.
        skips: A second one for each cause that may skip the probe.
    """

    probe: Probe
    predicted_s: Seconds
    outcomes: Sequence[_Outcome]
    skips: Sequence[_Outcome]

    def list_gaps(self, truth: _Outcome) -> list[float]:
        """Return the gap of every other cause, if the probe takes the time of one."""
        gaps: dict[str, float] = {}
        for other in (*self.outcomes, *self.skips):
            if other.cause != truth.cause:
                gap = other.gap(truth.time)
                gaps[other.cause] = min(gap, gaps.get(other.cause, gap))
        return list(gaps.values())

    def count_struck_out(self) -> float:
        """Return how many causes the probe strikes out, on average over the true one."""
        gaps = [gap for truth in self.outcomes for gap in self.list_gaps(truth)]
        chances = (erfc((_STRIKING_GAP - gap) / sqrt(2)) / 2 for gap in gaps)
        return sum(chances) / len(self.outcomes)

    def suggest(self, base_name: str) -> NextRun:
        """Return the probe as the next run."""
        variant, plan = self.probe
        leading = [
            truth.cause
            for truth in self.outcomes
            if all(gap > _LEADING_GAP for gap in self.list_gaps(truth))
        ]
        return NextRun(
            changes=dict(variant.changes),
            base=base_name,
            plan=plan.source,
            purpose=variant.label,
            expected_s={each.cause: each.time for each in self.outcomes},
            leading_causes=tuple(leading),
            predicted_s=self.predicted_s,
        )


def suggest_next_run(
    runs: Sequence[MeasuredTimes],
    solutions: Sequence[Solution],
    target: ResolvedPlan | None,
    networks: Sequence[MeasuredNetwork],
) -> NextRun | None:
    """Return the run to make next, or None if no small run would tell more.

    Args:
        solutions: The causes that fit the runs.
        networks: Those of the runs between nodes, as they were fitted.
    """
    # A part of an RL job is another job, so no run is suggested for it.
    ordinary = [run for run in runs if not run.plan.source.rollout]
    if not ordinary:
        return None
    if target and target.source.rollout:
        target = None
    far_off = [run for run in ordinary if is_far_off(run.measured[0], run.predict()[0])]
    # By GPU time, so that an earlier suggestion is not mistaken for the user's job.
    job = max(far_off or ordinary, key=lambda run: run.plan.world_size * run.record.step_time_s)
    job_name = f"run {runs.index(job) + 1}"
    base, base_name = (target, "the target") if target else (job.plan, job_name)
    is_network_open = all(network.is_lower_bound for network in networks)

    def separate() -> NextRun | None:
        # The run can measure the network of the user's target as well.
        must_span = bool(target and is_network_open and has_unmeasured_network(target))
        forecast = _find_separating_probe(job.plan, solutions, must_span=must_span)
        return forecast and forecast.suggest(job_name)

    def measure() -> NextRun | None:
        probe = None
        if is_network_open and (target is None or has_unmeasured_network(target)):
            probe = _find_network_probe(base)
        if probe is None and not any(run.record.is_whole_step for run in ordinary):
            probe = _find_smallest_job(base)
        if probe:
            return _forecast(probe, solutions).suggest(base_name)
        return _suggest_one_rank(target, ordinary) if target else None

    return (separate() or measure()) if far_off else (measure() or separate())


def _find_separating_probe(
    job: ResolvedPlan, solutions: Sequence[Solution], *, must_span: bool
) -> _Forecast | None:
    """Return the probe that strikes out the most causes, if it strikes out any."""
    if len(solutions) < 2:
        return None
    max_nodes = min(max(job.cluster.nodes, 2 if must_span else 1), _MAX_PROBE_NODES)
    probes = list(_iter_runnable_probes(job, max_nodes))
    if must_span:
        probes = [probe for probe in probes if probe.plan.cluster.nodes > 1] or probes
    forecasts = [_forecast(probe, solutions) for probe in probes]
    useful = [each for each in forecasts if each.count_struck_out() >= _MIN_STRUCK_OUT]

    def score(forecast: _Forecast) -> float:
        cost = _COST_PER_DOUBLING * log2(forecast.probe.plan.world_size)
        return forecast.count_struck_out() - cost

    return max(useful, key=score, default=None)


def _forecast(probe: Probe, solutions: Sequence[Solution]) -> _Forecast:
    predicted = predict_step_time(probe.plan)
    outcomes = []
    skips = []
    for solution in solutions:
        cause = solution.cause
        time, larger_time = (
            _predict_with(probe.plan, select_changes(cause, sized.changes, probe.plan)) or predicted
            for sized in (solution.at_size(), solution.at_size(deviations=1))
        )
        # A probe that depends more on a cause than the runs do magnifies the error of its size.
        std = hypot(compute_step_std(time / predicted), log(larger_time / time))
        outcomes.append(_Outcome(cause.name, time, std))
        if cause.may_skip_runs and probe.plan.world_size < solution.reference.plan.world_size:
            skips.append(_Outcome(cause.name, predicted, compute_step_std(1.0)))
    return _Forecast(probe, predicted, outcomes, skips)


def _predict_with(plan: ResolvedPlan, changes: Mapping[str, Any]) -> Seconds | None:
    """Return a plan's step time with other keys, or None if it refuses them."""
    with suppress(RehearsalError):
        return predict_step_time(vary_plan(plan, changes))
    return None


def _iter_runnable_probes(job: ResolvedPlan, max_nodes: int) -> Iterator[Probe]:
    """Leave out probes such as those on a topology that does not connect so few nodes."""
    return (probe for probe in iter_probes(job, max_nodes) if _predict_with(probe.plan, {}))


def _find_network_probe(job: ResolvedPlan) -> Probe | None:
    """Return the smallest probe that waits for a network which nothing has measured."""
    ranked = []
    max_nodes = min(max(job.cluster.nodes, 2), _MAX_PROBE_NODES)
    for probe in _iter_runnable_probes(job, max_nodes):
        if not has_unmeasured_network(probe.plan):
            continue
        time = predict_step_time(probe.plan)
        share = (_predict_with(probe.plan, _SLOWER_NETWORK) or time) / time - 1
        if share >= _MIN_NETWORK_SHARE / 2:  # a run that hides the network would add nothing
            hidden = max(_MIN_NETWORK_SHARE - share, 0.0)
            # Next to a run on one node, the same job shows the network and nothing else.
            rank = hidden, probe.plan.cluster.nodes, len(probe.variant.changes), -time
            ranked.append((rank, probe))
    if not ranked:
        return None
    _, (variant, plan) = min(ranked, key=lambda pair: pair[0])
    return Probe(variant._replace(label="it waits for the network"), plan)


def _find_smallest_job(job: ResolvedPlan) -> Probe | None:
    """Return the job itself on its fewest nodes, which neither a trace nor one rank replaces."""
    probes = _iter_runnable_probes(job, min(job.cluster.nodes, _MAX_PROBE_NODES))
    whole = [probe for probe in probes if probe.variant.label == SAME_JOB]
    if not whole:
        return None
    variant, plan = min(whole, key=lambda probe: probe.plan.cluster.nodes)
    return Probe(variant._replace(label="the whole job, without a profiler"), plan)


def _suggest_one_rank(target: ResolvedPlan, runs: Sequence[MeasuredTimes]) -> NextRun | None:
    """Return the target's one-rank job, unless a run has measured its kernels."""
    if not can_measure_one_rank(target):
        return None
    if any(run.plan.source.model == target.source.model for run in runs):
        return None
    purpose = "no run has the target's kernels"
    time = predict_step_time(target)
    return NextRun({}, "the target", target.source, purpose, {}, (), time, is_one_rank=True)
