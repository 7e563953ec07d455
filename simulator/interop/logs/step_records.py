"""The step times and settings that the readers take from single lines of a log."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Seconds


class LoggedSetting(NamedTuple):
    """A job setting and the log line that states it."""

    value: int
    line_number: int = 1


class StepSize(NamedTuple):
    """The work of one step, which converts a logged throughput to a step time.

    Fields:
        num_samples: In the global batch.
        num_microbatches: Of each data-parallel rank.
    """

    num_samples: int
    tokens_per_gpu: float
    num_microbatches: int


class LogInterval(NamedTuple):
    """The training steps between two consecutive log lines, with their mean step time.

    Fields:
        step: The number of the last of them.
        has_pause: Whether they include an evaluation or a checkpoint.
        global_batch: The global batch size, if the line states it.
        num_microbatches: Those that the timer counted in a step, or 0 if the line does not say.
    """

    step: int
    step_time: Seconds
    has_pause: bool = False
    global_batch: LoggedSetting | None = None
    num_microbatches: int = 0


class ClockReading(NamedTuple):
    """The time since the start of training, in whole seconds, after some step.

    Fields:
        ends_pause: Whether it was read after an evaluation, and not right after the step.
    """

    step: int
    elapsed: Seconds
    ends_pause: bool = False
