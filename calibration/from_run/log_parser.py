"""Parse step times from Megatron-LM, torchtitan and Hugging Face Trainer logs.

A file may hold several jobs, as a scheduler's output does after a restart or a sweep. A job ends
where the next one states its settings, or where the step count goes back.

Source: NVIDIA/Megatron-LM @d98e8a64, `training_log` and `report_memory`; pytorch/torchtitan,
`MetricsProcessor.log`; huggingface/transformers, `Trainer.log`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from math import inf, prod
from statistics import median
from typing import Any, NamedTuple

from rehearsal.calibration.from_run.measurement import (
    LoggedSetting,
    RunMeasurement,
    UnusableMeasurementError,
    find_contradictions,
)
from rehearsal.calibration.from_run.progress_bars import ProgressBars, measure_bar
from rehearsal.simulator.planning.objectives import sequences_per_sample
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.topologies.units import Bytes, Ratio, Seconds, format_quantity, parse_quantity

_NUMBER = r"\d+(?:\.\d+)?(?:[eE][+-]?\d+)?"
# Syslog and CloudWatch write control characters as #015 and #033, and `cat -v` as ^M and ^[.
_CARRIAGE_RETURN = re.compile(r"\r|#015|\^M")
_ANSI_ESCAPE = re.compile(r"(?:\x1b|#033|\^\[)\[[0-9;?]*[A-Za-z]")
_MEGATRON_STEP = re.compile(
    rf"iteration +(\d+)/.*?elapsed time per iteration \((ms|s)\): *({_NUMBER})"
)
_MEGATRON_BATCH = re.compile(r"global batch size: *(\d+)")
_MEGATRON_MEMORY = re.compile(rf"memory \(MB\).*max reserved: *({_NUMBER})")
_TITAN_STEP = re.compile(r"(?<!validate )step: *(\d+) .*?\b[tw]ps: *(\d[\d,]*)")
_TITAN_MEMORY = re.compile(rf"memory: *({_NUMBER})GiB")
_TITAN_MESH = re.compile(r"device mesh with (?:parallelism: (.*)|\[.*\], (\[[\d, ]+\]))")
_HF_TRAINER_METRIC = re.compile(
    rf"'(train_runtime|train_steps_per_second|eval_runtime)': '?({_NUMBER})"
)
_EVAL_OR_CHECKPOINT = re.compile(
    r"(?i)saving (?:\S+ ){0,3}checkpoint|validation loss|validate step"
    r"|running evaluation|'eval_runtime'"
)
_SETTING_PATTERNS = {
    "cluster": r"using world size: (\d+)|\bworld_size \.{3,} (\d+)",
    "batch.global": r"\bglobal_batch_size \.{3,} (\d+)|, global batch size (\d+)"
    r"|Total train batch size \(.*\) = (\d[\d,]*)",
    "batch.micro": r"\bmicro_batch_size \.{3,} (\d+)"
    r"|Instantaneous batch size per device = (\d[\d,]*)",
    "batch": r"(?<!\d)(\d+) tokens per train step",
    "model.sequence_length": r"\bseq_length \.{3,} (\d+)|, sequence length (\d+)",
    "parallelism.tensor": r"\btensor_model_parallel_size \.{3,} (\d+)",
    "parallelism.pipeline": r"\bpipeline_model_parallel_size \.{3,} (\d+)",
}
_SETTING_REGEXES = {key: re.compile(pattern) for key, pattern in _SETTING_PATTERNS.items()}
_ANY_SETTING = re.compile(r"\.\.\. \d|size|sequence length|tokens per train")
_NCCL_SOCKETS = re.compile(r"Using network Socket|via NET/Socket")
_RANK_PREFIX = re.compile(r" *(?:\[(?:rank|default)\d+\]|\d+: )")  # of torchrun and srun
_TRAINING_START = "***** Running training *****"
_MEGATRON, _TORCHTITAN = "Megatron-LM", "torchtitan"
_SAME_TIME_RATIO: Ratio = 1.05  # between two ranks, or two runs of one job
_MAX_LISTED_JOBS = 4
_MAX_LINE_LENGTH = 2000  # the rest of a line is ignored
_WARMUP_FACTOR: Ratio = 1.1  # early steps this much slower than later ones are warm-up
_MIB, _GIB = (parse_quantity(f"1 {unit}", "B") for unit in ("MiB", "GiB"))


class _LogInterval(NamedTuple):
    """The training steps between two consecutive log lines, with their mean step time.

    Fields:
        has_pause: Whether they include an evaluation or a checkpoint.
        global_batch: The global batch size, if the line states it.
    """

    step_time: Seconds
    has_pause: bool = False
    global_batch: LoggedSetting | None = None


class _Candidate(NamedTuple):
    """A part of a log that may be the measured run.

    Fields:
        is_training: False if it is only a progress bar, which may be of other work.
    """

    line_number: int
    measure: Callable[[], RunMeasurement]
    is_training: bool = True


@dataclass(slots=True)
class _JobLog:
    """The step times and settings that one job has logged."""

    line_number: int = 1
    library: str = ""
    intervals: dict[int, _LogInterval] = field(default_factory=dict)
    last_step_by_rank: dict[str, int] = field(default_factory=dict)
    bars: ProgressBars = field(default_factory=ProgressBars)
    trainer_metrics: list[tuple[int, dict[str, float]]] = field(default_factory=list)  # with lines
    settings: dict[str, LoggedSetting] = field(default_factory=dict)
    peak_reserved_bytes: Bytes = 0.0
    has_started: bool = False
    has_pause: bool = False
    uses_tcp_sockets: bool = False

    def is_restarted_by(self, rank: str, step: int, step_time: Seconds) -> bool:
        """Return whether a step count goes back, other than as a late rank's copy of a line."""
        earlier = self.intervals.get(step)
        is_copy = earlier is not None and _agree([earlier.step_time, step_time])
        return step < self.last_step_by_rank.get(rank, 0) and not is_copy

    def list_candidates(self, plan: ResolvedPlan) -> list[_Candidate]:
        """Return each run whose step time the job's log states, from its most exact source."""
        if self.intervals:
            measure = partial(_measure_from_intervals, self.intervals, self.library, plan)
            return [_Candidate(self.line_number, measure)]
        history = [entry for _, entry in self.trainer_metrics]
        train_runtimes, eval_runtimes = (
            [entry[name] for entry in history if name in entry]
            for name in ("train_runtime", "eval_runtime")
        )
        return [
            _Candidate(
                bar.line_number, partial(measure_bar, bar), bar.is_training or self.has_started
            )
            for bar in self.bars.find_training_bars(train_runtimes, eval_runtimes)
        ] or [
            _Candidate(line_number, partial(_measure_from_summary, history[:count]))
            for count, (line_number, entry) in enumerate(self.trainer_metrics, start=1)
            if entry.keys() >= {"train_runtime", "train_steps_per_second"}
        ]

    def complete(self, measurement: RunMeasurement, plan: ResolvedPlan) -> RunMeasurement:
        """Add the job's memory, settings and caveats to its step time."""
        notes = measurement.notes
        if self.uses_tcp_sockets and plan.cluster.nodes > 1:
            notes += ("NCCL reports that it uses TCP sockets between nodes, not RDMA",)
        # torchtitan logs one pipeline stage, which may not have the peak memory.
        is_partial = self.library == _TORCHTITAN and plan.parallelism.pipeline > 1
        return replace(
            measurement,
            reserved_bytes=None if is_partial else self.peak_reserved_bytes or None,
            settings={**self.settings, **measurement.settings},
            notes=notes,
        )


@dataclass(slots=True)
class _LogParser:
    """Splits a training log into jobs, line by line."""

    tokens_per_gpu: float
    jobs: list[_JobLog] = field(default_factory=lambda: [_JobLog()])
    # NCCL reports its transport before or after a job's settings, but before its steps.
    has_seen_sockets: bool = False

    def parse_line(self, line: str, line_number: int) -> None:
        if match := _MEGATRON_STEP.search(line):
            step_time = parse_quantity(f"{match[3]} {match[2]}", "s")
            batch_match = _MEGATRON_BATCH.search(line)
            global_batch = LoggedSetting(int(batch_match[1]), line_number) if batch_match else None
            interval = _LogInterval(step_time, global_batch=global_batch)
            self._add_interval(_MEGATRON, int(match[1]), interval, line, line_number)
        elif match := _TITAN_STEP.search(line):
            if tokens_per_s := _parse_int(match[2]):
                interval = _LogInterval(self.tokens_per_gpu / tokens_per_s)
                self._add_interval(_TORCHTITAN, int(match[1]), interval, line, line_number)
            if memory_match := _TITAN_MEMORY.search(line):
                self._add_memory(float(memory_match[1]) * _GIB)
        elif match := _MEGATRON_MEMORY.search(line):
            self._add_memory(float(match[1]) * _MIB)
        elif match := _TITAN_MESH.search(line):
            size = LoggedSetting(_mesh_size(*match.groups()), line_number)
            self._get_starting_job(line_number).settings["cluster"] = size
        else:
            self._parse_other_line(line, line_number)

    def _parse_other_line(self, line: str, line_number: int) -> None:
        if _TRAINING_START in line:
            self._get_starting_job(line_number).has_started = True
        for key, pattern in _SETTING_REGEXES.items() if _ANY_SETTING.search(line) else ():
            if match := pattern.search(line):
                setting = LoggedSetting(_parse_int(match[match.lastindex or 1]), line_number)
                self._get_starting_job(line_number).settings[key] = setting
        job = self.jobs[-1]
        job.bars.parse_line(line, line_number)
        if metrics := {name: float(value) for name, value in _HF_TRAINER_METRIC.findall(line)}:
            # Skip repeats, which every rank may print.
            if not job.trainer_metrics or metrics != job.trainer_metrics[-1][1]:
                job.trainer_metrics.append((line_number, metrics))
            self._note_sockets()
        job.has_pause |= bool(_EVAL_OR_CHECKPOINT.search(line))
        self.has_seen_sockets |= bool(_NCCL_SOCKETS.search(line))
        if "it/s" in line or "s/it" in line:
            self._note_sockets()

    def _get_starting_job(self, line_number: int) -> _JobLog:
        """Return the job that a start-up message belongs to: a new one after any timing."""
        job = self.jobs[-1]
        if job.intervals or job.bars.bars or job.trainer_metrics:
            self.jobs.append(_JobLog(line_number))
            if not (job.intervals or job.has_started or job.trainer_metrics):
                # Its bars may be of set-up work, between two messages of one start-up.
                self.jobs[-1].settings = dict(job.settings)
                self.jobs[-1].uses_tcp_sockets = job.uses_tcp_sockets
        return self.jobs[-1]

    def _add_interval(
        self, library: str, step: int, interval: _LogInterval, line: str, line_number: int
    ) -> None:
        if not 0 < interval.step_time < inf:
            return
        rank = prefix[0] if (prefix := _RANK_PREFIX.match(line)) else ""
        if self.jobs[-1].is_restarted_by(rank, step, interval.step_time):
            self.jobs.append(_JobLog(line_number))
        job = self.jobs[-1]
        job.last_step_by_rank[rank] = step
        if step not in job.intervals:
            job.intervals[step] = interval._replace(has_pause=job.has_pause)
            job.library, job.has_pause = library, False
        self._note_sockets()

    def _add_memory(self, reserved: Bytes) -> None:
        job = self.jobs[-1]
        job.peak_reserved_bytes = max(job.peak_reserved_bytes, reserved)

    def _note_sockets(self) -> None:
        self.jobs[-1].uses_tcp_sockets |= self.has_seen_sockets
        self.has_seen_sockets = False


def parse_log(lines: Iterable[str], plan: ResolvedPlan) -> RunMeasurement:
    """Extract the steady-state step time of the plan's job from a training log.

    Args:
        lines: May contain colour codes and rank prefixes.
        plan: Selects among several jobs, and converts torchtitan's tokens per second.

    Raises:
        UnusableMeasurementError: The log has no step time after the warm-up, or several jobs that
            match the plan and differ in speed.
    """
    tokens_per_step = plan.batch.global_ * plan.built_model.tokens_per_sample
    tokens_per_step *= sequences_per_sample(plan.training)
    parser = _LogParser(tokens_per_step / plan.world_size)
    for line_number, line in enumerate(lines, start=1):
        # Truncating bounds the time that the regular expressions can take.
        for line_part in _CARRIAGE_RETURN.split(line):  # tqdm redraws its bar
            text = _ANSI_ESCAPE.sub("", line_part[:_MAX_LINE_LENGTH])
            parser.parse_line(text.replace("\N{NO-BREAK SPACE}", " "), line_number)
    candidates = [(job, run) for job in parser.jobs for run in job.list_candidates(plan)]
    error = UnusableMeasurementError(
        "has no step times",
        "allowed: a log of Megatron-LM (elapsed time per iteration), torchtitan"
        " (tps) or the Hugging Face Trainer (tqdm bar, train_runtime), a"
        " trainer_state.json, a profiler trace, or the JSON of `simulate run`",
    )
    runs = []
    for job, run in [pair for pair in candidates if pair[1].is_training] or candidates:
        try:
            runs.append((run.line_number, job.complete(run.measure(), plan)))
        except UnusableMeasurementError as unusable:  # such as a job that crashed at its start
            error = unusable
    if not runs:
        raise error
    return _select_run(runs, plan)


def _select_run(runs: Sequence[tuple[int, RunMeasurement]], plan: ResolvedPlan) -> RunMeasurement:
    """Return the last run that matches the plan, or else the one that contradicts it least.

    Each run comes with the line at which it starts.
    """
    matching = [run for run in runs if not find_contradictions(plan, run[1])]
    if len(runs) == 1 or not matching:
        return min((run for _, run in runs), key=lambda run: len(find_contradictions(plan, run)))
    if not _agree([run.step_time for _, run in matching]):
        listed = ", ".join(
            f"{format_quantity(run.step_time, 's')} from line {line_number}"
            for line_number, run in matching[:_MAX_LISTED_JOBS]
        )
        raise UnusableMeasurementError(
            f"has {len(matching)} runs that may be the plan's, with different step times:"
            f" {listed}{', …' * (len(matching) > _MAX_LISTED_JOBS)}",
            "pass only the lines of the measured run, or give its step time, such as '4.1 s'",
        )
    line_number, run = matching[-1]
    note = f"the log has {len(runs)} runs; the one from line {line_number} is used"
    return replace(run, notes=(*run.notes, note))


def _agree(step_times: Sequence[Seconds]) -> bool:
    return max(step_times) <= _SAME_TIME_RATIO * min(step_times)


def parse_trainer_state(state: Mapping[str, Any]) -> RunMeasurement:
    """Extract the step time from a `trainer_state.json`.

    Raises:
        UnusableMeasurementError: It has no timing, as in most checkpoints.
    """
    history = state["log_history"]
    # With include_num_input_tokens_seen, every entry has the time so far.
    timed_entries = [entry for entry in history if "train_runtime" in entry and "loss" in entry]
    eval_steps = [entry["step"] for entry in history if "eval_runtime" in entry]
    save_steps = state.get("save_steps") or inf
    intervals = [
        _LogInterval(
            (after["train_runtime"] - before["train_runtime"]) / (after["step"] - before["step"]),
            any(before["step"] <= step < after["step"] for step in eval_steps)
            or (after["step"] - 1) // save_steps > (before["step"] - 1) // save_steps,
        )
        for before, after in pairwise([{"step": 0, "train_runtime": 0.0}, *timed_entries])
        # The clock of a resumed run starts again.
        if after["step"] > before["step"] and after["train_runtime"] > before["train_runtime"]
    ]
    if len(intervals) > 1:
        measurement = _measure_steady_state(intervals, len(intervals), "Hugging Face Trainer")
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


def _measure_from_intervals(
    intervals_by_step: Mapping[int, _LogInterval], library: str, plan: ResolvedPlan
) -> RunMeasurement:
    """Measure the step time from the log intervals with the plan's global batch size.

    If none has it, use the last logged batch size.
    """
    intervals = list(intervals_by_step.values())
    if library == _MEGATRON and len(intervals) > 1:
        intervals[1] = _subtract_first_step(*list(intervals_by_step.items())[:2])
    batches = {
        interval.global_batch.value: interval.global_batch
        for interval in intervals
        if interval.global_batch
    }
    batch = batches.get(plan.batch.global_, intervals[-1].global_batch)
    batch_size = batch and batch.value
    selected = [
        interval
        for interval in intervals
        if (interval.global_batch and interval.global_batch.value) == batch_size
    ]
    measurement = _measure_steady_state(selected, len(intervals), library)
    return replace(measurement, settings={"batch.global": batch} if batch else {})


def _subtract_first_step(
    first: tuple[int, _LogInterval], second: tuple[int, _LogInterval]
) -> _LogInterval:
    """Return Megatron's second interval without the job's first step.

    Megatron also logs the first step, off its schedule, and does not reset the timer there.
    """
    (first_step, start_up), (step, interval) = first, second
    num_steps = step - first_step
    if num_steps < 1 or first_step % num_steps == 0:
        return interval
    step_time = ((num_steps + 1) * interval.step_time - start_up.step_time) / num_steps
    return interval._replace(step_time=step_time) if step_time > 0 else interval


def _measure_steady_state(
    intervals: Sequence[_LogInterval], num_logged: int, library: str
) -> RunMeasurement:
    """Return the median step time after warm-up, excluding evaluations and checkpoints."""
    # The first interval includes start-up and compilation.
    after_first = intervals[1:]
    if not after_first:
        raise UnusableMeasurementError(
            "has only one logged step, which includes the warm-up",
            "log more steps, or give the step time itself, such as '4.1 s'",
        )
    uninterrupted_times = [interval.step_time for interval in after_first if not interval.has_pause]
    times = uninterrupted_times or [interval.step_time for interval in after_first]
    warmup_threshold = _WARMUP_FACTOR * median(times[len(times) // 2 :])
    times = times[next(k for k, time in enumerate(times) if time <= warmup_threshold) :]
    notes = ["every logged interval follows an evaluation or a checkpoint"] * (
        not uninterrupted_times
    )
    if len(after_first) == 1:
        notes.append("only one interval follows the first step, and may include the warm-up")
    return RunMeasurement(
        step_time=median(times),
        origin=f"{library} log, median of {len(times)} of {num_logged} logged intervals",
        notes=tuple(notes),
    )


def _measure_from_summary(log_history: Sequence[Mapping[str, Any]]) -> RunMeasurement:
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
    return RunMeasurement(
        step_time=(runtime - eval_time) / num_steps,
        origin=f"Hugging Face Trainer summary, mean of {num_steps:.0f} steps",
        notes=(note,),
    )


def _mesh_size(named_dims: str | None, listed_dims: str | None) -> int:
    """Return the GPU count of a torchtitan mesh. EP reuses other dimensions' GPUs."""
    dim_pattern = r"\b(?:pp|dp_replicate|dp_shard|cp|tp)=(\d+)"
    sizes = (
        re.findall(dim_pattern, named_dims) if named_dims else re.findall(r"\d+", listed_dims or "")
    )
    return prod(map(int, sizes))


def _parse_int(digits: str) -> int:
    return int(digits.replace(",", ""))
