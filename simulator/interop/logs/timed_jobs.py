"""Split a log into its training loops, each with its step times, memory and settings.

A file may hold several jobs, as a scheduler's output does after a restart or a sweep. A job ends
where the next one states its settings, or where the step count goes back.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from rehearsal.simulator.interop.logs import (
    deepspeed,
    llama_factory,
    megatron,
    nemo,
    torchtitan,
    trainer,
)
from rehearsal.simulator.interop.logs.lines import LogLine, compile_count, iter_lines, parse_counts
from rehearsal.simulator.interop.logs.progress_bars import ProgressBars
from rehearsal.simulator.interop.logs.step_records import (
    ClockReading,
    LoggedSetting,
    LogInterval,
    StepSize,
)
from rehearsal.units import Bytes, Ratio, Seconds

_EVALUATION_OR_CHECKPOINT = re.compile(
    r"saving (?:\S+ ){0,3}checkpoint|validation loss|validate step"
    f"|{trainer.EVALUATION_START}|{trainer.EVALUATION_END}",
    re.IGNORECASE,
)
_NCCL_SOCKETS = re.compile(r"Using network Socket|via NET/Socket")
_LIGHTNING_SETTINGS = {"cluster": compile_count("processes registered. Starting with")}
_STEP_TIMERS = (nemo.NAME, deepspeed.NAME)  # they time a step alone, without the pause before it
_SAME_TIME_RATIO: Ratio = 1.05  # between two ranks, or two runs of one job
_MAX_LINE_LENGTH = 2000  # bounds the time that the regular expressions can take


@dataclass(slots=True)
class TimedJob:
    """The step times and settings that one job has logged.

    Fields:
        line_number: Where its part of the log starts.
        intervals: By the library that logged them, and then by their last step.
        last_steps: By library and rank.
        clock: The rows of LLaMA-Factory.
        runtimes: Trainer's metrics that time the training or an evaluation, each with its line.
        settings: By plan key.
        has_started: Whether Trainer has announced the training loop.
        has_pause: Whether an evaluation or a checkpoint follows the last interval.
    """

    line_number: int = 1
    intervals: dict[str, dict[int, LogInterval]] = field(default_factory=dict)
    last_steps: dict[tuple[str, str], int] = field(default_factory=dict)
    clock: list[ClockReading] = field(default_factory=list)
    bars: ProgressBars = field(default_factory=ProgressBars)
    runtimes: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    settings: dict[str, LoggedSetting] = field(default_factory=dict)
    peak_reserved_bytes: Bytes = 0.0
    has_started: bool = False
    has_pause: bool = False
    uses_tcp_sockets: bool = False


def read_timed_jobs(text: str, size: StepSize) -> list[TimedJob]:
    """Return the jobs in a log, whose throughputs `size` converts to step times.

    Raises:
        OverflowError, UnitError: A step time is out of range.
    """
    parser = _JobParser(size)
    for line in iter_lines(text):
        parser.parse_line(LogLine(line.number, line.rank, line.text[:_MAX_LINE_LENGTH]))
    for job in parser.jobs:
        # DeepSpeed counts replicas. Under model parallelism, Megatron states the GPUs too.
        if replicas := job.settings.pop("parallelism.data", None):
            job.settings.setdefault("cluster", replicas)
    return parser.jobs


def times_agree(step_times: Sequence[Seconds]) -> bool:
    """Return whether step times are close enough to be measurements of the same job."""
    return max(step_times) <= _SAME_TIME_RATIO * min(step_times)


@dataclass(slots=True)
class _JobParser:
    """Passes each line to the readers of the formats, and assigns what they find to a job."""

    size: StepSize
    jobs: list[TimedJob] = field(default_factory=lambda: [TimedJob()])
    # NCCL reports its transport before or after a job's settings, but before its steps.
    has_seen_sockets: bool = False

    def parse_line(self, line: LogLine) -> None:
        if interval := megatron.parse_interval(line):
            self._add_interval(megatron.NAME, interval, line)
        elif interval := nemo.parse_interval(line):  # it may log a `tps` too, like torchtitan
            self._add_interval(nemo.NAME, interval, line)
            self.jobs[-1].bars.parse_line(line.text, line.number)  # it shows what the timer counts
        elif reading := llama_factory.parse_reading(line.text):
            self._add_reading(reading, line.number)
        elif step := torchtitan.parse_step(line.text, self.size.tokens_per_gpu):
            interval, reserved_bytes = step
            self._add_interval(torchtitan.NAME, interval, line)
            self._add_memory(reserved_bytes)
        elif reserved_bytes := megatron.parse_reserved_bytes(line.text):
            self._add_memory(reserved_bytes)
        else:
            self._parse_message(line.text, line.number)
            # It may follow a bar on the same line.
            if interval := deepspeed.parse_interval(line.text, self.size):
                self._add_interval(deepspeed.NAME, interval, line)

    def _parse_message(self, text: str, line_number: int) -> None:
        if trainer.TRAINING_START in text:
            self._get_starting_job(line_number).has_started = True
        # DeepSpeed prints its config like Megatron's arguments, so it must come first.
        settings = (
            trainer.parse_settings(text)
            or megatron.parse_settings(text)
            or torchtitan.parse_settings(text)
            or parse_counts(text, _LIGHTNING_SETTINGS)
        )
        for key, value in settings.items():
            self._get_starting_job(line_number).settings[key] = LoggedSetting(value, line_number)
        job = self.jobs[-1]
        has_bar = job.bars.parse_line(text, line_number)
        runtimes = trainer.parse_runtimes(text)
        # Skip repeats, which every rank may print.
        if runtimes and not (job.runtimes and runtimes == job.runtimes[-1][1]):
            job.runtimes.append((line_number, runtimes))
        job.has_pause |= bool(_EVALUATION_OR_CHECKPOINT.search(text))
        self.has_seen_sockets |= bool(_NCCL_SOCKETS.search(text))
        if has_bar or runtimes:
            self._assign_sockets()

    def _get_starting_job(self, line_number: int) -> TimedJob:
        """Return the job that a start-up message belongs to: a new one after any timing."""
        job = self.jobs[-1]
        if job.intervals or job.clock or job.bars.bars or job.runtimes:
            self.jobs.append(TimedJob(line_number))
            if not (job.intervals or job.clock or job.has_started or job.runtimes):
                # Its bars may be of set-up work, between two messages of one start-up.
                self.jobs[-1].settings = dict(job.settings)
                self.jobs[-1].uses_tcp_sockets = job.uses_tcp_sockets
        return self.jobs[-1]

    def _add_interval(self, library: str, interval: LogInterval, line: LogLine) -> None:
        if not 0 < interval.step_time < inf:
            return
        job = self.jobs[-1]
        # A step count that goes back is a restart, unless a late rank repeats another's line.
        earlier = job.intervals.get(library, {}).get(interval.step)
        is_repeat = earlier and times_agree([earlier.step_time, interval.step_time])
        if interval.step < job.last_steps.get((library, line.rank), 0) and not is_repeat:
            job = TimedJob(line.number)
            self.jobs.append(job)
        job.last_steps[library, line.rank] = interval.step
        intervals = job.intervals.setdefault(library, {})
        if library in _STEP_TIMERS:
            intervals.setdefault(interval.step, interval)
        elif interval.step not in intervals:
            intervals[interval.step] = interval._replace(has_pause=job.has_pause)
            job.has_pause = False
        self._assign_sockets()

    def _add_reading(self, reading: ClockReading, line_number: int) -> None:
        # A later run appends to the file, and a resumed one starts its clock again.
        clock = self.jobs[-1].clock
        if clock and (reading.step < clock[-1].step or reading.elapsed < clock[-1].elapsed):
            self.jobs.append(TimedJob(line_number))
        self.jobs[-1].clock.append(reading)

    def _add_memory(self, reserved_bytes: Bytes) -> None:
        job = self.jobs[-1]
        job.peak_reserved_bytes = max(job.peak_reserved_bytes, reserved_bytes)

    def _assign_sockets(self) -> None:
        """Attribute NCCL's report of sockets to the job that has now begun to run."""
        self.jobs[-1].uses_tcp_sockets |= self.has_seen_sockets
        self.has_seen_sockets = False
