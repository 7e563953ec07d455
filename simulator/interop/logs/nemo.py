"""Read the step times that NeMo logs, in lines of their own or after a progress bar.

Source: NeMo 1.23 and 2.3, `TimingCallback`, `CustomProgressBar`, `MegatronProgressBar` and
`ProgressPrinter`.
"""

from __future__ import annotations

import re

from rehearsal.simulator.interop.logs.lines import NUMBER, LogLine
from rehearsal.simulator.interop.logs.step_records import LoggedSetting, LogInterval
from rehearsal.units import Seconds, parse_quantity

NAME = "NeMo"

_MEGATRON_METRIC = re.compile(r"reduced_train_loss|consumed_samples")
_BAR_WITHOUT_RATE = re.compile(r"\d \[[\d:]+<[\d:?]+(?:\]|, [a-z])")
_IS = r"""["']?(?:=|: *)"""
_STEP_TIME = re.compile(rf"train_step_timing(?: in s)?{_IS}({NUMBER})")
_GLOBAL_STEP = re.compile(rf"global_step{_IS}({NUMBER})")
_POSITION = re.compile(r"[Ee]poch (\d+)(?:/\d+)?\b.{0,200}?(?<![\d/])(\d+)/(\d+)")
# A bar rounds a number if that makes it shorter, and then writes an exponent.
_GLOBAL_BATCH = re.compile(rf"global_batch_size{_IS}(\d+)(?:\.0*)?(?=\s*[|,\]}}]| \w)")


def is_megatron_bar(text: str) -> bool:
    """Return whether a line of Lightning's bar is of a Megatron model, whose batch is a step."""
    return bool(_MEGATRON_METRIC.search(text) or _BAR_WITHOUT_RATE.search(text))


def parse_global_step(text: str) -> int | None:
    """Return the number of optimizer steps among the metrics of a line, if it has it."""
    match = _GLOBAL_STEP.search(text)
    return int(float(match[1])) if match else None


def parse_timer(text: str) -> Seconds | None:
    """Return the time of one of Lightning's batches, which may be a step or a micro-batch."""
    match = _STEP_TIME.search(text)
    return parse_quantity(f"{match[1]} s", "s") if match else None


def parse_interval(line: LogLine) -> LogInterval | None:
    """Return the step whose time a line reports, if it does."""
    if (step_time := parse_timer(line.text)) is None:
        return None
    step = parse_global_step(line.text)
    if step is None:
        step = _locate_step(line)
    batch = _GLOBAL_BATCH.search(line.text)
    return LogInterval(
        step=step,
        step_time=step_time,
        global_batch=LoggedSetting(int(batch[1]), line.number) if batch else None,
    )


def _locate_step(line: LogLine) -> int:
    """Return a number that grows with the steps of a run, from the epoch and the place in it."""
    if not (position := _POSITION.search(line.text)):
        return line.number
    epoch, count, total = map(int, position.groups())
    return epoch * (total + 1) + count
