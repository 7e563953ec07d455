"""Parse step times from Megatron-LM, torchtitan and Hugging Face Trainer logs.

Source: NVIDIA/Megatron-LM, `training_log` and `report_memory`; pytorch/torchtitan,
`MetricsProcessor.log`; huggingface/transformers, `Trainer.log` and `ProgressCallback`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import inf, prod
from statistics import median
from typing import Any, NamedTuple

from rehearsal.calibration.from_run.measurement import (
    LoggedSetting,
    RunMeasurement,
    UnusableMeasurementError,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.topologies.units import Bytes, Ratio, Seconds, parse_quantity

_NUMBER = r"\d+(?:\.\d+)?(?:[eE][+-]?\d+)?"
_ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_MEGATRON_STEP = re.compile(
    rf"iteration +(\d+)/.*?elapsed time per iteration \((ms|s)\): *({_NUMBER})"
)
_MEGATRON_BATCH = re.compile(r"global batch size: *(\d+)")
_MEGATRON_MEMORY = re.compile(rf"memory \(MB\).*max reserved: *({_NUMBER})")
_TITAN_STEP = re.compile(r"(?<!validate )step: *(\d+) .*?\b[tw]ps: *(\d[\d,]*)")
_TITAN_MEMORY = re.compile(rf"memory: *({_NUMBER})GiB")
_TITAN_MESH = re.compile(r"device mesh with (?:parallelism: (.*)|\[.*\], (\[[\d, ]+\]))")
_TQDM_BAR = re.compile(rf"\| *(\d+)/(\d+) \[(\d+(?::\d\d)+)<[^,]*, *({_NUMBER})(s/it|it/s)")
_NON_TRAINING_BAR = re.compile(r"(?i)loading|fetching|tokeniz|generating|writing|map\b")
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
_MAX_LINE_LENGTH = 2000  # the rest of a line is ignored
_WARMUP_FACTOR: Ratio = 1.1  # early steps this much slower than later ones are warm-up
_STALL_FACTOR: Ratio = 1.5  # steps this much slower than typical include other work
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


class _TqdmUpdate(NamedTuple):
    """One tqdm update. `elapsed` is in whole seconds; `step_time` is smoothed [s]."""

    step: int
    elapsed: Seconds
    step_time: Seconds


@dataclass(slots=True)
class _LogParser:
    """Collects step times and job settings from a training log, line by line."""

    tokens_per_gpu: float
    library: str = ""
    intervals: dict[int, _LogInterval] = field(default_factory=dict)
    bars: dict[int, dict[int, _TqdmUpdate]] = field(default_factory=lambda: defaultdict(dict))
    trainer_metrics: list[dict[str, float]] = field(default_factory=list)
    settings: dict[str, LoggedSetting] = field(default_factory=dict)
    peak_reserved_bytes: Bytes = 0.0
    has_pause: bool = False
    uses_tcp_sockets: bool = False

    def parse_line(self, line: str, line_number: int) -> None:
        if match := _MEGATRON_STEP.search(line):
            step_time = parse_quantity(f"{match[3]} {match[2]}", "s")
            batch_match = _MEGATRON_BATCH.search(line)
            global_batch = LoggedSetting(int(batch_match[1]), line_number) if batch_match else None
            self._add_interval("Megatron-LM", int(match[1]), step_time, global_batch)
        elif match := _TITAN_STEP.search(line):
            if tokens_per_s := _parse_int(match[2]):
                self._add_interval("torchtitan", int(match[1]), self.tokens_per_gpu / tokens_per_s)
            if memory_match := _TITAN_MEMORY.search(line):
                self.peak_reserved_bytes = max(
                    self.peak_reserved_bytes, float(memory_match[1]) * _GIB
                )
        elif match := _MEGATRON_MEMORY.search(line):
            self.peak_reserved_bytes = max(self.peak_reserved_bytes, float(match[1]) * _MIB)
        elif match := _TITAN_MESH.search(line):
            self.settings["cluster"] = LoggedSetting(_mesh_size(*match.groups()), line_number)
        else:
            self._parse_other_line(line, line_number)

    def _parse_other_line(self, line: str, line_number: int) -> None:
        bar = _TQDM_BAR.search(line)
        if bar and float(bar[4]) and not _NON_TRAINING_BAR.search(line, 0, bar.start()):
            clock_fields = reversed(bar[3].split(":"))
            elapsed = sum(int(digits) * 60**power for power, digits in enumerate(clock_fields))
            step_time = float(bar[4]) ** (1 if bar[5] == "s/it" else -1)
            step = int(bar[1])
            self.bars[int(bar[2])].setdefault(step, _TqdmUpdate(step, elapsed, step_time))
        if metrics := _HF_TRAINER_METRIC.findall(line):
            line_metrics = {name: float(value) for name, value in metrics}
            # Skip repeats, which every rank may print.
            self.trainer_metrics += [line_metrics] * (line_metrics not in self.trainer_metrics[-1:])
        self.has_pause |= bool(_EVAL_OR_CHECKPOINT.search(line))
        self.uses_tcp_sockets |= bool(_NCCL_SOCKETS.search(line))
        for key, pattern in _SETTING_REGEXES.items() if _ANY_SETTING.search(line) else ():
            if match := pattern.search(line):
                self.settings[key] = LoggedSetting(
                    _parse_int(match[match.lastindex or 1]), line_number
                )

    def _add_interval(
        self, library: str, step: int, step_time: Seconds, global_batch: LoggedSetting | None = None
    ) -> None:
        if step not in self.intervals and 0 < step_time < inf:
            self.intervals[step] = _LogInterval(step_time, self.has_pause, global_batch)
            self.library, self.has_pause = library, False


def parse_log(lines: Iterable[str], plan: ResolvedPlan) -> RunMeasurement:
    """Extract the steady-state step time from a training log.

    Args:
        lines: May contain colour codes and rank prefixes.
        plan: Converts torchtitan's tokens per second to a step time.

    Raises:
        UnusableMeasurementError: The log has no step time after the warm-up.
    """
    tokens_per_step = plan.batch.global_ * plan.built_model.tokens_per_sample
    parser = _LogParser(tokens_per_step / plan.world_size)
    for line_number, line in enumerate(lines, start=1):
        # Truncating bounds the time that the regular expressions can take.
        for line_part in line.split("\r"):  # tqdm redraws its bar
            parser.parse_line(_ANSI_ESCAPE.sub("", line_part[:_MAX_LINE_LENGTH]), line_number)
    if parser.intervals:
        measurement = _measure_from_intervals(list(parser.intervals.values()), parser.library, plan)
    elif updates := _find_training_bar(parser.bars.values()):
        measurement = _measure_from_tqdm(updates)
    elif any("train_steps_per_second" in entry for entry in parser.trainer_metrics):
        measurement = _measure_from_summary(parser.trainer_metrics)
    else:
        raise UnusableMeasurementError(
            "has no step times",
            "allowed: a log of Megatron-LM (elapsed time per iteration), torchtitan"
            " (tps) or the Hugging Face Trainer (tqdm bar, train_runtime), a"
            " trainer_state.json, a profiler trace, or the JSON of `simulate run`",
        )
    notes = measurement.notes
    if parser.uses_tcp_sockets and plan.cluster.nodes > 1:
        notes += ("NCCL reports that it uses TCP sockets between nodes, not RDMA",)
    # torchtitan logs one pipeline stage, which may not have the peak memory.
    is_partial = parser.library == "torchtitan" and plan.parallelism.pipeline > 1
    return replace(
        measurement,
        reserved_bytes=None if is_partial else parser.peak_reserved_bytes or None,
        settings={**parser.settings, **measurement.settings},
        notes=notes,
    )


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
        if after["step"] > before["step"]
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
    intervals: Sequence[_LogInterval], library: str, plan: ResolvedPlan
) -> RunMeasurement:
    """Measure the step time from the log intervals with the plan's global batch size.

    If none has it, use the last logged batch size.
    """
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
    note = "every logged interval follows an evaluation or a checkpoint"
    return RunMeasurement(
        step_time=median(times),
        origin=f"{library} log, median of {len(times)} of {num_logged} logged intervals",
        notes=() if uninterrupted_times else (note,),
    )


def _find_training_bar(bars: Iterable[Mapping[int, _TqdmUpdate]]) -> list[_TqdmUpdate]:
    """Return the updates of the longest-running tqdm bar, which is the training loop's."""
    sorted_bars = ([bar[step] for step in sorted(bar)] for bar in bars)
    usable = (updates for updates in sorted_bars if len(updates) > 1)
    return max(usable, key=lambda updates: updates[-1].elapsed, default=[])


def _measure_from_tqdm(updates: Sequence[_TqdmUpdate]) -> RunMeasurement:
    """Estimate the step time from tqdm's displayed rate, clamped by its elapsed time.

    The rate is a moving average, so it is biased by the warm-up and by evaluations. The clock is
    unbiased, but shows only whole seconds.
    """
    spans = [(b.step - a.step, b.elapsed - a.elapsed) for a, b in pairwise(updates)]
    displayed_time = median(update.step_time for update in updates[len(updates) // 2 :])
    typical_time = min(
        displayed_time, median((elapsed + 1) / num_steps for num_steps, elapsed in spans)
    )
    is_clean = [
        elapsed <= _STALL_FACTOR * typical_time * num_steps + 1 for num_steps, elapsed in spans
    ]
    clean_spans = [span for span, keep in zip(spans, is_clean, strict=True) if keep]
    num_steps, elapsed = (sum(span[k] for span in clean_spans) for k in (0, 1))
    # Rounding errors cancel within a segment of clean steps, leaving at most 1 s.
    num_segments = sum(b and not a for a, b in pairwise([False, *is_clean]))
    if not num_steps:
        raise UnusableMeasurementError("has a progress bar without steady steps", "log more steps")
    max_clock_error = num_segments**0.5
    return RunMeasurement(
        step_time=min(
            max(displayed_time, (elapsed - max_clock_error) / num_steps),
            (elapsed + max_clock_error) / num_steps,
        ),
        origin=f"tqdm bar, {num_steps} of {updates[-1].step} steps",
    )


def _measure_from_summary(log_history: Sequence[Mapping[str, Any]]) -> RunMeasurement:
    """Return the Hugging Face Trainer's mean step time over the run, minus evaluations."""
    summary_index = max(
        k for k, entry in enumerate(log_history) if "train_steps_per_second" in entry
    )
    summary = log_history[summary_index]
    runtime = summary["train_runtime"]
    num_steps = summary.get("step") or runtime * summary["train_steps_per_second"]
    eval_time = sum(entry.get("eval_runtime", 0.0) for entry in log_history[:summary_index])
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
