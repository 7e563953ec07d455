"""Choose the plan's run in a training log, and estimate its steady-state step time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from statistics import median
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.clock_measurement import (
    MORE_STEPS_HINT,
    measure_bar,
    measure_clock,
    measure_timed_bar,
)
from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
    find_contradictions,
)
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.logs import deepspeed, megatron, nemo, torchtitan, trainer
from rehearsal.simulator.interop.logs.progress_bars import ProgressBar
from rehearsal.simulator.interop.logs.step_records import LoggedSetting, LogInterval, StepSize
from rehearsal.simulator.interop.logs.timed_jobs import TimedJob, read_timed_jobs, times_agree
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Ratio, format_quantity

_MAX_LISTED_JOBS = 4
_MAX_LISTED_BARS = 3
_FORMATS_HINT = (
    "allowed: a log of Megatron-LM (elapsed time per iteration), NeMo (train_step_timing),"
    " torchtitan (tps), DeepSpeed (CurrSamplesPerSec), Lightning or the Hugging Face Trainer"
    " (progress bar, train_runtime), a trainer_state.json, LLaMA-Factory's trainer_log.jsonl, a"
    " profiler trace, or the JSON of `simulate run`"
)
_WARMUP_FACTOR: Ratio = 1.1  # early steps this much slower than later ones are warm-up


class _Candidate(NamedTuple):
    """A part of a log that may be the measured run.

    Fields:
        is_training: False for a progress bar that may belong to an evaluation or to set-up work.
    """

    line_number: int
    measure: Callable[[], TrainingMeasurement]
    is_training: bool = True


def measure_log(text: str, plan: ResolvedPlan) -> TrainingMeasurement:
    """Return the steady-state step time of the plan's job in a training log.

    If a Megatron-LM log has none, return the median of its steps, with the reason as `defect`.

    Raises:
        UnusableMeasurementError: The log has no step time after the warm-up, or several jobs that
            match the plan and differ in speed.
    """
    tokens_per_step = plan.batch.global_ * plan.built_model.tokens_per_sample
    tokens_per_step *= sequences_per_sample(plan.training)
    size = StepSize(plan.batch.global_, tokens_per_step / plan.world_size, plan.num_microbatches)
    jobs = read_timed_jobs(text, size)
    try:
        return _select_run(_measure_runs(jobs, plan), plan)
    except UnusableMeasurementError as error:
        jobs = [job for job in jobs if megatron.NAME in job.intervals]
        intervals = [each for job in jobs for each in job.intervals[megatron.NAME].values()]
        times = [interval.step_time for interval in intervals]
        if not times:
            raise
        times = times[1:] or times  # the first includes start-up and compilation
        return TrainingMeasurement(
            step_time=median(times),
            settings=jobs[0].settings,
            num_megatron_steps=len(times),
            defect=PlanIssue("measurement", *error.args),
        )


def _measure_runs(
    jobs: Sequence[TimedJob], plan: ResolvedPlan
) -> list[tuple[int, TrainingMeasurement]]:
    """Return each run that has a step time, with the line at which it starts."""
    candidates = [(job, candidate) for job in jobs for candidate in _list_candidates(job, plan)]
    if not candidates:
        candidates = [
            (job, _from_bar(bar, job, plan))
            for job in jobs
            for bar in job.bars.find_named_training_bars()
        ]
    certain = [(job, candidate) for job, candidate in candidates if candidate.is_training]
    # Bars before the announcement of a training loop are set-up work, even if no step follows.
    if certain or any(job.has_started for job in jobs):
        candidates = certain
    error = _explain_missing_steps(jobs)
    measurements = []
    for job, candidate in candidates:
        try:
            measurements.append(
                (candidate.line_number, _add_job_details(candidate.measure(), job, plan))
            )
        except UnusableMeasurementError as unusable:  # such as a job that crashed at its start
            error = unusable
    if not measurements:
        raise error
    return measurements


def _explain_missing_steps(jobs: Sequence[TimedJob]) -> UnusableMeasurementError:
    """Return the error for a log in which nothing may be the measured run."""
    if any(not bar.names_other_work for job in jobs for bar in job.bars.bars):
        problem = "has no step times: none of its progress bars shows two steps of a training loop"
        return UnusableMeasurementError(problem, MORE_STEPS_HINT)
    named_bars = [bar for job in jobs for bar in job.bars.list_named_bars()]
    if len(named_bars) == 1 and not named_bars[0].is_measurable:
        problem = f"has no step times: its progress bar {named_bars[0].name!r} shows only one step"
        return UnusableMeasurementError(problem, MORE_STEPS_HINT)
    names = dict.fromkeys(name for job in jobs for name in job.bars.list_rejected_names())
    if not names:
        return UnusableMeasurementError("has no step times", _FORMATS_HINT)
    listed = ", ".join(map(repr, list(names)[-_MAX_LISTED_BARS:]))
    return UnusableMeasurementError(
        f"has no step times: no progress bar has the name of a training loop (found: {listed})",
        f"if one counts training steps, name it 'Training'; {_FORMATS_HINT}",
    )


def _list_candidates(job: TimedJob, plan: ResolvedPlan) -> list[_Candidate]:
    """Return each run whose step time a job has logged, from its most exact source."""

    def from_intervals(library: str) -> list[_Candidate]:
        return [_Candidate(job.line_number, partial(_measure_from_intervals, job, library, plan))]

    for library in (megatron.NAME, torchtitan.NAME):
        if library in job.intervals:
            return from_intervals(library)
    if nemo.NAME in job.intervals:
        # The timer runs for each batch of Lightning's loop, and the bar counts the same batches.
        bars = [bar for bar in job.bars.find_training_bars([], []) if bar.timers]
        if not any(bar.counts_microbatches for bar in bars):
            return from_intervals(nemo.NAME)
        return [
            _Candidate(bar.line_number, partial(_measure_nemo_bar, bar, job, plan)) for bar in bars
        ]
    history = [entry for _, entry in job.runtimes]
    train_runtimes = [entry["train_runtime"] for entry in history if "train_runtime" in entry]
    eval_runtimes = [entry["eval_runtime"] for entry in history if "eval_runtime" in entry]
    bars = job.bars.find_training_bars(train_runtimes, eval_runtimes)
    # The Trainer's bar has no name and counts whole steps. DeepSpeed's timer omits the data loader,
    # and under Accelerate all micro-batches but the last.
    has_trainer_bar = any(not bar.name and (bar.is_training or job.has_started) for bar in bars)
    if len(job.intervals.get(deepspeed.NAME, ())) > 1 and not has_trainer_bar:
        return from_intervals(deepspeed.NAME)
    if bars:
        return [_from_bar(bar, job, plan) for bar in bars]
    if any(not reading.ends_pause for reading in job.clock):
        return [_Candidate(job.line_number, partial(measure_clock, job.clock))]
    summaries = [
        _Candidate(line_number, partial(_measure_from_summary, history[:count]))
        for count, (line_number, entry) in enumerate(job.runtimes, start=1)
        if entry.keys() >= {"train_runtime", "train_steps_per_second"}
    ]
    if not summaries and deepspeed.NAME in job.intervals:
        return from_intervals(deepspeed.NAME)
    return summaries


def _from_bar(bar: ProgressBar, job: TimedJob, plan: ResolvedPlan) -> _Candidate:
    is_training = bar.is_training or job.has_started
    return _Candidate(bar.line_number, partial(measure_bar, bar, plan), is_training)


def _measure_nemo_bar(bar: ProgressBar, job: TimedJob, plan: ResolvedPlan) -> TrainingMeasurement:
    *_, last = job.intervals[nemo.NAME].values()
    settings = {"batch.global": last.global_batch} if last.global_batch else {}
    return replace(measure_timed_bar(bar, plan), settings=settings)


def _add_job_details(
    measurement: TrainingMeasurement, job: TimedJob, plan: ResolvedPlan
) -> TrainingMeasurement:
    """Add a job's memory, settings and caveats to its step time."""
    notes = measurement.notes
    if job.uses_tcp_sockets and plan.cluster.nodes > 1:
        notes += ("NCCL reports that it uses TCP sockets between nodes, not RDMA",)
    # torchtitan logs one pipeline stage, which may not have the peak memory.
    is_partial = torchtitan.NAME in job.intervals and plan.parallelism.pipeline > 1
    return replace(
        measurement,
        reserved_bytes=None if is_partial else job.peak_reserved_bytes or None,
        settings={**job.settings, **measurement.settings},
        notes=notes,
    )


def _select_run(
    measurements: Sequence[tuple[int, TrainingMeasurement]], plan: ResolvedPlan
) -> TrainingMeasurement:
    """Return the last run that matches the plan, or else the one that contradicts it least.

    Each run comes with the line at which it starts.
    """
    matching = [
        measurement for measurement in measurements if not find_contradictions(plan, measurement[1])
    ]
    if len(measurements) == 1 or not matching:
        return min(
            (measurement for _, measurement in measurements),
            key=lambda measurement: len(find_contradictions(plan, measurement)),
        )
    if not times_agree([measurement.step_time for _, measurement in matching]):
        listed = ", ".join(
            f"{format_quantity(measurement.step_time, 's')} from line {line_number}"
            for line_number, measurement in matching[:_MAX_LISTED_JOBS]
        )
        if len(matching) > _MAX_LISTED_JOBS:
            listed += ", …"
        raise UnusableMeasurementError(
            f"has {len(matching)} runs that may be the plan's, with different step times: {listed}",
            "pass only the lines of the measured run, or give its step time, such as '4.1 s'",
        )
    line_number, measurement = matching[-1]
    note = f"the log has {len(measurements)} runs; the one from line {line_number} is used"
    return replace(measurement, notes=(*measurement.notes, note))


def measure_trainer_state(state: Mapping[str, Any]) -> TrainingMeasurement:
    """Extract the step time from a `trainer_state.json`.

    Raises:
        UnusableMeasurementError: It has no timing, as in most checkpoints.
    """
    history = state["log_history"]
    intervals = trainer.read_state_intervals(state)
    if len(intervals) > 1:
        measurement = _measure_steady_state(intervals, len(intervals), trainer.NAME)
    elif any("train_steps_per_second" in entry for entry in history):
        measurement = _measure_from_summary(history)
    else:
        raise UnusableMeasurementError(
            "has no train_runtime",
            "call trainer.save_state() after training, or pass the console log",
        )
    micro_batch_size = state.get("train_batch_size")
    return replace(
        measurement,
        settings={"batch.micro": LoggedSetting(micro_batch_size)} if micro_batch_size else {},
    )


def _measure_from_intervals(job: TimedJob, library: str, plan: ResolvedPlan) -> TrainingMeasurement:
    """Measure the step time from the log intervals with the plan's global batch size.

    If none has it, use the last logged batch size.
    """
    intervals = list(job.intervals[library].values())
    if library == megatron.NAME and len(intervals) > 1:
        intervals[1] = megatron.subtract_first_step(intervals[0], intervals[1])
    sizes = [interval.global_batch and interval.global_batch.value for interval in intervals]
    batch_size = plan.batch.global_ if plan.batch.global_ in sizes else sizes[-1]
    selected = list(compress(intervals, (size == batch_size for size in sizes)))
    batch = selected[-1].global_batch
    measurement = _measure_steady_state(selected, len(intervals), library)
    notes = measurement.notes
    num_timed = intervals[-1].num_microbatches
    # The pipeline engine counts all micro-batches of a step as one.
    if num_timed not in {0, plan.num_microbatches} and plan.parallelism.pipeline == 1:
        note = (
            f"{library}'s timer counted {num_timed} micro-batches to a step, but the plan has"
            f" {plan.num_microbatches}; if the plan is right, give the step time itself"
        )
        notes += (note,)
    return replace(measurement, settings={"batch.global": batch} if batch else {}, notes=notes)


def _measure_steady_state(
    intervals: Sequence[LogInterval], num_logged: int, library: str
) -> TrainingMeasurement:
    """Return the median step time after warm-up, excluding evaluations and checkpoints."""
    # The first interval includes start-up and compilation.
    after_first = intervals[1:]
    if not after_first:
        raise UnusableMeasurementError(
            "has only one logged step, which includes the warm-up", MORE_STEPS_HINT
        )
    uninterrupted_times = [interval.step_time for interval in after_first if not interval.has_pause]
    times = uninterrupted_times or [interval.step_time for interval in after_first]
    warmup_threshold = _WARMUP_FACTOR * median(times[len(times) // 2 :])
    times = times[next(k for k, time in enumerate(times) if time <= warmup_threshold) :]
    notes = []
    if not uninterrupted_times:
        notes.append("every logged interval follows an evaluation or a checkpoint")
    if len(after_first) == 1:
        notes.append("only one interval follows the first step, and may include the warm-up")
    return TrainingMeasurement(
        step_time=median(times),
        origin=f"{library} log, median of {len(times)} of {num_logged} logged intervals",
        notes=tuple(notes),
        num_megatron_steps=len(times) if library == megatron.NAME else 0,
    )


def _measure_from_summary(log_history: Sequence[Mapping[str, Any]]) -> TrainingMeasurement:
    """Return the Hugging Face Trainer's mean step time over the run, minus evaluations."""
    ends = [k for k, entry in enumerate(log_history) if "train_steps_per_second" in entry]
    summary = log_history[ends[-1]]
    runtime = summary["train_runtime"]
    num_steps = summary.get("step") or runtime * summary["train_steps_per_second"]
    # The entry after an earlier run's summary is that run's final evaluation.
    start = ends[-2] + 2 if len(ends) > 1 else 0
    eval_time = sum(entry.get("eval_runtime", 0.0) for entry in log_history[start : ends[-1]])
    if not num_steps or runtime <= eval_time:
        raise UnusableMeasurementError("has a train_runtime without training steps", "")
    note = (
        "train_runtime includes warm-up and checkpoints, and is wrong for a resumed"
        " run; a console log with the progress bar is more exact"
    )
    return TrainingMeasurement(
        step_time=(runtime - eval_time) / num_steps,
        origin=f"Hugging Face Trainer summary, mean of {num_steps:.0f} steps",
        notes=(note,),
    )
