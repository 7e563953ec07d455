"""What the replay of a run asks of a scheme."""

from __future__ import annotations

from typing import ClassVar, Protocol

from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.topologies.graphs.arrays import Floats


class Algorithm(Protocol):
    """Parameters of all workers, and of servers if there are any.

    Fields:
        passive: happenings that neither need a worker's steps nor change its model.
    """

    passive: ClassVar[frozenset[What]]

    @property
    def updates(self) -> int:
        """Updates of what workers share, so far [1]."""

    def happen(self, event: Happening) -> None:
        """Change parameters as the scheme does when this happens."""

    def prepare(self, worker: int, steps: int) -> None:
        """Hint that a worker's next non-passive happening comes at this step count."""

    @property
    def shared(self) -> Floats:
        """Parameters that one would keep if the run ended here."""
