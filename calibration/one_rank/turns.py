"""Let several paused training loops take their steps in turn, and collect the measurements.

Alternating step by step exposes all of them to the same drift of the machine. That matters because
the difference between two depths is multiplied when it is extrapolated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from rehearsal.calibration.one_rank.result_file import MeasuredDepth, Observation
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import Seconds

DEFAULT_STEPS = 14
_WARM_UP_STEPS = 3  # after the first; Megatron captures its CUDA graphs in the fourth step
_NOT_REACHED = "the job stopped before it was done"
# The one that is most likely to end the process comes last: a dispatch mode, or the profiler.
_CPU_OBSERVATIONS: tuple[Observation, ...] = ("collectives", "memory")
_GPU_OBSERVATIONS: tuple[Observation, ...] = ("memory", "collectives", "kernels")


class Reply(NamedTuple):
    """What a `StepProbe` reports after a step, or when its program fails.

    Fields:
        error: The exception, if the observation has failed.
        has_finite_weights: None if they could not be checked.
    """

    findings: Any = None
    error: str = ""
    has_finite_weights: bool | None = None
    has_ended: bool = False


class Loop:
    """A training job, and what has been measured of it so far.

    Fields:
        connections: To the `StepProbe` of each of its processes; empty unless it is running.
        describe_exit: Says why its program has ended, if that did not report an exception.
        depth: Its `failures` include the observations that are still to come.
        machine: The fields of `OneRankResult` that describe the device and the libraries.
        thread_times: The CPU times of its steps' main thread.
    """

    def __init__(self, layers: int, *, is_gpu: bool, is_host_probe: bool = False) -> None:
        observations = _GPU_OBSERVATIONS if is_gpu else _CPU_OBSERVATIONS
        self.later_observations = () if is_host_probe else observations
        self.connections: Sequence[Connection] = ()
        self.describe_exit: Callable[[], str] = lambda: "the program has ended"
        self.depth = MeasuredDepth.from_step_times(layers, [], is_host_probe=is_host_probe)
        self.update(failures=dict.fromkeys(("time", *self.later_observations), _NOT_REACHED))
        self.machine: dict[str, Any] = {}
        self.thread_times: list[Seconds] = []

    def update(self, **fields: Any) -> None:
        """Change fields of `depth`."""
        self.depth = self.depth.with_derived(**fields)

    def wait_for_start(self) -> None:
        """Wait until the model is built and has taken its first step."""
        if findings := self._step(None):
            self.machine = findings[0]

    def warm_up(self) -> None:
        """Run one step, and discard its time."""
        self._step("time")

    def time_step(self, num_steps: int) -> None:
        """Time one of `num_steps` steps."""
        if findings := self._step("time"):
            wall_time, thread_time = max(findings)
            self.update(step_times_s=[*self.depth.step_times_s, wall_time])
            self.thread_times.append(thread_time)
            if len(self.thread_times) == num_steps:
                del self.depth.failures["time"]

    def observe(self, observation: Observation) -> None:
        """Run one step for one of `later_observations`."""
        if findings := self._step(observation):
            self.update(**findings[0])
            del self.depth.failures[observation]

    def _step(self, request: Observation | None) -> list[Any]:
        """Run one step, and return each process's findings. After a failure there are none."""
        try:
            if request:
                for connection in self.connections:
                    connection.send(request)
            replies = [connection.recv() for connection in self.connections]
        except (EOFError, OSError):
            replies = [Reply(error=self.describe_exit(), has_ended=True)]
        for reply in replies:
            if reply.has_finite_weights is not None:
                self.update(has_finite_weights=reply.has_finite_weights)
            if reply.has_ended:
                self.connections = ()
            if reply.error:
                self.depth.failures[request or "time"] = reply.error
                return []
        return [reply.findings for reply in replies]


def measure_in_turns(
    loops: Sequence[Loop], num_steps: int, save: Callable[[], None] = lambda: None
) -> None:
    """Time the steps of started loops, then observe one more step for each other quantity.

    A loop that fails does not stop the others. `save` is called whenever there are new findings.
    """
    num_rounds = _WARM_UP_STEPS + num_steps
    with Progress("measuring steps", num_rounds) as progress:
        for num_done in range(num_rounds):
            progress.update(num_done)
            for loop in loops:
                if num_done < _WARM_UP_STEPS:
                    loop.warm_up()
                else:
                    loop.time_step(num_steps)
            save()
        for observation in loops[0].later_observations:
            progress.update(num_rounds, observation)
            for loop in loops:
                loop.observe(observation)
                save()
