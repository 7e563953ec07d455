"""Parameter averaging between workers, chunk by chunk: its cost and its events.

An all-reduce starts when the last worker arrives. The all-reduces of one group of workers run one
after the other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import reduce
from operator import add
from typing import TYPE_CHECKING, NamedTuple

import simpy

from rehearsal.simulator.prediction.runs.all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.runs.barrier import Barrier
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.parameter_chunks import ParameterChunk
from rehearsal.simulator.prediction.runs.run_simulation import SimProcess
from rehearsal.simulator.prediction.runs.transfers import WorkerTransfer
from rehearsal.topologies.units import Bytes, PerSecond, Seconds

if TYPE_CHECKING:
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray

PAYLOAD_BYTES = {"fp32": 4.0, "fp16": 2.0, "bf16": 2.0, "int8": 1.0, "int4": 0.5}
_OUTER_STEP_MEMORY_PASSES = 7  # reads mean, momentum, outer and x; writes the last 3


def averaging_payload_bytes(context: RunContext) -> Bytes:
    """Return the size of all parameters in the format in which they are averaged."""
    payload = context.sync.payload
    if payload is None:
        return context.parameter_bytes
    return context.num_parameters * PAYLOAD_BYTES[payload]


class AveragingCost(NamedTuple):
    """The cost per worker of averaging one chunk."""

    all_reduce_time: Seconds
    bytes_sent: Bytes
    outer_step_time: Seconds


class ParameterAveraging:
    """The averaging of all chunks, over all workers or within each group."""

    def __init__(
        self, context: RunContext, all_reduce: WorkerAllReduce, chunks: Sequence[ParameterChunk]
    ) -> None:
        """Estimate the cost of averaging each chunk."""
        size = averaging_payload_bytes(context)
        has_outer_step = context.sync.spec.has_outer_step
        self.group_size = all_reduce.group_size
        self._all_reduce = all_reduce
        self._chunk_bytes = [size * chunk.fraction for chunk in chunks]
        cost_by_fraction = {
            fraction: AveragingCost(
                all_reduce.time(size * fraction),
                all_reduce.bytes_sent(size * fraction),
                context.memory_pass_time(_OUTER_STEP_MEMORY_PASSES, fraction) * has_outer_step,
            )
            for fraction in {chunk.fraction for chunk in chunks}
        }
        self._chunk_costs = [cost_by_fraction[chunk.fraction] for chunk in chunks]

    def create_averagers(self, env: simpy.Environment) -> list[ChunkAverager]:
        """Return one averager per chunk for a group of workers, on a shared channel."""
        channel = SerialChannel(env)
        return [ChunkAverager(channel, self.group_size, cost) for cost in self._chunk_costs]

    def transfers(self, rate: PerSecond) -> list[WorkerTransfer]:
        """Return the all-reduces by size, if all chunks are averaged at `rate`."""
        if self.group_size == 1:
            return []
        times = (cost.all_reduce_time for cost in self._chunk_costs)
        counts = Counter(zip(self._chunk_bytes, times, strict=True))
        return [
            WorkerTransfer("parameter", "all-reduce", self.group_size, size, count * rate, time)
            for (size, time), count in counts.items()
        ]

    def link_bytes(self) -> FloatArray:
        """Return the bytes on each inter-node link for averaging all chunks once."""
        sizes = Counter(self._chunk_bytes)
        return reduce(
            add, (count * self._all_reduce.link_bytes(size) for size, count in sizes.items())
        )


class SerialChannel:
    """A channel that runs all-reduces one after the other."""

    def __init__(self, env: simpy.Environment) -> None:
        """Create an idle channel."""
        self.env = env
        self._free_at: Seconds = 0.0

    def enqueue(self, duration: Seconds) -> simpy.Event:
        """Queue an all-reduce and return the event of its completion."""
        now = self.env.now
        self._free_at = max(self._free_at, now) + duration
        return self.env.timeout(self._free_at - now)


class ChunkAverager:
    """Averages one chunk each time all workers of a group have joined."""

    def __init__(self, channel: SerialChannel, num_workers: int, cost: AveragingCost) -> None:
        """Create an averager that no worker has joined."""
        self.cost = cost
        self._channel = channel
        self._barrier = Barrier(channel.env, num_workers)
        self._done = channel.env.event()

    def join(self) -> tuple[simpy.Event, simpy.Event]:
        """Return the events that all workers have joined and that the mean is ready."""
        arrived, done = self._barrier.arrive(), self._done
        if arrived.triggered:
            self._done = self._channel.env.event()
            self._channel.env.process(self._run_all_reduce(done))
        return arrived, done

    def _run_all_reduce(self, done: simpy.Event) -> SimProcess:
        yield self._channel.enqueue(self.cost.all_reduce_time)
        done.succeed()
