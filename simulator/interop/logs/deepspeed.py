"""Read the throughput that DeepSpeed's engine logs. `trainer.py` reads its printed config.

Source: DeepSpeed's `ThroughputTimer`, before and after pull request 2603 of December 2022. The
earlier timer ran for one micro-batch, and the later one adds up those of a step.
"""

from __future__ import annotations

import re

from rehearsal.simulator.interop.logs.lines import NUMBER
from rehearsal.simulator.interop.logs.step_records import LogInterval, StepSize
from rehearsal.units import parse_quantity

NAME = "DeepSpeed"

_THROUGHPUT = re.compile(
    r"(?:(?:micro_step=(?P<micro_step>\d+)/)?global_step=(?P<step>\d+)|\d/(?P<count>\d+)), "
    rf"(?:RunningAvg)?SamplesPerSec=(?P<mean>{NUMBER}|-inf)"
    rf"(?:, CurrSamplesPerSec=(?P<current>{NUMBER}))?"
)


def parse_interval(text: str, size: StepSize) -> LogInterval | None:
    """Return the step whose throughput a line reports, if it does."""
    match = _THROUGHPUT.search(text) if "SamplesPerSec=" in text else None
    if not match:
        return None
    rate = match["current"] or match["mean"]
    if match["count"] and size.num_microbatches > 1:
        # The current rate is that of one micro-batch, with or without the optimizer step.
        rate = match["mean"]
    if rate == "-inf" or not (samples_per_s := parse_quantity(rate, "1")):
        return None
    step = int(match["step"] or match["count"])
    interval = LogInterval(step, size.num_samples / samples_per_s)
    # The count of micro-steps starts again with each epoch.
    if match["micro_step"] and step and "epoch=0/" in text:
        return interval._replace(num_microbatches=int(match["micro_step"]) // step)
    return interval
