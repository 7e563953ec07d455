"""Parameter averaging between workers, chunk by chunk: its cost and its events.

A chunk is either an equal part of the parameters (a Streaming DiLoCo "fragment"), sent at the end
of a step, or a layer, sent after its last backward pass and awaited by the next forward pass. A
chunk's all-reduce starts when the last worker arrives, and those of one group of workers run one at
a time.

Assumes: the optimizer updates layer by layer without waiting for the global gradient norm, and
finishes before the first layer is sent.

Source: Douillard et al., arXiv:2501.18512, for fragments of strided layers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import simpy

from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.outer_step import OuterStep
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.workers.worker_simulation import (
    Barrier,
    SimProcess,
    WorkerSimulation,
)
from rehearsal.simulator.prediction.workers.worker_transfers import WorkerTransfer
from rehearsal.simulator.primitives.compression.compressed_sizes import Encoding
from rehearsal.units import Bytes, PerSecond, Ratio, Seconds


def averaging_payload_bytes(context: SimulationContext) -> Bytes:
    """Return the size of all parameters in the format in which they are averaged."""
    payload = context.sync.payload
    if payload is None:
        return context.parameter_bytes
    return context.num_parameters * Encoding(payload).bits / 8


class AveragingCost(NamedTuple):
    """A chunk's size, the time and bytes per worker of its average, and the outer step's times."""

    size: Bytes
    all_reduce_time: Seconds
    bytes_sent: Bytes
    time_before: Seconds
    time_after: Seconds


class ParameterAveraging:
    """The all-reduces that average every parameter chunk, over all workers or per group."""

    def __init__(
        self,
        context: SimulationContext,
        all_reduce: WorkerAllReduce,
        chunks: Sequence[ParameterChunk],
    ) -> None:
        payload_bytes = averaging_payload_bytes(context)
        outer_step = OuterStep(context)
        self.group_size = all_reduce.group_size
        self._all_reduce = all_reduce
        cost_by_fraction = {
            parameter_fraction: AveragingCost(
                payload_bytes * parameter_fraction,
                all_reduce.time(payload_bytes * parameter_fraction),
                all_reduce.bytes_sent(payload_bytes * parameter_fraction),
                outer_step.time_before(parameter_fraction),
                outer_step.time_after(parameter_fraction),
            )
            for parameter_fraction in {chunk.fraction for chunk in chunks}
        }
        self._chunk_costs = [cost_by_fraction[chunk.fraction] for chunk in chunks]
        self._calls = {
            cost.size: (all_reduce.list_messages(cost.size), cost.all_reduce_time)
            for cost in dict.fromkeys(self._chunk_costs)
        }

    def create_averagers(self, simulation: WorkerSimulation) -> list[list[ChunkAverager]]:
        """Return each worker group's averager for each parameter chunk."""
        num_groups = len(simulation.workers) // self.group_size
        routes = {
            size: simulation.links.add_collectives(messages, [time] * num_groups)
            for size, (messages, time) in self._calls.items()
        }
        averagers = []
        for group in range(num_groups):
            channel = simpy.Resource(simulation.env)
            workers = range(group * self.group_size, (group + 1) * self.group_size)
            averagers.append(
                [
                    ChunkAverager(simulation, channel, workers, cost, routes[cost.size][group])
                    for cost in self._chunk_costs
                ]
            )
        return averagers

    def transfers(self, rate: PerSecond) -> list[WorkerTransfer]:
        """Return the all-reduces by size, if every parameter chunk is averaged `rate` times/s."""
        if self.group_size == 1:
            return []
        chunk_counts = Counter((cost.size, cost.all_reduce_time) for cost in self._chunk_costs)
        return [
            WorkerTransfer(
                "parameter",
                "all-reduce",
                self.group_size,
                size,
                count * rate,
                time,
                self._all_reduce.algorithm(size),
            )
            for (size, time), count in chunk_counts.items()
        ]


class ChunkAverager:
    """Averages one parameter chunk each time all workers of a group have joined."""

    def __init__(
        self,
        simulation: WorkerSimulation,
        channel: simpy.Resource,
        workers: range,
        cost: AveragingCost,
        route: int,
    ) -> None:
        """Prepare the all-reduces of `workers`, which hold `channel` while they run."""
        self.cost = cost
        self._simulation = simulation
        self._channel = channel
        self._workers = workers
        self._route = route
        self._barrier = Barrier(simulation.env, len(workers))
        self._done = simulation.env.event()

    def join(self) -> tuple[simpy.Event, simpy.Event]:
        """Join the next average; return SimPy events for all workers arriving and for its end."""
        arrived = self._barrier.arrive()
        done = self._done
        # Only the last worker to arrive sees the event triggered, so one all-reduce starts.
        if arrived.triggered:
            self._done = self._simulation.env.event()
            self._simulation.env.process(self._run_all_reduce(done))
        return arrived, done

    def record_average(self, worker: SimulatedWorker) -> None:
        """Count a worker's part of the bytes of one average."""
        worker.record_exchange(self.cost.bytes_sent)
        worker.sent_by_route[self._route] += 1 / len(self._workers)

    def _run_all_reduce(self, done: simpy.Event) -> SimProcess:
        simulation = self._simulation
        with self._channel.request() as turn:
            yield turn
            start = simulation.env.now
            reduced = simulation.env.timeout(self.cost.all_reduce_time)
            yield reduced & simulation.links.start(self._route, 1)
        if simulation.log:
            simulation.log.add_collective("all-reduce", self._workers, self.cost.size, start)
        done.succeed()


class ParameterChunk(NamedTuple):
    """Parameters that are sent as one message.

    Fields:
        fragment: Index of its Streaming DiLoCo fragment: the chunks that are due in the same step.
        fraction: Fraction of all parameters.
        needed_at: Fraction of a step at which the forward pass needs the chunk.
        ready_at: Fraction of a step after which the chunk no longer changes.
    """

    fragment: int
    fraction: Ratio
    needed_at: Ratio = 0.0
    ready_at: Ratio = 1.0


def equal_chunks(num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Split the parameters into equal fragments, regardless of layers."""
    return tuple(ParameterChunk(fragment, 1 / num_fragments) for fragment in range(num_fragments))


def layer_chunks(step: Prediction, num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Return one parameter chunk per layer, assigned round-robin to the DiLoCo fragments."""
    cost_model = step.job.cost_model
    forward_times: list[Seconds] = []  # of each layer, for one micro-batch
    backward_times: list[Seconds] = []
    for lowered in step.job.stages:
        for passes, count in lowered.layer_passes:
            forward = cost_model.items_timing(passes.forward, "forward")
            backward = cost_model.items_timing(passes.backward, "backward")
            forward_times += [max(forward.device_time, forward.end_if_idle)] * count
            backward_times += [max(backward.device_time, backward.end_if_idle)] * count
    step_time = max(step.step_time_s, sum(forward_times) + sum(backward_times))
    forward_starts = accumulate(forward_times, initial=0.0)
    backward_remaining = accumulate(backward_times, initial=0.0)
    layers = [layer for lowered_stage in step.job.stages for layer in lowered_stage.stage.layers]
    num_parameters = step.job.model.parameters
    chunks: list[ParameterChunk] = []
    for layer, needed_time, remaining_time in zip(
        layers, forward_starts, backward_remaining, strict=False
    ):
        if layer.parameters:
            fragment = len(chunks) % num_fragments
            fraction = layer.parameters / num_parameters
            needed_at = needed_time / step_time
            ready_at = 1 - remaining_time / step_time
            chunks.append(ParameterChunk(fragment, fraction, needed_at, ready_at))
    return tuple(chunks)
