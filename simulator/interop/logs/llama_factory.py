"""Read the rows of LLaMA-Factory's `trainer_log.jsonl`.

Source: LLaMA-Factory 0.9, `LogCallback`. Earlier releases write null for the metrics that a row
lacks. The rows of a mere prediction count its batches as steps, and have no metric.
"""

from __future__ import annotations

import re

from rehearsal.simulator.interop.logs.lines import CLOCK, parse_clock
from rehearsal.simulator.interop.logs.step_records import ClockReading

NAME = "LLaMA-Factory"

_STEP = re.compile(r'"current_steps": *"?(\d+)')
_ELAPSED = re.compile(rf'"elapsed_time": *"({CLOCK})(?:\.\d+)?"')
_LOSS = re.compile(r'"loss": *+(?!null)')
_EVALUATION_LOSS = re.compile(r'"(?:eval|predict)_\w*loss": *+(?!null)')


def parse_reading(text: str) -> ClockReading | None:
    """Return the step and the time of a row, if it follows training steps or an evaluation."""
    if not (step := _STEP.search(text)) or not (elapsed := _ELAPSED.search(text)):
        return None
    reading = ClockReading(int(step[1]), parse_clock(elapsed[1]))
    if _LOSS.search(text) and not _EVALUATION_LOSS.search(text):
        return reading
    # An evaluation of several data sets has other metrics, but every Trainer's row has the epoch.
    if _EVALUATION_LOSS.search(text) or '"epoch"' in text:
        return reading._replace(ends_pause=True)
    return None
