"""Size NCCL's buffers for an exported job that uses RDMA on long links.

The job gets the smallest buffers with which it comes within 2 % of its prediction, and at most
those that the predicted peak counts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from rehearsal.simulator.memory.nccl_buffers import (
    MAX_HOST_WINDOW,
    build_buffer_variables,
    estimate_buffer_growth,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.connection_and_host_limits import NCCL_DEFAULT_WINDOW
from rehearsal.units import Bytes, Seconds, format_memory


def find_needed_window(
    predict_time: Callable[[Bytes], Seconds], max_time: Seconds, max_window: Bytes
) -> tuple[Bytes, Seconds]:
    """Return the smallest buffer whose step takes at most `max_time`, and that step's time.

    Every channel has its buffers in GPU memory, so they should be no larger than needed.
    """
    window = NCCL_DEFAULT_WINDOW
    while (time := predict_time(window)) > max_time and window < max_window:
        window *= 2
    return window, time


def describe_buffers(plan: ResolvedPlan, window: Bytes) -> Iterator[str]:
    """Yield the header comments on the buffers. A configuration file cannot set variables."""
    growth = format_memory(estimate_buffer_growth(plan, window))
    yield f"That time needs these buffers, which take {growth} more per GPU than NCCL's default:"
    yield " ".join(map("=".join, build_buffer_variables(plan, window).items()))
    if window > MAX_HOST_WINDOW:
        yield "Buffers of that size work only with GPUDirect RDMA."
