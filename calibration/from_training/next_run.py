"""Suggest one small run: that which best tells the causes apart, or measures what is still open."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from math import erfc, hypot, inf, log, log2, sqrt
from statistics import fmean
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.cause_sizes import STRIKING_GAP, Solution, compute_step_std
from rehearsal.calibration.from_training.causes import NETWORK, select_changes
from rehearsal.calibration.from_training.explanations import is_far_off
from rehearsal.calibration.from_training.measured_times import MeasuredTimes, predict_step_time
from rehearsal.calibration.from_training.probe_plans import (
    Probe,
    ProbeDesign,
    iter_first_designs,
    iter_lighter_designs,
    iter_neighbours,
    list_layouts,
    make_probe,
    vary_plan,
)
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.narrowing_advice import can_measure_one_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.measured_links import has_unmeasured_network
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.units import Ratio, Seconds

_MAX_PROBE_NODES = 16
_LEADING_GAP = 1.5  # standard deviations, beyond which a cause ranks behind one whose time it is
_PAIR_SCORE = 0.9  # of two remaining causes, where one scores 1
_COST_PER_DOUBLING = 0.003  # the score that a run on twice the GPUs must add
_COST_PER_KEY = 0.002
_HIDDEN_NETWORK_SCORE = 0.9  # a factor
_GOOD_SCORE = 0.9  # it ends the search
_MAX_FORECASTS = 64
_MAX_USEFUL_CHANCE = 0.5  # that a cause remains
_RANK_OFFSET = 12  # the thirteenth cause counts half as much as the first
_MIN_NETWORK_SHARE: Ratio = 0.25  # of a step, for a run to show the network despite its noise
_SLOWER_NETWORK = {"cluster.slowdowns.network": 2.0, "cluster.slowdowns.tcp": 2.0}


class NextRun(NamedTuple):
    """The small run whose measurement would tell the most.

    Fields:
        changes: The plan keys to set on `base`. None resets a key.
        base: Names the plan to change: a run, or the target.
        plan: The plan with these changes.
        purpose: What it is for, as the words that follow "to".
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


@dataclass(frozen=True)
class _Forecast:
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

    def list_chances(self, truth: _Outcome) -> list[float]:
        """Return the chance that each other cause remains, given the noise of the probe."""
        return [erfc((gap - STRIKING_GAP) / sqrt(2)) / 2 for gap in self.list_gaps(truth)]

    @cached_property
    def is_useful(self) -> bool:
        """Whether the probe can be expected to strike out a cause."""
        return any(min(self.list_chances(truth)) < _MAX_USEFUL_CHANCE for truth in self.outcomes)

    @cached_property
    def score(self) -> float:
        """1 if one cause remains, a little less if two do, and little if more; on average."""
        scores = []
        for truth in self.outcomes:
            chances = self.list_chances(truth)
            no_other = 1.0
            one_other = 0.0
            for chance in chances:
                one_other = one_other * (1 - chance) + no_other * chance
                no_other *= 1 - chance
            more = 1 - no_other - one_other
            scores.append(no_other + _PAIR_SCORE * one_other + more / (2 + sum(chances)))
        # The causes are ranked, and the user wants to hear of the first ones most.
        weights = [1 / (rank + _RANK_OFFSET) for rank in range(len(scores))]
        score = fmean(scores, weights) * (_HIDDEN_NETWORK_SCORE if self._hides_network else 1.0)
        _, changes, plan = self.probe
        return score - _COST_PER_DOUBLING * log2(plan.world_size) - _COST_PER_KEY * len(changes)

    @property
    def _hides_network(self) -> bool:
        # Other jobs get a slow network only if a run shows it, and not if it is merely left over.
        return any(
            each.cause == NETWORK and each.time < (1 + _MIN_NETWORK_SHARE) * self.predicted_s
            for each in self.outcomes
        )

    def suggest(self, base_name: str, purpose: str) -> NextRun:
        """Return the probe as the next run."""
        _, changes, plan = self.probe
        leading = [
            truth.cause
            for truth in self.outcomes
            if all(gap > _LEADING_GAP for gap in self.list_gaps(truth))
        ]
        return NextRun(
            changes=changes,
            base=base_name,
            plan=plan.source,
            purpose=purpose,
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
    if target and _find_launch_problems(target) - _find_launch_problems(job.plan):
        target = None  # its variants would have them too, and no run shows that they can launch
    base, base_name = (target, "the target") if target else (job.plan, job_name)
    is_network_blamed = [each.cause.name for each in solutions] == [NETWORK]
    is_network_open = all(each.is_lower_bound for each in networks) and not is_network_blamed

    def separate() -> NextRun | None:
        # The run can measure the network of the user's target as well.
        must_span = bool(target and is_network_open and has_unmeasured_network(target))
        forecast = _find_separating_probe(job.plan, solutions, must_span=must_span)
        return forecast.suggest(job_name, "tell the causes apart") if forecast else None

    def measure() -> NextRun | None:
        needs_network = is_network_open and (target is None or has_unmeasured_network(target))
        if needs_network and (probe := _find_network_probe(base)):
            return _forecast(probe, solutions).suggest(base_name, "measure the network")
        has_whole_step = any(run.record.is_whole_step for run in ordinary)
        if not has_whole_step and (probe := _find_smallest_job(base)):
            return _forecast(probe, solutions).suggest(base_name, "time a whole, unprofiled step")
        return _suggest_one_rank(target, ordinary) if target else None

    # The causes of a small miss are not on the screen, and not worth a run.
    return (separate() or measure()) if far_off else measure()


def _find_launch_problems(plan: ResolvedPlan) -> set[str]:
    return {issue.problem for issue in list_launch_failures(plan)}


def _find_separating_probe(
    job: ResolvedPlan, solutions: Sequence[Solution], *, must_span: bool
) -> _Forecast | None:
    """Return the probe that leaves the fewest causes, by local search; None if it leaves all."""
    if len(solutions) < 2:
        return None
    layouts = list_layouts(job, min(max(job.cluster.nodes, 1 + must_span), _MAX_PROBE_NODES))
    if must_span:
        layouts = [layout for layout in layouts if layout.nodes != 1] or layouts
    tried: set[ProbeDesign] = set()
    forecasts: dict[str, _Forecast] = {}  # by changes, which two designs can share

    def try_design(design: ProbeDesign) -> None:
        tried.add(design)
        probe = _make_runnable_probe(job, design)
        if probe and (key := repr(sorted(probe.changes.items()))) not in forecasts:
            forecasts[key] = _forecast(probe, solutions)

    first_designs = list(iter_first_designs(job, layouts))
    ranked: list[_Forecast] = []
    while len(forecasts) < _MAX_FORECASTS and not (ranked and ranked[0].score >= _GOOD_SCORE):
        neighbours = (each for best in ranked for each in iter_neighbours(best.probe, layouts))
        design = next(
            (each for each in chain(first_designs, neighbours) if each not in tried), None
        )
        if design is None:
            break
        try_design(design)
        ranked = sorted(forecasts.values(), key=lambda each: (not each.is_useful, -each.score))
    return ranked[0] if ranked and ranked[0].is_useful else None


def _forecast(probe: Probe, solutions: Sequence[Solution]) -> _Forecast:
    predicted = predict_step_time(probe.plan)

    def predict(solution: Solution, deviations: float) -> Seconds:
        changes = select_changes(solution.cause, solution.at_size(deviations).changes, probe.plan)
        return _predict_with(probe.plan, changes) or predicted

    outcomes = []
    skips = []
    for solution in solutions:
        cause = solution.cause
        time = larger_time = predict(solution, 0)
        if time != predicted:
            larger_time = predict(solution, 1)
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


def _make_runnable_probe(job: ResolvedPlan, design: ProbeDesign) -> Probe | None:
    """Return None also for a probe on a topology that does not connect so few nodes."""
    probe = make_probe(job, design)
    return probe if probe and _predict_with(probe.plan, {}) else None


def _find_network_probe(job: ResolvedPlan) -> Probe | None:
    """Return the smallest probe that waits for a network which nothing has measured."""
    layouts = list_layouts(job, min(max(job.cluster.nodes, 2), _MAX_PROBE_NODES))
    spanning = [layout for layout in layouts if layout.nodes != 1 and layout.tensor in {None, 1}]
    # Next to a run on one node, the same job shows the network and nothing else, so it is first.
    designs = [
        design
        for layout in sorted(spanning, key=lambda layout: layout.nodes or inf)
        for design in iter_lighter_designs(job, layout)
    ]
    best = None
    best_share = _MIN_NETWORK_SHARE / 2  # a run that hides the network would add nothing
    for design in designs:
        probe = _make_runnable_probe(job, design)
        if probe is None or not has_unmeasured_network(probe.plan):
            continue
        time = predict_step_time(probe.plan)
        share = (_predict_with(probe.plan, _SLOWER_NETWORK) or time) / time - 1
        if share >= _MIN_NETWORK_SHARE:
            return probe
        if share > best_share:
            best = probe
            best_share = share
    return best


def _find_smallest_job(job: ResolvedPlan) -> Probe | None:
    """Return the job itself on its fewest nodes, which neither a trace nor one rank replaces."""
    layout, *_ = list_layouts(job, min(job.cluster.nodes, _MAX_PROBE_NODES))
    return None if layout.tensor else _make_runnable_probe(job, ProbeDesign(layout, None))


def _suggest_one_rank(target: ResolvedPlan, runs: Sequence[MeasuredTimes]) -> NextRun | None:
    """Return the target's one-rank job, unless a run has measured its kernels."""
    if not can_measure_one_rank(target):
        return None
    if any(run.plan.source.model == target.source.model for run in runs):
        return None
    purpose = "measure the target's kernels"
    time = predict_step_time(target)
    return NextRun({}, "the target", target.source, purpose, {}, (), time, is_one_rank=True)
