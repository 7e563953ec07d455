"""The base classes of the timing models of synchronization schemes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.lowering.data_parallel.gradient_compression import compressed_bytes
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.network.worker_layout import is_model_parallel
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.common_pace import match_paces
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.push_chunks import list_push_buckets
from rehearsal.simulator.prediction.workers.server_simulation import PushPayload, ServerSimulation
from rehearsal.simulator.prediction.workers.worker import WorkerRates
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_transfers import (
    WorkerTransfer,
    mean_receive_rate,
    mean_send_rate,
    mean_server_transfer_time,
)
from rehearsal.units import Bytes, Count, Seconds


class SchemeTiming(ABC):
    """The timing model of how workers exchange parameters or gradients.

    Fields:
        has_optimizer: Whether workers run the plan's optimizer. Otherwise the servers do, and
            workers only add their gradients to their parameters.
        steps_per_update: Worker steps that make up one update of the shared parameters.
        buffer_bytes: Memory per device for exchanges, on top of its local step's.
        codec_time: Time per local step of the kernels that a function's compression launches.
        neighbors, collisions, rounds_examined: See `WorkersRecord`.
    """

    has_optimizer: ClassVar[bool]
    steps_per_update: Count
    buffer_bytes: Bytes = 0.0
    codec_time: Seconds = 0.0
    rounds_examined: int | None = None
    neighbors: NeighborLists | None = None
    collisions: Count | None = None

    def __init__(self, context: SimulationContext) -> None:
        self._context = context

    @abstractmethod
    def simulate(self) -> WorkerSimulation:
        """Run the workers until the throughput of each is measured."""

    def simulate_long_run(self) -> WorkerSimulation:
        """Simulate the workers, and give those whose lead is bounded the pace of the slowest."""
        simulation = self.simulate()
        steps_per_period = self.steps_per_period()
        for group in self.list_coupled_groups():
            match_paces(simulation, group, steps_per_period)
        return simulation

    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the messages that workers exchange between local steps, and their frequencies."""
        del worker_rates
        return ()

    def list_coupled_groups(self) -> Sequence[Sequence[int]]:
        """Return the groups of workers that no barrier aligns, but whose lead is bounded."""
        return ()

    def steps_per_period(self) -> tuple[int, ...]:
        """Return each worker's number of steps until its pattern of exchanges repeats."""
        return (self._context.sync.cycle_steps,) * self._context.num_workers

    def exchanges_per_period(self) -> tuple[CommTableRow, ...]:
        """Return the messages per synchronization cycle whose count is independent of timing."""
        sync = self._context.sync
        variable_ops = sync.spec.variable_messages(sync)
        return tuple(row for row in self._comm_table() if row.op not in variable_ops)

    def _comm_table(self) -> Iterable[CommTableRow]:
        """Return the calls and bytes of all workers' messages in one synchronization cycle."""
        return ()


class ParameterServerScheme(SchemeTiming):
    """A scheme with parameter servers.

    Fields:
        pushes_per_update: Pushes that the servers sum for one optimizer step.
    """

    pushes_per_update: Count = 1

    @property
    def push_bytes(self) -> Bytes:
        """The size of one push."""
        return self._context.push_bytes

    @override
    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the pushes and the pulls."""
        context = self._context
        num_workers = len(worker_rates)
        push_bytes = self.push_bytes
        pull_bytes = context.parameter_bytes

        def make_servers(simulation: WorkerSimulation) -> ServerSimulation:
            # If the workers run the optimizer, the servers only add their updates.
            return ServerSimulation(
                simulation,
                pushes_per_update=self.pushes_per_update,
                has_optimizer=not self.has_optimizer,
                payload=PushPayload(push_bytes),
            )

        push_time = mean_server_transfer_time(
            context,
            lambda simulation, worker: simulation.env.process(
                make_servers(simulation).send(worker)
            ),
            [rates.sent_bytes_per_s for rates in worker_rates],
        )
        pull_time = mean_server_transfer_time(
            context,
            lambda simulation, worker: make_servers(simulation).pull(worker),
            [rates.received_bytes_per_s for rates in worker_rates],
        )
        push_rate = mean_send_rate(worker_rates, push_bytes)
        pull_rate = mean_receive_rate(worker_rates, pull_bytes)
        name = "update" if context.sync.spec.pushes_deltas else "gradient"
        return (
            WorkerTransfer(name, "push", num_workers, push_bytes, push_rate, push_time),
            WorkerTransfer("parameter", "pull", num_workers, pull_bytes, pull_rate, pull_time),
        )

    def _count_pulls_and_pushes(self) -> tuple[int, int]:
        """Return the number of pulls and of pushes by all workers in one period."""
        return self._context.num_workers, self._context.num_workers

    @override
    def _comm_table(self) -> Iterator[CommTableRow]:
        """Yield one message per server and bucket. A multi-replica worker broadcasts each pull."""
        context = self._context
        num_servers = context.sync.servers or context.plan.cluster.nodes
        num_pulls, num_pushes = self._count_pulls_and_pushes()
        pulled_bytes = num_pulls * context.parameter_bytes
        parallelism = context.plan.parallelism
        if context.replicas_per_worker > 1 and not is_model_parallel(parallelism):
            yield CommTableRow("broadcast", "data", pulled_bytes, num_pulls)
        bucket_sizes = [context.num_parameters]
        if context.sync.spec.pushes_buckets:
            bucket_sizes = [bucket.size for bucket in list_push_buckets(context.median_step.job)]
        num_messages = num_servers * len(bucket_sizes)
        yield CommTableRow("pull", "data", pulled_bytes, num_pulls * num_messages)
        bytes_per_push = self.push_bytes
        if context.sync.compression is not None:
            scale = context.num_parameters / sum(
                bucket_sizes
            )  # TP ranks push their shards together
            sizes = (round(scale * size) for size in bucket_sizes)
            bytes_per_push = sum(self._compressed_bytes(size, num_servers) for size in sizes)
        yield CommTableRow("push", "data", num_pushes * bytes_per_push, num_pushes * num_messages)

    def _compressed_bytes(self, num_elements: int, num_servers: int) -> Bytes:
        """Return the size of a bucket whose shards are compressed separately."""
        context = self._context
        sync = self._context.sync
        base_size, remainder = divmod(num_elements, num_servers)
        shard_sizes = [base_size + 1] * remainder + [base_size] * (num_servers - remainder)
        if sync.whole_variables:
            shard_sizes = [round(share * num_elements) for share in context.servers.shard_fractions]
        shards = (context.gradients._replace(num_elements=shard_size) for shard_size in shard_sizes)
        return sum(compressed_bytes(sync, shard) for shard in shards)
