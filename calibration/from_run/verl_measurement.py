"""Measure an RL step, its phases and its response lengths from verl's console log.

verl's timers do not mean what their names suggest:

* `gen` includes the weight synchronization, unless that has a timer of its own. If generators run
  ahead of the trainer, it is only the trainer's wait for samples.
* `step` includes validation and checkpoints in some versions. The fully asynchronous trainer's
  excludes the synchronization.

Source: volcengine/verl @b178a3cd, `trainer/ppo/ray_trainer.py` and the trainers in
`experimental/one_step_off_policy` and `fully_async_policy`; v0.5.0 for `reshard`.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from rehearsal.calibration.from_run.measurement import (
    LoggedSetting,
    RunMeasurement,
    UnusableMeasurementError,
)
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.lines import split_log
from rehearsal.simulator.interop.logs.verl import (
    StepMetrics,
    VerlLog,
    read_verl_log,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rollout_layout import round_up_tokens
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.topologies.step_components import RlPhase
from rehearsal.topologies.units import Ratio, Seconds

STEP_TIMER = "timing_s/step:"

_SCORING_TIMERS = ("old_log_prob", "ref", "values")
_UPDATE_TIMERS = ("update_actor", "update_critic")
_SYNC_TIMERS = ("update_weights", "sync_rollout_weights", "param_sync")
_PAUSE_TIMERS = ("testing", "save_checkpoint")
_MAX_UNNOTICED_SHARE: Ratio = 0.03  # of the step, outside of the modelled phases
_MAX_UNNOTICED_RATIO: Ratio = 1.5  # of lengths over the run, or of the critic's and policy's times


def measure_verl_log(text: str, plan: ResolvedPlan) -> RunMeasurement:
    """Return the median times of the steps after the first, and the plan at the log's lengths.

    Raises:
        UnusableMeasurementError: The log has no such step, or is of another kind of job.
    """
    log = read_verl_log(split_log(text))
    _check_log(log, plan)
    # Validation also slows the step around it, so such steps are only used if all have it.
    steps = [step for step in log.steps if not _sum_timers(step, *_PAUSE_TIMERS)] or log.steps
    by_step = [_split_step(step, plan) for step in steps]
    phases = {name: median(p[name] for p in by_step if name in p) for name in by_step[0]}
    step_time = median(map(_find_step_time, steps))
    lengths = _list_length_changes(log, plan)
    return RunMeasurement(
        step_time=step_time,
        origin=f"verl log, median of {len(steps)} step{'s' * (len(steps) > 1)}",
        phases={name: time for name, time in phases.items() if time > 0},
        plan=resolve_plan(plan.source.replace(lengths)) if lengths else None,
        settings=_read_settings(log),
        notes=tuple(_iter_notes(log, lengths, 1 - sum(phases.values()) / (step_time or 1))),
    )


def _check_log(log: VerlLog, plan: ResolvedPlan) -> None:
    hint = "the plan must describe the measured run; `simulate import` writes one from the log"
    if not log.steps:
        problem = "has no step of verl after the first, which includes the warm-up"
        raise UnusableMeasurementError(problem, "run more steps with `console` in trainer.logger")
    if plan.source.rollout is None:
        raise UnusableMeasurementError("is a log of RL, but the plan has no [rollout]", hint)
    has_critic = bool(log.get_median("timing_s/update_critic"))
    if has_critic != (plan.training.objective == "ppo"):
        problem = f"trains {'a' if has_critic else 'no'} critic"
        problem += f', but training.objective is "{plan.training.objective}"'
        raise UnusableMeasurementError(problem, hint)
    is_separate = any(log.get_median(f"timing_s/{name}") for name in _SYNC_TIMERS[1:])
    if is_separate and not plan.source.rollout.gpus:
        raise UnusableMeasurementError("has separate generators, but rollout.gpus is 0", hint)


def _sum_timers(step: StepMetrics, *names: str) -> Seconds:
    return sum(step.get(f"timing_s/{name}", 0.0) for name in names)


def _find_step_time(step: StepMetrics) -> Seconds:
    """Return a step's time with the weight synchronization, without validation and checkpoints."""
    time, pauses = _sum_timers(step, "step", "param_sync"), _sum_timers(step, *_PAUSE_TIMERS)
    work = _sum_timers(step, "gen", *_SCORING_TIMERS, *_UPDATE_TIMERS, *_SYNC_TIMERS)
    # The pauses were inside the timer if the rest of the step leaves room for them.
    return time - pauses if time - work >= pauses else time


def _split_step(step: StepMetrics, plan: ResolvedPlan) -> dict[RlPhase, Seconds]:
    generation, sync = _sum_timers(step, "gen", "gen_max"), _sum_timers(step, *_SYNC_TIMERS)
    phases: dict[RlPhase, Seconds]
    if get_rollout(plan).max_staleness:
        phases = {"generation_wait": generation, "weight_sync": sync}
        if overlapped := _sum_timers(step, "generate_async"):  # one step off times the generators
            phases = {"generation": overlapped, "weight_sync": sync}
    elif sync:
        phases = {"generation": generation, "weight_sync": sync}
    elif reshard := _sum_timers(step, "reshard"):
        phases = {"generation": generation - reshard, "weight_sync": reshard}
    else:
        phases = {"sync_and_generation": generation}
    phases["logprob"] = _sum_timers(step, *_SCORING_TIMERS)
    phases["update"] = _sum_timers(step, *_UPDATE_TIMERS)
    return phases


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


def _read_settings(log: VerlLog) -> dict[str, LoggedSetting]:
    def get(name: str) -> int:
        return parse_int(log.config.get(name)) or 0

    group_size = get("actor_rollout_ref.rollout.n")
    is_streamed = "async_training.require_batches" in log.config
    values = {
        "cluster": get("trainer.nnodes") * get("trainer.n_gpus_per_node"),
        "batch.global": get("actor_rollout_ref.actor.ppo_mini_batch_size") * group_size,
        "rollout.prompts": 0 if is_streamed else get("data.train_batch_size"),
        "rollout.samples_per_prompt": group_size,
        "rollout.max_response_length": get("data.max_response_length"),
        "rollout.gpus": get("rollout.nnodes") * get("rollout.n_gpus_per_node"),
        "rollout.tensor": get("actor_rollout_ref.rollout.tensor_model_parallel_size"),
    }
    return {key: LoggedSetting(value, log.config_line) for key, value in values.items() if value}


def _iter_notes(log: VerlLog, changes: dict[str, float], other_share: Ratio) -> Iterator[str]:
    if changes:
        flags = " ".join(f"--set {key}={value}" for key, value in changes.items())
        yield f"fitted at the log's lengths, which the profile does not hold; predict with {flags}"
    lengths = [step[key] for step in log.steps if (key := "response_length/mean") in step]
    if lengths and max(lengths) > _MAX_UNNOTICED_RATIO * min(lengths):
        yield f"the mean response length drifts between {min(lengths):.0f} and {max(lengths):.0f}"
    if other_share > _MAX_UNNOTICED_SHARE:
        yield f"{other_share:.0%} of the step, such as rewards, is in no phase and is not predicted"
    policy, critic = (log.get_median(f"timing_s/{name}") for name in _UPDATE_TIMERS)
    if critic > _MAX_UNNOTICED_RATIO * policy > 0:
        yield (
            f"the critic's update takes {critic / policy:.1f} times the policy's; both share their"
            " parameters, so the profile is too slow for GRPO"
        )
