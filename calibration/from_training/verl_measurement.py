"""Measure an RL step, its phases and its response lengths from verl's console log."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
)
from rehearsal.simulator.interop.logs import verl
from rehearsal.simulator.interop.logs.lines import iter_lines
from rehearsal.simulator.interop.logs.verl import VerlLog
from rehearsal.simulator.planning.post_training.rollout_layout import round_up_tokens
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.units import Ratio

_MAX_UNNOTICED_SHARE: Ratio = 0.03  # of the step, outside of the modelled phases
_MAX_UNNOTICED_RATIO: Ratio = 1.5  # of lengths over the run, or of the critic's and policy's times


def measure_verl_log(text: str, plan: ResolvedPlan) -> TrainingMeasurement:
    """Return the median times of the steps after the warm-up, and the plan at the log's lengths.

    Raises:
        UnusableMeasurementError: The log has no timed step, or is of another kind of job.
    """
    log = verl.read_verl_log(list(iter_lines(text)))
    _check_log(log, plan)
    # Validation also slows the step around it, so such steps are only used if all have it.
    steps = [step for step in log.steps if not verl.sum_pauses(step)] or log.steps
    is_asynchronous = get_rollout(plan).max_staleness > 0
    by_step = [verl.split_step(step, is_asynchronous=is_asynchronous) for step in steps]
    phases = {name: median(p[name] for p in by_step if name in p) for name in by_step[0]}
    step_time = median(map(verl.find_step_time, steps))
    lengths = _list_length_changes(log, plan)
    noun = "steps" if len(steps) > 1 else "step"
    return TrainingMeasurement(
        step_time=step_time,
        origin=f"verl log, median of {len(steps)} {noun}",
        phases={name: time for name, time in phases.items() if time > 0},
        plan=resolve_plan(plan.source.replace(lengths)) if lengths else None,
        settings=log.settings,
        notes=tuple(_iter_notes(log, lengths, 1 - sum(phases.values()) / (step_time or 1))),
    )


def _check_log(log: VerlLog, plan: ResolvedPlan) -> None:
    hint = "the plan must describe the measured run; `simulate import` writes one from the log"
    if not any(map(verl.is_timed, log.steps)):
        problem = f"has no step of verl ({verl.STEP_TIMER}...), whose log an RL plan needs"
        raise UnusableMeasurementError(problem, "or give the time of an RL step, such as '95 s'")
    if plan.source.rollout is None:
        raise UnusableMeasurementError("is a log of RL, but the plan has no [rollout]", hint)
    _, critic_time = log.update_times
    has_critic = bool(critic_time)
    if has_critic != (plan.training.objective == "ppo"):
        problem = f"trains {'a' if has_critic else 'no'} critic"
        problem += f', but training.objective is "{plan.training.objective}"'
        raise UnusableMeasurementError(problem, hint)
    if log.has_separate_generators and not plan.source.rollout.gpus:
        raise UnusableMeasurementError("has separate generators, but rollout.gpus is 0", hint)


def _list_length_changes(log: VerlLog, plan: ResolvedPlan) -> dict[str, float]:
    """Return the plan keys whose values differ from the log's. A list of lengths is kept."""
    rollout = get_rollout(plan)
    lengths = log.estimate_lengths(rollout.num_samples)
    if rollout.lengths_file is not None:
        lengths = {key: value for key, value in lengths.items() if key == "prompt_length"}
    if lengths.get("response_length", 0) > rollout.max_response_length:
        problem = f"has responses of {lengths['response_length']} tokens on average"
        raise UnusableMeasurementError(problem, "raise rollout.max_response_length to the job's")
    changes = {f"rollout.{k}": v for k, v in lengths.items() if v != getattr(rollout, k)}
    longest = round(lengths.get("prompt_length", 0)) + rollout.max_response_length
    is_fixed = plan.source.is_written("model.sequence_length")
    if is_fixed and longest > plan.built_model.tokens_per_sample:
        changes["model.sequence_length"] = round_up_tokens(longest, plan.parallelism)
    return changes


def _iter_notes(log: VerlLog, changes: dict[str, float], other_share: Ratio) -> Iterator[str]:
    if log.has_warm_up:
        yield "the log has only the first step, which includes the warm-up; later ones are faster"
    if not log.list_values("timing_s/step"):
        yield "the log has no timer of the whole step, so its phases are summed"
    if changes:
        flags = format_set_options(changes)
        yield f"fitted at the log's lengths, which the profile does not hold; predict with {flags}"
    lengths = log.list_values("response_length/mean")
    if lengths and max(lengths) > _MAX_UNNOTICED_RATIO * min(lengths):
        yield f"the mean response length drifts between {min(lengths):.0f} and {max(lengths):.0f}"
    if other_share > _MAX_UNNOTICED_SHARE:
        yield f"{other_share:.0%} of the step, such as rewards, is in no phase and is not predicted"
    policy, critic = log.update_times
    if critic > _MAX_UNNOTICED_RATIO * policy > 0:
        yield (
            f"the critic's update takes {critic / policy:.1f} times the policy's; both share their"
            " parameters, so the profile is too slow for GRPO"
        )
