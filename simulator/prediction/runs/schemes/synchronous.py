"""Synchronous steps of unlike nodes: all wait for the slowest.

Each node is a worker here, and what they wait for is the sum at the end of the step.

Limits: nodes of a pipeline wait for each other in every pass, and their times are taken
as a whole; a slow stage then costs a little less than it would.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.prediction.runs.barrier import Barrier
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.topologies.units import Bytes


class Synchronous(Scheme):
    """Workers that wait for all others in every step."""

    has_optimizer: ClassVar[bool] = True
    device_bytes: Bytes = 0.0

    def __init__(self, setting: Setting) -> None:
        """Count the workers of an update."""
        super().__init__(setting)
        self.steps_per_update = float(setting.workers.count)

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, 1)
        barrier = Barrier(run.clock, self._setting.workers.count)
        run.go(partial(_work, run, barrier), is_spread=False, cycle=1)
        return run


def _work(run: Run, barrier: Barrier, worker: Worker) -> Process:
    while True:
        run.lap(worker)
        run.note("pull", worker.number)
        yield worker.compute()
        run.note("add", worker.number)
        since = run.clock.now
        yield barrier.arrive()
        worker.waited(since)
        worker.applied(0)
