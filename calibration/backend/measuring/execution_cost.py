"""What a real run costs: its duration, its progress, and the limit on what is profiled.

The constants were measured with torch 2.13 on a CPU. The start-up time on GPUs is assumed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from math import ceil

from rehearsal.calibration.backend.plan_support.uneven_split import count_blocks_per_rank
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Seconds, parse_quantity

# To start the ranks, connect them and initialize the weights.
_CPU_START_UP_TIME: Seconds = 2.0
_GPU_START_UP_TIME: Seconds = 10.0
_RECORDER_TIME: Seconds = parse_quantity("1.5 ms", "s")  # per operator, like the next
_PROFILER_TIME: Seconds = parse_quantity("4.5 ms", "s")
# The profiler keeps up to 370 kB per operator, and more on a GPU. A step may take 1 GB. A period
# may take only a third of what torch itself does, so that a longer one needs hardly more memory.
_MAX_STEP_OPERATORS = 2_000
_MAX_PERIOD_OPERATORS = 300
# These features add to the events of each operator.
_TP_WEIGHT = 1.5
_RECOMPUTE_WEIGHT = 1.5
_WEIGHT_PER_CP_PEER = 0.2
_LOG_INTERVAL: Seconds = 10.0
_MINUTE: Seconds = parse_quantity("1 min", "s")


def count_operators(plan: ResolvedPlan) -> int:
    """Return the operators in a step of the busiest rank, weighted by the cost to observe them."""
    parallelism = plan.parallelism
    weight = 1 + _WEIGHT_PER_CP_PEER * (parallelism.context - 1)
    if parallelism.tensor > 1:
        weight *= _TP_WEIGHT
    if parallelism.recompute != "none":
        weight *= _RECOMPUTE_WEIGHT
    per_micro_batch = sum(len(layer.operators) for layer in plan.built_model.layers)
    blocks = count_blocks_per_rank(plan) or [1] * parallelism.pipeline
    return ceil(weight * per_micro_batch * plan.num_microbatches * max(blocks) / sum(blocks))


def check_profile_size(num_operators: int, period: int) -> str:
    """Return why a step or a period of that many operators is not profiled; empty if it is."""
    if period > 1 and num_operators > _MAX_PERIOD_OPERATORS:
        return f"a period of {period} steps is too long to profile"
    if num_operators > _MAX_STEP_OPERATORS:
        return "the step is too long to profile; use fewer micro-batches or layers"
    return ""


def estimate_observer_time(num_operators: int, *, is_profiled: bool) -> Seconds:
    """Return the time that recording a step's ledger, and profiling another, add to them."""
    return num_operators * (_RECORDER_TIME + (_PROFILER_TIME if is_profiled else 0.0))


def estimate_duration(work_time: Seconds, device: DeviceName) -> Seconds:
    """Return the wall time of ranks that start, and then work for that long."""
    start_up_time = _GPU_START_UP_TIME if device == "cuda" else _CPU_START_UP_TIME
    return start_up_time + work_time


def format_duration(duration: Seconds) -> str:
    """Format a wall time in whole seconds or minutes.

    >>> format_duration(7.2), format_duration(745)
    ('8 s', '13 min')
    """
    if duration < 2 * _MINUTE:
        return f"{ceil(duration)} s"
    return f"{ceil(duration / _MINUTE):,} min"


class ProgressLog:
    """Logs what rank 0 is doing, as plain lines that a batch job's output can hold.

    Fields:
        label: Begins each line, such as the name of a sweep's point.
    """

    def __init__(self, log: Callable[[str], None], expected: Seconds | None = None) -> None:
        """Start the clock of work that is expected to take that long."""
        self.label = ""
        self._log = log
        self._expected = expected
        self._start_time = self._last_time = time.monotonic()

    def __call__(self, activity: str) -> None:
        """Log an activity, unless the last line is recent."""
        if time.monotonic() - self._last_time >= _LOG_INTERVAL:
            self.write(activity)

    def write(self, text: str) -> None:
        """Log a line now."""
        self._last_time = time.monotonic()
        clock = format_duration(self._last_time - self._start_time)
        if self._expected:
            clock += f" of about {format_duration(self._expected)}"
        self._log(f"[{clock}] {self.label}{text}")
