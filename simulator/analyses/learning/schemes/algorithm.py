"""What the replay of a run asks of a scheme."""

from __future__ import annotations

from typing import Protocol

from rehearsal.simulator.prediction.runs.history import Happening
from rehearsal.topologies.graphs.arrays import Floats


class Algorithm(Protocol):
    """Parameters of all workers, and of servers if there are any."""

    @property
    def updates(self) -> int:
        """Updates of what workers share, so far [1]."""

    def happen(self, event: Happening) -> None:
        """Change parameters as the scheme does when this happens."""

    @property
    def shared(self) -> Floats:
        """Parameters that one would keep if the run ended here."""
