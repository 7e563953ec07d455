"""The step times and settings that the readers take from single lines of a log."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.topologies.units import Seconds


class LoggedSetting(NamedTuple):
    """A job setting and the log line that states it."""

    value: int
    line_number: int = 1


class LogInterval(NamedTuple):
    """The training steps between two consecutive log lines, with their mean step time.

    Fields:
        step: The number of the last of them.
        has_pause: Whether they include an evaluation or a checkpoint.
        global_batch: The global batch size, if the line states it.
    """

    step: int
    step_time: Seconds
    has_pause: bool = False
    global_batch: LoggedSetting | None = None
