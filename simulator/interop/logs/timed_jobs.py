"""Split a log into its training loops, each with its step times, memory and settings.

A file may hold several jobs, as a scheduler's output does after a restart or a sweep. A job ends
where the next one states its settings, or where the step count goes back.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from rehearsal.simulator.interop.logs import megatron, torchtitan, trainer
from rehearsal.simulator.interop.logs.lines import LogLine, iter_lines
from rehearsal.simulator.interop.logs.progress_bars import ProgressBars
from rehearsal.simulator.interop.logs.step_records import LoggedSetting, LogInterval
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_EVALUATION_OR_CHECKPOINT = re.compile(
    r"saving (?:\S+ ){0,3}checkpoint|validation loss|validate step"
    f"|{trainer.EVALUATION_START}|{trainer.EVALUATION_END}",
    re.IGNORECASE,
)
_NCCL_SOCKETS = re.compile(r"Using network Socket|via NET/Socket")
_SAME_TIME_RATIO: Ratio = 1.05  # between two ranks, or two runs of one job
_MAX_LINE_LENGTH = 2000  # bounds the time that the regular expressions can take


@dataclass(slots=True)
class TimedJob:
    """The step times and settings that one job has logged.

    Fields:
        line_number: Where its part of the log starts.
        library: The library that logged `intervals`.
        intervals: By their last step.
        runtimes: Trainer's metrics that time the training or an evaluation, each with its line.
        settings: By plan key.
        has_started: Whether Trainer has announced the training loop.
        has_pause: Whether an evaluation or a checkpoint follows the last interval.
    """

    line_number: int = 1
    library: str = ""
    intervals: dict[int, LogInterval] = field(default_factory=dict)
    last_step_by_rank: dict[str, int] = field(default_factory=dict)
    bars: ProgressBars = field(default_factory=ProgressBars)
    runtimes: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    settings: dict[str, LoggedSetting] = field(default_factory=dict)
    peak_reserved_bytes: Bytes = 0.0
    has_started: bool = False
    has_pause: bool = False
    uses_tcp_sockets: bool = False


def read_timed_jobs(text: str, tokens_per_gpu: float) -> list[TimedJob]:
    """Return the jobs in a log of Megatron-LM, torchtitan or a program with a tqdm bar.

    Args:
        tokens_per_gpu: Per step. It converts torchtitan's throughput to a step time.

    Raises:
        OverflowError, UnitError: A step time is out of range.
    """
    parser = _JobParser(tokens_per_gpu)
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

    tokens_per_gpu: float
    jobs: list[TimedJob] = field(default_factory=lambda: [TimedJob()])
    # NCCL reports its transport before or after a job's settings, but before its steps.
    has_seen_sockets: bool = False

    def parse_line(self, line: LogLine) -> None:
        if interval := megatron.parse_interval(line):
            self._add_interval(megatron.NAME, interval, line)
        elif step := torchtitan.parse_step(line.text, self.tokens_per_gpu):
            interval, reserved_bytes = step
            self._add_interval(torchtitan.NAME, interval, line)
            self._add_memory(reserved_bytes)
        elif reserved_bytes := megatron.parse_reserved_bytes(line.text):
            self._add_memory(reserved_bytes)
        else:
            self._parse_message(line.text, line.number)

    def _parse_message(self, text: str, line_number: int) -> None:
        if trainer.TRAINING_START in text:
            self._get_starting_job(line_number).has_started = True
        # DeepSpeed prints its config like Megatron's arguments, so it must come first.
        settings = (
            trainer.parse_settings(text)
            or megatron.parse_settings(text)
            or torchtitan.parse_settings(text)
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
        if job.intervals or job.bars.bars or job.runtimes:
            self.jobs.append(TimedJob(line_number))
            if not (job.intervals or job.has_started or job.runtimes):
                # Its bars may be of set-up work, between two messages of one start-up.
                self.jobs[-1].settings = dict(job.settings)
                self.jobs[-1].uses_tcp_sockets = job.uses_tcp_sockets
        return self.jobs[-1]

    def _add_interval(self, library: str, interval: LogInterval, line: LogLine) -> None:
        if not 0 < interval.step_time < inf:
            return
        job = self.jobs[-1]
        # A step count that goes back is a restart, unless a late rank repeats another's line.
        earlier = job.intervals.get(interval.step)
        is_repeat = earlier and times_agree([earlier.step_time, interval.step_time])
        if interval.step < job.last_step_by_rank.get(line.rank, 0) and not is_repeat:
            job = TimedJob(line.number)
            self.jobs.append(job)
        job.last_step_by_rank[line.rank] = interval.step
        if interval.step not in job.intervals:
            job.intervals[interval.step] = interval._replace(has_pause=job.has_pause)
            job.library = library
            job.has_pause = False
        self._assign_sockets()

    def _add_memory(self, reserved_bytes: Bytes) -> None:
        job = self.jobs[-1]
        job.peak_reserved_bytes = max(job.peak_reserved_bytes, reserved_bytes)

    def _assign_sockets(self) -> None:
        """Attribute NCCL's report of sockets to the job that has now begun to run."""
        self.jobs[-1].uses_tcp_sockets |= self.has_seen_sockets
        self.has_seen_sockets = False
