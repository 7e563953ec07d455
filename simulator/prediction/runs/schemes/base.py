"""The base class of the timing models of synchronization schemes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar

from rehearsal.simulator.prediction.results.metrics import CommTableRow
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.gossip_graphs import NeighborLists
from rehearsal.simulator.prediction.runs.run_simulation import RunSimulation
from rehearsal.simulator.prediction.runs.transfers import WorkerTransfer
from rehearsal.simulator.prediction.runs.worker import WorkerRates
from rehearsal.topologies.units import Bytes, Count


class SchemeTiming(ABC):
    """The timing model of how workers exchange parameters or gradients.

    Fields:
        has_optimizer: Whether workers run the plan's optimizer. Otherwise the servers do, and
            workers only add their gradients to their parameters.
        steps_per_update: Worker steps that make up one update of the shared parameters.
        buffer_bytes: Memory per device for exchanges, on top of its local step's.
        neighbors, collisions: See `RunRecord`.
    """

    has_optimizer: ClassVar[bool]
    steps_per_update: Count
    buffer_bytes: Bytes
    neighbors: NeighborLists | None = None
    collisions: Count | None = None

    def __init__(self, context: RunContext) -> None:
        self._context = context

    @abstractmethod
    def simulate(self) -> RunSimulation:
        """Run the workers until the throughput of each is measured."""

    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the messages outside the local steps, at the measured rates."""
        del worker_rates
        return ()

    def steps_per_period(self) -> tuple[int, ...]:
        """Return each worker's number of steps in one period."""
        return (self._context.sync.cycle_steps,) * self._context.workers.num_workers

    def exchanges_per_period(self) -> tuple[CommTableRow, ...]:
        """Return the messages of all workers in a period whose count is fixed."""
        sync = self._context.sync
        variable_ops = sync.spec.variable_messages(sync)
        return tuple(row for row in self._comm_table() if row.op not in variable_ops)

    def _comm_table(self) -> Iterable[CommTableRow]:
        """Return the messages of all workers in one period."""
        return ()
