"""List the causes that could give all measured times, the best fit first."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from math import exp, inf, log
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.cause_sizes import (
    Evidence,
    Solution,
    is_changed,
    is_within_noise,
    solve_cause,
    weigh_run,
)
from rehearsal.calibration.from_training.causes import (
    CAUSES,
    INPUT_STALLS,
    MIN_EFFECT,
    NETWORK,
    SLOW_NODE,
    WAN_CAUSES,
    Cause,
    PlanChanges,
    iter_settings,
    slow_site,
)
from rehearsal.calibration.from_training.measured_times import NOISE, MeasuredTimes
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.job_factors import LARGE_FACTOR
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.units import Ratio, Seconds

PROFILER = "profiler"

_MAX_SITE_ERROR: Ratio = 1.3  # blind tests were typically 16 to 25 % off
_NUM_NEAREST = 3
_NEAR_MISFIT: Ratio = 3.0  # over that of the nearest cause
_SETTING_BONUS = 0.5  # the misfit of a time that is 2 % off
_MIN_PROFILER_EFFECT: Ratio = 0.1  # in log time
_OBSERVED_WAITS = {INPUT_STALLS: attrgetter("input_wait_s"), SLOW_NODE: attrgetter("rank_wait_s")}


class Explanation(NamedTuple):
    """One reason why the measured runs may differ from their predictions.

    Fields:
        cause: A component, such as `gemm` or `network`; a fault, such as `slow_node`; or the dotted
            key of a wrong assumption.
        description: The cause and its size in words.
        plan_changes: The plan keys with which the plans of `runs` predict their measured times.
        runs: The numbers of the runs that it changes, from 1.
        step_times_s: The step time of every run with this cause alone [s].
        fits: Whether it gives all measured times within noise. If no cause does, the nearest are
            listed.
        is_observed: Whether a trace shows it directly. It then adds to the other causes.
        check: How to confirm it, or to rule it out.
        beside: In words, the small difference of the whole site that `plan_changes` include,
            if no cause that agrees with the plans fits alone.
        contradicts: The values that the plans state, and that cannot be true with it, by dotted
            key. Such a cause comes after all others.
    """

    cause: str
    description: str
    plan_changes: Mapping[str, Any]
    runs: tuple[int, ...]
    step_times_s: tuple[Seconds, ...]
    fits: bool = True
    is_observed: bool = False
    check: str = ""
    beside: str = ""
    contradicts: Mapping[str, Any] = {}


def is_far_off(measured: Seconds, predicted: Seconds) -> bool:
    """Return whether a time differs so much from its prediction that a report lists causes."""
    return abs(log(measured / predicted)) > log(LARGE_FACTOR)


def explain_runs(runs: Sequence[MeasuredTimes]) -> tuple[list[Explanation], list[Solution]]:
    """Return the explanations, and the solutions of those that a further run can strike out."""
    explanations = list(_iter_observed_waits(runs))
    solutions = _solve_causes([weigh_run(run, run.noise) for run in runs])
    if not solutions and (profiled := _find_slow_traces(runs)):
        # Only the idle time of the traces is left, for which the profiler is one cause.
        explanations.append(_explain_by_profiler(runs, profiled))
        evidence = [weigh_run(run, np.r_[NOISE, run.noise[1:]]) for run in runs]
        solutions = [each for each in _solve_causes(evidence) if each.fits]
    observed = {each.cause for each in explanations}
    solutions = [each for each in solutions if each.cause.name not in observed]
    explanations += [_explain(each, runs) for each in solutions]
    return explanations, [each for each in solutions if each.fits]


def _solve_causes(evidence: Sequence[Evidence]) -> list[Solution]:
    """Return the causes that fit, or else the nearest; none if the runs are as predicted."""
    misfit = float(sum(each.misfit(each.run.predict()) for each in evidence))
    is_step_off = any(abs(each.errors[0]) >= MIN_EFFECT for each in evidence)
    if not is_step_off and is_within_noise(misfit, evidence):
        return []
    ranked = _solve_each_cause(evidence)
    fitting = [each for each in ranked if each.fits]
    if all(each.contradicts for each in fitting):  # an inexact site is commoner than a wrong plan
        names = {each.cause.name for each in fitting}
        fitting += [x for x in _solve_beside_site_error(evidence) if x.cause.name not in names]
    if fitting:
        return sorted(fitting, key=lambda each: bool(each.contradicts))
    # A cause that contradicts a plan must not take the place of one that does not.
    agreeing = _select_nearest([each for each in ranked if not each.contradicts])
    return agreeing + [each for each in _select_nearest(ranked) if each.contradicts]


def _select_nearest(ranked: Sequence[Solution]) -> list[Solution]:
    nearest = ranked[:_NUM_NEAREST]
    return [each for each in nearest if each.misfit <= _NEAR_MISFIT * ranked[0].misfit]


def _solve_beside_site_error(evidence: Sequence[Evidence]) -> list[Solution]:
    """Return the causes that fit if the whole site is as far off as its nearer measured times."""
    errors = sorted((x for each in evidence for x in each.errors[each.stds < inf]), key=abs)
    error = errors[(len(errors) - 1) // 2]
    if len(errors) == 1 or not MIN_EFFECT / 2 < abs(error) < log(_MAX_SITE_ERROR):
        return []
    site_error = slow_site(evidence[0].run, exp(error))
    shifted = []
    for run, stds in evidence:
        measured = MeasuredPlan(vary_plan(run.plan, site_error.changes), run.record)
        shifted.append(Evidence(MeasuredTimes(measured), stds))
    fitting = [each for each in _solve_each_cause(shifted) if each.fits]
    return [each._replace(site_error=site_error) for each in fitting]


def _solve_each_cause(evidence: Sequence[Evidence]) -> list[Solution]:
    """Return the best solution of each cause that helps at all, the best fit first."""
    # Sizes are relative to the first run that is far off, which is the job that the user asks of.
    by_relevance = sorted(evidence, key=lambda each: np.abs(each.errors).max() < log(LARGE_FACTOR))
    runs = [each.run for each in by_relevance]
    solutions = []
    for cause in (*CAUSES, *iter_settings(runs[0])):
        reference = next(filter(cause.can_affect, runs), None)
        if reference and (solution := solve_cause(cause, reference, evidence)):
            solutions.append(solution)
    best_by_name: dict[str, Solution] = {}
    for solution in sorted(solutions, key=_rank):
        best_by_name.setdefault(solution.cause.name, solution)
    return list(best_by_name.values())


def _rank(solution: Solution) -> tuple[bool, float, bool, bool]:
    """Return a sort key. Every cause with a size gives one time exactly, so ties are common."""
    cause = solution.cause
    # A setting that needs no size to fit is no coincidence, unless the network fits too.
    is_exact_setting = cause.setting is not None and solution.size == 1
    misfit = max(solution.misfit - _SETTING_BONUS, 0.0) if is_exact_setting else solution.misfit
    is_network = cause.name in {NETWORK, *WAN_CAUSES}
    return not solution.fits, round(misfit, 1), not is_network, not is_exact_setting


def _explain(solution: Solution, runs: Sequence[MeasuredTimes]) -> Explanation:
    description, changes = solution.at_size()
    if solution.contradicts:
        names = " and ".join(key.rpartition(".")[2] for key in solution.contradicts)
        description += f" (contradicts the plan's {names})"
    numbers = [
        number
        for number, (run, times) in enumerate(zip(runs, solution.times, strict=True), start=1)
        if is_changed(run, times)
    ]
    return Explanation(
        cause=solution.cause.name,
        description=description,
        plan_changes=_complete_changes(solution.reference.plan, changes),
        runs=tuple(numbers),
        step_times_s=tuple(float(times[0]) for times in solution.times),
        fits=solution.fits,
        check=solution.cause.check,
        beside=solution.site_error.description if solution.site_error else "",
        contradicts=solution.contradicts,
    )


def _complete_changes(plan: ResolvedPlan, changes: PlanChanges) -> PlanChanges:
    """Add what `--set` needs to keep the job, such as a micro-batch size that it would change."""
    overrides = Variant(changes, is_correction=True).overrides(plan.source)
    if plan.source.rollout:
        return overrides
    chosen = automatic_values(plan)
    with suppress(RehearsalError):
        if automatic_values(resolve_plan(plan.source.replace(overrides))) == chosen:
            return overrides
    kept = {key: value for key, value in chosen.items() if not plan.source.is_written(key)}
    return overrides | {key: value for key, value in kept.items() if key not in overrides}


def _iter_observed_waits(runs: Sequence[MeasuredTimes]) -> Iterator[Explanation]:
    """Yield the waits that traces show directly, which `MeasuredTimes` leaves out of a step."""
    for cause in CAUSES:
        if get_wait := _OBSERVED_WAITS.get(cause.name):
            numbers = [
                number
                for number, run in enumerate(runs, start=1)
                if get_wait(run.record) > MIN_EFFECT * run.record.step_time_s
            ]
            if numbers:
                yield _explain_wait(cause, runs, numbers)


def _explain_wait(
    cause: Cause, runs: Sequence[MeasuredTimes], numbers: Sequence[int]
) -> Explanation:
    """Return a cause at the size that gives the first run which waits its whole step time."""
    run = copy(runs[numbers[0] - 1])
    run.measured = np.r_[run.record.step_time_s, run.measured[1:]]
    noise = np.r_[NOISE, np.full(len(run.names) - 1, inf)]
    solution = solve_cause(cause, run, [weigh_run(run, noise)])
    description, changes = solution.at_size() if solution else (cause.name.replace("_", " "), {})
    return Explanation(
        cause=cause.name,
        description=description,
        plan_changes=_complete_changes(run.plan, changes),
        runs=tuple(numbers),
        step_times_s=_list_step_times(runs, numbers),
        is_observed=True,
        check=cause.check,
    )


def _list_step_times(runs: Sequence[MeasuredTimes], numbers: Sequence[int]) -> tuple[Seconds, ...]:
    """Return the measured step times of some runs, and the predicted ones of the others."""
    return tuple(
        run.record.step_time_s if number in numbers else float(run.predict()[0])
        for number, run in enumerate(runs, start=1)
    )


def _find_slow_traces(runs: Sequence[MeasuredTimes]) -> list[int]:
    """Return the numbers of the profiled runs whose steps are longer than predicted."""
    return [
        number
        for number, run in enumerate(runs, start=1)
        if run.record.is_profiled and log(run.measured[0] / run.predict()[0]) > _MIN_PROFILER_EFFECT
    ]


def _explain_by_profiler(runs: Sequence[MeasuredTimes], numbers: Sequence[int]) -> Explanation:
    return Explanation(
        cause=PROFILER,
        description="the profiler's overhead",
        plan_changes={},
        runs=tuple(numbers),
        step_times_s=_list_step_times(runs, numbers),
        check="a log of an unprofiled run would settle it",
    )
