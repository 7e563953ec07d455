"""Let several paused training loops take their steps in turn, and collect the measurements.

Alternating step by step exposes all of them to the same drift of the machine. That matters because
the difference between two depths is multiplied when it is extrapolated.
"""

from __future__ import annotations

from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from rehearsal.calibration.one_rank.result_file import MeasuredDepth
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Seconds

DEFAULT_STEPS = 14
_WARM_UP_STEPS = 2  # after the first, which compiles and allocates


class LoopEndedError(Exception):
    """A training loop ended before it was measured. The argument is the loop."""


class Loop(NamedTuple):
    """A running training job, with a connection to the `StepProbe` of each of its processes."""

    connections: Sequence[Connection]
    layers: int
    is_host_probe: bool = False

    def step(self, request: str | None) -> list[Any]:
        """Run one step, and return each process's findings. None waits for the first step."""
        try:
            for connection in self.connections if request else ():
                connection.send(request)
            return [connection.recv() for connection in self.connections]
        except (EOFError, OSError):
            raise LoopEndedError(self) from None


class Measured(NamedTuple):
    """The findings on one loop. `thread_times` are the CPU times of its steps' main thread."""

    depth: MeasuredDepth
    environment: dict[str, str]
    thread_times: list[Seconds]


def measure_in_turns(loops: Sequence[Loop], num_steps: int, *, is_gpu: bool) -> list[Measured]:
    """Time the loops' steps, then observe one more step for each other quantity.

    Raises:
        LoopEndedError: A process failed, or ran out of steps.
    """
    num_rounds = _WARM_UP_STEPS + num_steps
    with Progress("measuring steps", num_rounds) as progress:
        progress.update(0, "building the model")
        environments = [loop.step(None)[0] for loop in loops]
        rounds = []
        for num_done in range(num_rounds):
            progress.update(num_done)
            rounds.append([max(loop.step("time")) for loop in loops])
    measured = []
    for index, (loop, environment) in enumerate(zip(loops, environments, strict=True)):
        wall, thread = zip(*(times[index] for times in rounds[_WARM_UP_STEPS:]), strict=True)
        depth = MeasuredDepth.from_step_times(
            loop.layers, list(wall), is_host_probe=loop.is_host_probe
        )
        if not loop.is_host_probe:
            depth = _observe(loop, depth, is_gpu=is_gpu)
        measured.append(Measured(depth, environment, list(thread)))
    return measured


def _observe(loop: Loop, depth: MeasuredDepth, *, is_gpu: bool) -> MeasuredDepth:
    allocator = None
    if is_gpu:
        allocator = loop.step("allocator")[0]
        depth = depth.with_derived(kernels_s=loop.step("kernels")[0], reserved_bytes=allocator[2])
    # This comes last, because compiled code falls back to eager kernels under the recorder.
    collectives, copy_time, tensor_peaks = loop.step("record")[0]
    in_passes, in_optimizer, *_ = (allocator or tensor_peaks) if tensor_peaks else (0.0, 0.0)
    return depth.with_derived(
        collectives=collectives,
        collective_copies_s=copy_time,
        passes_peak_bytes=in_passes,
        optimizer_peak_bytes=in_optimizer,
    )
