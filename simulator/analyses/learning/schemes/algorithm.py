"""The interface through which a replay drives a synchronization scheme."""

from __future__ import annotations

from typing import ClassVar, Protocol

from rehearsal.simulator.prediction.runs.history import ParameterEvent, ParameterEventKind
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class TrainingAlgorithm(Protocol):
    """Holds the parameters of all workers and of any servers.

    Fields:
        passive_events: Event types that neither need a worker's steps nor change its model.
    """

    passive_events: ClassVar[frozenset[ParameterEventKind]]

    @property
    def num_updates(self) -> int:
        """Number of updates of the shared parameters so far."""

    def handle_event(self, event: ParameterEvent) -> None:
        """Apply the scheme's update rule for one event."""

    def prefetch(self, worker: int, end_step: int) -> None:
        """Hint that the worker's next non-passive event comes at `end_step`."""

    @property
    def shared_parameters(self) -> FloatArray:
        """The parameters that would be saved if the run ended now."""
