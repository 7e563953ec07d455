"""What a run asks of a scheme."""

from __future__ import annotations

from typing import ClassVar, Protocol

from rehearsal.simulator.prediction.runs.run import Run
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.topologies.units import Bytes, Count


class Scheme(Protocol):
    """How workers exchange what they learn.

    Fields:
        has_optimizer: whether workers step by the plan's optimizer; else servers do,
            and a worker only adds its gradients to its parameters.
        steps_per_update: steps whose gradients make one update of the parameters that
            workers share [1].
        device_bytes: that a device holds for exchanges, beside its own step's [B].
    """

    has_optimizer: ClassVar[bool]
    steps_per_update: Count
    device_bytes: Bytes

    def __init__(self, setting: Setting) -> None:
        """Read the scheme's keys."""

    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
