"""HOGWILD!: threads that update shared weights without locks.

A thread reads the weights that its samples touch, computes, and adds to each of them. Two baselines
are also modelled: `in-turn`, where threads write in round-robin order, and `locked`, where a step
excludes all other threads.

There are no messages, but data moves between cores one cache line at a time: every line that a
sample touches and that another thread wrote last. A turn or a lock is one more line, which every
waiting thread rereads.

Source: Niu et al., arXiv:1106.5730, sections 2 and 7. Cache-line times are for two Xeon X5570:
Molka et al., Memory performance and cache coherency effects on an Intel Nehalem multiprocessor
system, 2009 (from memory). One read per waiting thread: Anderson, The performance of spin lock
alternatives, 1990 (from memory).

Limits: each thread has its own core. Samples touch random weights, which are in cache. Lines move
one at a time, as for atomic adds. Kernels are timed as dense, so for sparse samples set the
thread's step time with `[device_step]`.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.units import Bytes, Count, Seconds, parse_quantity

_CACHE_LINE_BYTES: Bytes = 64.0
_SAME_SOCKET_LINE_TIME: Seconds = parse_quantity("28 ns", "s")
_CROSS_SOCKET_LINE_TIME: Seconds = parse_quantity("105 ns", "s")


class HogwildScheme(SchemeTiming):
    """The timing of HOGWILD! threads that update shared weights on one machine."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        num_threads = context.num_workers
        memory = context.median_step.memory
        line_time = context.sync.latency
        if line_time is None:
            line_time = mean_line_transfer_time(num_threads, context.cluster.gpus_per_node)
        self._lines_per_step = contended_lines_per_step(context)
        self._coherence_time = self._lines_per_step * line_time
        self._handoff_time = (1 + num_threads / 2) * line_time if num_threads > 1 else 0.0
        self.steps_per_update = 1.0
        self.collisions = (num_threads - 1) * context.sync.support**2 * context.num_parameters
        per_thread_bytes = memory.reserved - memory.weights - memory.optimizer
        self.buffer_bytes = (context.cluster.device.num_units - 1) * per_thread_bytes

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, 1)
        weights = SharedWeights(simulation.env, self._context.num_workers)
        loops_by_mode = {
            "free": self._lock_free_loop,
            "in-turn": self._round_robin_loop,
            "locked": self._locked_loop,
        }
        worker_loop = loops_by_mode[self._context.sync.writes]
        simulation.run_workers(partial(worker_loop, simulation, weights), stagger=True)
        return simulation

    def _lock_free_loop(
        self, simulation: WorkerSimulation, weights: SharedWeights, worker: SimulatedWorker
    ) -> SimProcess:
        while True:
            simulation.end_period(worker)
            read_version = weights.version
            simulation.record_event("pull", worker.index)
            yield worker.compute()
            yield simulation.env.timeout(self._coherence_time)
            self._write(simulation, weights, worker, read_version)

    def _round_robin_loop(
        self, simulation: WorkerSimulation, weights: SharedWeights, worker: SimulatedWorker
    ) -> SimProcess:
        while True:
            simulation.end_period(worker)
            read_version = weights.version
            simulation.record_event("pull", worker.index)
            yield worker.compute()
            wait_start = simulation.env.now
            yield weights.turns[worker.index]
            worker.record_wait(wait_start)
            yield simulation.env.timeout(self._handoff_time + self._coherence_time)
            self._write(simulation, weights, worker, read_version)
            weights.pass_turn(worker.index)

    def _locked_loop(
        self, simulation: WorkerSimulation, weights: SharedWeights, worker: SimulatedWorker
    ) -> SimProcess:
        while True:
            simulation.end_period(worker)
            wait_start = simulation.env.now
            with weights.lock.request() as lock_request:
                yield lock_request
                worker.record_wait(wait_start)
                read_version = weights.version
                simulation.record_event("pull", worker.index)
                yield simulation.env.timeout(self._handoff_time + self._coherence_time)
                yield worker.compute()
                self._write(simulation, weights, worker, read_version)

    def _write(
        self,
        simulation: WorkerSimulation,
        weights: SharedWeights,
        worker: SimulatedWorker,
        read_version: int,
    ) -> None:
        simulation.record_event("add", worker.index)
        worker.record_exchange(self._lines_per_step * _CACHE_LINE_BYTES)
        worker.record_staleness(weights.version - read_version)
        weights.version += 1


class SharedWeights:
    """The weights that all threads read and write.

    Fields:
        version: Number of updates so far.
        turns: For each thread, the event that it may write in round-robin mode.
    """

    def __init__(self, env: simpy.Environment, num_threads: int) -> None:
        self.version = 0
        self.turns = [env.event() for _ in range(num_threads)]
        self.turns[0].succeed()
        self.lock = simpy.Resource(env)
        self._env = env

    def pass_turn(self, thread_index: int) -> None:
        """End a thread's turn and start the next thread's."""
        self.turns[thread_index] = self._env.event()
        self.turns[(thread_index + 1) % len(self.turns)].succeed()


def contended_lines_per_step(context: SimulationContext) -> Count:
    """Return the cache lines per step that another thread wrote last.

    This is (p - 1) / p · N / w · (1 - (1 - s)^(w b)) for p threads, N weights, w weights per line
    and b samples per step, each touching a fraction s (`support`) of the weights.
    """
    num_threads = context.num_workers
    weights_per_line = _CACHE_LINE_BYTES / context.plan.param_dtype_bytes
    samples_per_thread = context.plan.batch.global_ / num_threads
    accesses_per_line = weights_per_line * samples_per_thread
    touched_fraction: float = 1 - (1 - context.sync.support) ** accesses_per_line
    foreign_fraction = (num_threads - 1) / num_threads
    return foreign_fraction * context.num_parameters / weights_per_line * touched_fraction


def mean_line_transfer_time(num_threads: int, num_sockets: int) -> Seconds:
    """Return the mean time to fetch a cache line from another thread.

    The threads are spread evenly over the sockets.
    """
    if num_threads == 1:
        return 0.0
    same_socket_peers = num_threads / num_sockets - 1
    same_socket_time = same_socket_peers * _SAME_SOCKET_LINE_TIME
    cross_socket_time = (num_threads - 1 - same_socket_peers) * _CROSS_SOCKET_LINE_TIME
    return (same_socket_time + cross_socket_time) / (num_threads - 1)
