"""The interface of a synchronization scheme's update rule, applied event by event."""

from __future__ import annotations

from typing import ClassVar, Protocol

from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class TrainingAlgorithm(Protocol):
    """A synchronization scheme's update rule, with the parameters of all workers and servers.

    Fields:
        passive_events: Event kinds that neither read nor change the parameters of the event's
            worker.
    """

    passive_events: ClassVar[frozenset[ParameterEventKind]]

    @property
    def num_updates(self) -> int:
        """Number of updates of the shared parameters so far."""

    def handle_event(self, event: ParameterEvent) -> None:
        """Apply the scheme's update rule for one event."""

    def prefetch(self, worker: int, end_step: int) -> None:
        """Hint that the worker trains locally, without an exchange, until step `end_step`."""

    @property
    def shared_parameters(self) -> FloatArray:
        """The parameters that would be saved if the run ended now."""
