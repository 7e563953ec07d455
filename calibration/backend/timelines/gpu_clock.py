"""Find out when a GPU reached some points of its streams, without making the host wait for it.

A GPU is idle at the start of each timed period, so an event there relates its clock to the host's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor, distributed

from rehearsal.calibration.devices import Cuda
from rehearsal.units import Seconds, parse_quantity

_MILLISECOND = parse_quantity("1 ms", "s")


class GpuMark(NamedTuple):
    """A CUDA event, the host's time when it was queued, and the mark at the start of its period."""

    event: Any
    queued: Seconds
    origin: GpuMark | None

    def read(self) -> Seconds:
        """Wait for the event, and return its time on the host's clock."""
        if self.origin is None:
            return self.queued
        self.event.synchronize()
        elapsed = _MILLISECOND * float(self.origin.event.elapsed_time(self.event))
        return max(self.origin.queued + elapsed, self.queued)


class GpuClock:
    """Records CUDA events during the timed periods of a run."""

    def __init__(self, now: Callable[[], Seconds]) -> None:
        self._now = now
        self._origin: GpuMark | None = None

    def start_period(self) -> None:
        """Relate the two clocks, while the GPU is idle. A server's process may have no GPU."""
        if Cuda.is_initialized():
            self._origin = self._record(None)

    def mark(self) -> GpuMark | None:
        """Mark the end of the current stream's work; None before the first period."""
        return self._origin and self._record(self._origin)

    def mark_end(self, work: Any) -> GpuMark | None:
        """Mark the end of a call of NCCL, for which only a stream of its own waits."""
        with Cuda.use_new_stream():
            work.wait()
            return self.mark()

    @staticmethod
    def is_on_stream(tensor: Tensor, group: distributed.ProcessGroup | None) -> bool:
        """Return whether a message runs on the GPU, so that waiting for it blocks no thread."""
        return tensor.is_cuda and "nccl" in distributed.get_backend(group)

    def _record(self, origin: GpuMark | None) -> GpuMark:
        event = Cuda.create_timing_event()
        queued = self._now()
        event.record()
        return GpuMark(event, queued, origin)
