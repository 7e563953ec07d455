"""HOGWILD!: threads on shared memory, which write the same weights without a lock.

    thread:   read the weights that a sample touches; compute; add to each of them
    in turn:  the same, but a thread writes only when the one before it has
    locked:   nobody else reads or writes during a step

Nothing is sent, but what one core has written comes to the next one cache line at a
time: all lines that a sample touches, if another thread had them last. A turn, or a
lock, is one more line, which all that wait for it read again.

Source: Niu et al., arXiv:1106.5730, sections 2 and 7. Times of lines are those of two
Xeon X5570: Molka et al., Memory performance and cache coherency effects on an Intel
Nehalem multiprocessor system, 2009 (from memory). That waiting costs a read for each
that waits: Anderson, The performance of spin lock alternatives, 1990 (from memory).

Limits: a thread is a core. Samples touch weights at random, and these are in caches.
Lines come one after the other, as for atomic additions. Kernels are priced as dense;
the step of a thread on sparse samples is better given (`[device_step]`).
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.topologies.units import Bytes, Count, Seconds, parse_quantity

_LINE: Bytes = 64.0
_INSIDE: Seconds = parse_quantity("28 ns", "s")  # written by a core of one processor
_ACROSS: Seconds = parse_quantity("105 ns", "s")  # written by one of another


class Hogwild(Scheme):
    """Threads that share their weights."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, setting: Setting) -> None:
        """Count the lines of a step, and price them."""
        super().__init__(setting)
        threads, memory = setting.workers.count, setting.step.memory
        line = setting.keys.latency
        if line is None:
            line = line_time(threads, setting.cluster.devices_per_node)
        self._lines = moved_lines(setting)
        self._move = self._lines * line
        self._turn = (1 + threads / 2) * line * (threads > 1)
        self.steps_per_update = 1.0
        self.collisions = (threads - 1) * setting.keys.support**2 * setting.parameters
        own = memory.total - memory.weights - memory.optimizer - memory.overhead
        self.device_bytes: Bytes = (setting.cluster.device.num_units - 1) * own

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, 1)
        weights = Weights(run.clock, self._setting.workers.count)
        work = {"free": self._free, "in-turn": self._in_turn, "locked": self._locked}
        chosen = work[self._setting.keys.writes]
        run.go(partial(chosen, run, weights), is_spread=True)
        return run

    def _free(self, run: Run, weights: Weights, worker: Worker) -> Process:
        while True:
            run.lap(worker)
            read = weights.version
            run.note("pull", worker.number)
            yield worker.compute()
            yield run.clock.timeout(self._move)
            self._write(run, weights, worker, read)

    def _in_turn(self, run: Run, weights: Weights, worker: Worker) -> Process:
        while True:
            run.lap(worker)
            read = weights.version
            run.note("pull", worker.number)
            yield worker.compute()
            since = run.clock.now
            yield weights.turns[worker.number]
            worker.waited(since)
            yield run.clock.timeout(self._turn + self._move)
            self._write(run, weights, worker, read)
            weights.pass_on(worker.number)

    def _locked(self, run: Run, weights: Weights, worker: Worker) -> Process:
        while True:
            run.lap(worker)
            since = run.clock.now
            with weights.lock.request() as mine:
                yield mine
                worker.waited(since)
                read = weights.version
                run.note("pull", worker.number)
                yield run.clock.timeout(self._turn + self._move)
                yield worker.compute()
                self._write(run, weights, worker, read)

    def _write(self, run: Run, weights: Weights, worker: Worker, read: int) -> None:
        run.note("add", worker.number)
        worker.exchanged(self._lines * _LINE)
        worker.applied(weights.version - read)
        weights.version += 1


class Weights:
    """What all threads read and write.

    Fields:
        version: updates so far [1].
        turns: events that it is a thread's turn to write.
        lock: of those that write under one.
    """

    def __init__(self, clock: simpy.Environment, threads: int) -> None:
        """Begin with the first thread's turn."""
        self.version = 0
        self.turns = [clock.event() for _ in range(threads)]
        self.turns[0].succeed()
        self.lock = simpy.Resource(clock)
        self._clock = clock

    def pass_on(self, number: int) -> None:
        """End a thread's turn."""
        self.turns[number] = self._clock.event()
        self.turns[(number + 1) % len(self.turns)].succeed()


def moved_lines(setting: Setting) -> Count:
    """Cache lines that a step touches and another thread had last [1].

    (p - 1) / p · N / w · (1 - (1 - s)^(w b)), with w weights in a line
    """
    threads = setting.workers.count
    weights = _LINE / element_bytes(setting.plan.training.precision)
    samples = setting.plan.batch.global_ / threads
    touched: float = 1 - (1 - setting.keys.support) ** (weights * samples)
    return (threads - 1) / threads * setting.parameters / weights * touched


def line_time(threads: int, processors: int) -> Seconds:
    """Mean time of a cache line from one of the other threads [s].

    Args:
        threads: evenly on all processors [1].
        processors: of the machine [1].
    """
    if threads == 1:
        return 0.0
    near = threads / processors - 1
    return (near * _INSIDE + (threads - 1 - near) * _ACROSS) / (threads - 1)
