"""Step times in the logs of Megatron-LM, torchtitan and the Hugging Face Trainer.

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

from rehearsal.calibration.from_run.measurement import Measurement, Stated, UnusableError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes, Ratio, Seconds, parse_quantity

_NUMBER = r"\d+(?:\.\d+)?(?:[eE][+-]?\d+)?"
_COLOUR = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_MEGATRON = re.compile(rf"iteration +(\d+)/.*?elapsed time per iteration \((ms|s)\): *({_NUMBER})")
_MEGATRON_BATCH = re.compile(r"global batch size: *(\d+)")
_MEGATRON_MEMORY = re.compile(rf"memory \(MB\).*max reserved: *({_NUMBER})")
_TITAN = re.compile(r"(?<!validate )step: *(\d+) .*?\b[tw]ps: *(\d[\d,]*)")
_TITAN_MEMORY = re.compile(rf"memory: *({_NUMBER})GiB")
_TITAN_MESH = re.compile(r"device mesh with (?:parallelism: (.*)|\[.*\], (\[[\d, ]+\]))")
_BAR = re.compile(rf"\| *(\d+)/(\d+) \[(\d+(?::\d\d)+)<[^,]*, *({_NUMBER})(s/it|it/s)")
_OTHER_BAR = re.compile(r"(?i)loading|fetching|tokeniz|generating|writing|map\b")
_TRAINER = re.compile(rf"'(train_runtime|train_steps_per_second|eval_runtime)': '?({_NUMBER})")
_PAUSE = re.compile(
    r"(?i)saving (?:\S+ ){0,3}checkpoint|validation loss|validate step"
    r"|running evaluation|'eval_runtime'"
)
_SETTINGS = {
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
_SETTING = {key: re.compile(pattern) for key, pattern in _SETTINGS.items()}
_ANY_SETTING = re.compile(r"\.\.\. \d|size|sequence length|tokens per train")
_SOCKETS = re.compile(r"Using network Socket|via NET/Socket")
_LONGEST_LINE = 2000  # characters that are searched
_WARM: Ratio = 1.1  # times the later steps' median, above which a run still warms up
_STALL: Ratio = 1.5  # times the usual step, above which something else ran too
_MIB, _GIB = (parse_quantity(f"1 {unit}", "B") for unit in ("MiB", "GiB"))


class _Interval(NamedTuple):
    """The steps that one line of a log covers.

    Fields:
        time: per step [s].
        is_paused: whether an evaluation or a checkpoint fell among them.
        batch: global batch size, if the line states it.
    """

    time: Seconds
    is_paused: bool = False
    batch: Stated | None = None


class _Tick(NamedTuple):
    """One update of a tqdm bar; `elapsed` is in whole seconds, `time` smoothed [s]."""

    step: int
    elapsed: Seconds
    time: Seconds


@dataclass(slots=True)
class _Log:
    """What has been read so far; of a step that several ranks print, the first line."""

    tokens_per_gpu: float
    library: str = ""
    intervals: dict[int, _Interval] = field(default_factory=dict)
    bars: dict[int, dict[int, _Tick]] = field(default_factory=lambda: defaultdict(dict))
    trainer: list[dict[str, float]] = field(default_factory=list)
    settings: dict[str, Stated] = field(default_factory=dict)
    reserved: Bytes = 0.0
    is_paused: bool = False
    has_sockets: bool = False

    def read(self, line: str, number: int) -> None:
        if found := _MEGATRON.search(line):
            time = parse_quantity(f"{found[3]} {found[2]}", "s")
            batch = _MEGATRON_BATCH.search(line)
            stated = Stated(int(batch[1]), number) if batch else None
            self._add("Megatron-LM", int(found[1]), time, stated)
        elif found := _TITAN.search(line):
            if rate := _whole(found[2]):
                self._add("torchtitan", int(found[1]), self.tokens_per_gpu / rate)
            if memory := _TITAN_MEMORY.search(line):
                self.reserved = max(self.reserved, float(memory[1]) * _GIB)
        elif found := _MEGATRON_MEMORY.search(line):
            self.reserved = max(self.reserved, float(found[1]) * _MIB)
        elif found := _TITAN_MESH.search(line):
            self.settings["cluster"] = Stated(_mesh_size(*found.groups()), number)
        else:
            self._read_other(line, number)

    def _read_other(self, line: str, number: int) -> None:
        bar = _BAR.search(line)
        if bar and float(bar[4]) and not _OTHER_BAR.search(line, 0, bar.start()):
            clock = reversed(bar[3].split(":"))
            elapsed = sum(int(part) * 60**place for place, part in enumerate(clock))
            time = float(bar[4]) ** (1 if bar[5] == "s/it" else -1)
            step = int(bar[1])
            self.bars[int(bar[2])].setdefault(step, _Tick(step, elapsed, time))
        if metrics := _TRAINER.findall(line):
            entry = {name: float(value) for name, value in metrics}
            self.trainer += [entry] * (entry not in self.trainer[-1:])
        self.is_paused |= bool(_PAUSE.search(line))
        self.has_sockets |= bool(_SOCKETS.search(line))
        for key, pattern in _SETTING.items() if _ANY_SETTING.search(line) else ():
            if found := pattern.search(line):
                self.settings[key] = Stated(_whole(found[found.lastindex or 1]), number)

    def _add(self, library: str, step: int, time: Seconds, batch: Stated | None = None) -> None:
        if step not in self.intervals and 0 < time < inf:
            self.intervals[step] = _Interval(time, self.is_paused, batch)
            self.library, self.is_paused = library, False


def read_log(lines: Iterable[str], plan: Plan) -> Measurement:
    """The steady state of a training log.

    Args:
        lines: of the log, with any colour codes and rank prefixes.
        plan: of the job; torchtitan logs tokens per second instead of a time.

    Raises:
        UnusableError: it has no step time after the warm-up.
    """
    tokens = plan.batch.global_ * plan.build_model().tokens_per_sample
    log = _Log(tokens / plan.world_size)
    for number, line in enumerate(lines, start=1):
        for part in line.split("\r"):  # tqdm redraws its bar
            log.read(_COLOUR.sub("", part[:_LONGEST_LINE]), number)
    if log.intervals:
        found = _of_intervals(list(log.intervals.values()), log.library, plan)
    elif ticks := _training_bar(log.bars.values()):
        found = _of_bar(ticks)
    elif any("train_steps_per_second" in entry for entry in log.trainer):
        found = _of_summary(log.trainer)
    else:
        raise UnusableError(
            "has no step times",
            "allowed: a log of Megatron-LM (elapsed time per iteration), torchtitan"
            " (tps) or the Hugging Face Trainer (tqdm bar, train_runtime), a"
            " trainer_state.json, a profiler trace, or the JSON of `simulate run`",
        )
    notes = found.notes
    if log.has_sockets and plan.cluster.nodes > 1:
        notes += ("NCCL reports that it uses TCP sockets between nodes, not RDMA",)
    # torchtitan logs one pipeline stage, which need not be the fullest.
    is_partial = log.library == "torchtitan" and plan.parallelism.pipeline > 1
    return replace(
        found,
        reserved=None if is_partial else log.reserved or None,
        settings={**log.settings, **found.settings},
        notes=notes,
    )


def read_trainer_state(state: Mapping[str, Any]) -> Measurement:
    """The step time in a `trainer_state.json`.

    Raises:
        UnusableError: it has none, as in most checkpoints.
    """
    history = state["log_history"]
    # With include_num_input_tokens_seen, every entry has the time so far.
    timed = [each for each in history if "train_runtime" in each and "loss" in each]
    evaluated = [each["step"] for each in history if "eval_runtime" in each]
    saves = state.get("save_steps") or inf
    intervals = [
        _Interval(
            (after["train_runtime"] - before["train_runtime"]) / (after["step"] - before["step"]),
            any(before["step"] <= step < after["step"] for step in evaluated)
            or (after["step"] - 1) // saves > (before["step"] - 1) // saves,
        )
        for before, after in pairwise([{"step": 0, "train_runtime": 0.0}, *timed])
        if after["step"] > before["step"]
    ]
    if len(intervals) > 1:
        found = _steady(intervals, len(intervals), "Hugging Face Trainer")
    elif any("train_steps_per_second" in entry for entry in history):
        found = _of_summary(history)
    else:
        raise UnusableError(
            "has no train_runtime",
            "call trainer.save_state() after training, or pass the console log",
        )
    micro = state.get("train_batch_size")
    return replace(found, settings={"batch.micro": Stated(micro)} if micro else {})


def _of_intervals(logged: Sequence[_Interval], library: str, plan: Plan) -> Measurement:
    """The steps at the plan's batch size, or else at the last one of a ramp-up."""
    batches = {each.batch.value: each.batch for each in logged if each.batch}
    batch = batches.get(plan.batch.global_, logged[-1].batch)
    size = batch and batch.value
    chosen = [each for each in logged if (each.batch and each.batch.value) == size]
    found = _steady(chosen, len(logged), library)
    return replace(found, settings={"batch.global": batch} if batch else {})


def _steady(intervals: Sequence[_Interval], logged: int, library: str) -> Measurement:
    """Median of the intervals after the warm-up that hold nothing but training."""
    later = intervals[1:]
    if not later:
        raise UnusableError(
            "has only one logged step, which includes the warm-up",
            "log more steps, or give the step time itself, such as '4.1 s'",
        )
    clean = [each.time for each in later if not each.is_paused]
    times = clean or [each.time for each in later]
    limit = _WARM * median(times[len(times) // 2 :])
    times = times[next(k for k, time in enumerate(times) if time <= limit) :]
    note = "every logged interval follows an evaluation or a checkpoint"
    return Measurement(
        step_time=median(times),
        origin=f"{library} log, median of {len(times)} of {logged} logged intervals",
        notes=() if clean else (note,),
    )


def _training_bar(bars: Iterable[Mapping[int, _Tick]]) -> list[_Tick]:
    """The bar that ran longest, since evaluations run within the training's."""
    ticks = ([bar[step] for step in sorted(bar)] for bar in bars)
    usable = (each for each in ticks if len(each) > 1)
    return max(usable, key=lambda each: each[-1].elapsed, default=[])


def _of_bar(ticks: Sequence[_Tick]) -> Measurement:
    """The rate that tqdm shows, within the limits that its clock sets.

    The rate is a moving average, which remembers the warm-up and every evaluation. The
    clock does not, but shows whole seconds.
    """
    spans = [(b.step - a.step, b.elapsed - a.elapsed) for a, b in pairwise(ticks)]
    shown = median(tick.time for tick in ticks[len(ticks) // 2 :])
    usual = min(shown, median((time + 1) / steps for steps, time in spans))
    is_clean = [time <= _STALL * usual * steps + 1 for steps, time in spans]
    clean = [span for span, holds in zip(spans, is_clean, strict=True) if holds]
    steps, time = (sum(span[k] for span in clean) for k in (0, 1))
    # Rounding errors cancel within a stretch of clean steps, and are 1 s at most.
    stretches = sum(b and not a for a, b in pairwise([False, *is_clean]))
    if not steps:
        raise UnusableError("has a progress bar without steady steps", "log more steps")
    slack = stretches**0.5
    return Measurement(
        step_time=min(max(shown, (time - slack) / steps), (time + slack) / steps),
        origin=f"tqdm bar, {steps} of {ticks[-1].step} steps",
    )


def _of_summary(entries: Sequence[Mapping[str, Any]]) -> Measurement:
    """The Trainer's mean over the whole run, without the evaluations within it."""
    last = max(k for k, each in enumerate(entries) if "train_steps_per_second" in each)
    summary = entries[last]
    runtime = summary["train_runtime"]
    steps = summary.get("step") or runtime * summary["train_steps_per_second"]
    evaluating = sum(each.get("eval_runtime", 0.0) for each in entries[:last])
    if not steps or runtime <= evaluating:
        raise UnusableError("has a train_runtime without training steps", "")
    note = (
        "train_runtime includes warm-up and checkpoints, and is wrong for a resumed"
        " run; a console log with the progress bar is more exact"
    )
    return Measurement(
        step_time=(runtime - evaluating) / steps,
        origin=f"Hugging Face Trainer summary, mean of {steps:.0f} steps",
        notes=(note,),
    )


def _mesh_size(named: str | None, listed: str | None) -> int:
    """GPUs of a torchtitan mesh; expert parallelism reuses those of other axes."""
    axes = r"\b(?:pp|dp_replicate|dp_shard|cp|tp)=(\d+)"
    sizes = re.findall(axes, named) if named else re.findall(r"\d+", listed or "")
    return prod(map(int, sizes))


def _whole(digits: str) -> int:
    return int(digits.replace(",", ""))
