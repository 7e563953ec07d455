"""What a run asks of a scheme."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar

from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.neighbors import Graph
from rehearsal.simulator.prediction.runs.run import Run
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import Transfer
from rehearsal.simulator.prediction.runs.worker import Pace
from rehearsal.topologies.units import Bytes, Count


class Scheme(ABC):
    """How workers exchange what they learn.

    Fields:
        has_optimizer: whether workers step by the plan's optimizer; else servers do,
            and a worker only adds its gradients to its parameters.
        steps_per_update: steps whose gradients make one update of the parameters that
            workers share [1].
        device_bytes: that a device holds for exchanges, beside its own step's [B].
        neighbors, collisions: see `RunRecord`.
    """

    has_optimizer: ClassVar[bool]
    steps_per_update: Count
    device_bytes: Bytes
    neighbors: Graph | None = None
    collisions: Count | None = None

    def __init__(self, setting: Setting) -> None:
        """Keep what the run is of."""
        self._setting = setting

    @abstractmethod
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""

    def transfers(self, paces: Sequence[Pace]) -> Sequence[Transfer]:
        """Messages outside the workers' own steps, at the paces of a run."""
        del paces
        return ()

    def periods(self) -> tuple[int, ...]:
        """Steps of each worker in a period [1]."""
        return (self._setting.keys.cycle_steps,) * self._setting.workers.count

    def exchanged(self) -> tuple[LedgerRow, ...]:
        """Messages of all workers in a period, but for those whose number varies."""
        keys = self._setting.keys
        variable = keys.spec.variable_messages(keys)
        return tuple(row for row in self._ledger() if row.op not in variable)

    def _ledger(self) -> Iterable[LedgerRow]:
        """Messages of all workers in a period."""
        return ()
