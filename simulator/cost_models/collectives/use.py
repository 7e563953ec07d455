"""Which algorithm and protocol does a collective run?"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.primitives.workload import FEW_BYTES, Axis, Message, Pattern
from rehearsal.topologies.units import Bytes, format_quantity


class Collective(NamedTuple):
    """One kind of collective, and how it is run.

    Fields:
        op: what it does.
        axis: of the mesh, whose group takes part.
        bytes: in NCCL's convention [B].
        ranks: that take part [1].
        algorithm: name in the table of collectives; empty where it is left open.
        protocol: of the links.
    """

    op: Pattern
    axis: Axis
    bytes: Bytes
    ranks: int
    algorithm: str = ""
    protocol: str = ""

    @property
    def opened(self) -> Collective:
        """The same with the algorithm left open."""
        return self._replace(algorithm="", protocol="")

    @property
    def described(self) -> str:
        """Such as `all-reduce of 25 MB over 16 ranks (data)`."""
        size = format_quantity(self.bytes, "B")
        return f"{self.op} of {size} over {self.ranks} ranks ({self.axis})"


def algorithm_for(message: Message, sums: str) -> str | None:
    """Algorithm that a collective has on any network; None where a library chooses.

    Norms over all ranks of a replica and scales over those of a stage are a few bytes,
    for which there is a tree; the parts of an all-to-all are sent all at once.

    Args:
        message: the collective.
        sums: what the plan says of all-reduces between replicas.
    """
    if message.axis in FEW_BYTES:
        return "tree"
    if message.pattern == "all-to-all":
        return "direct"
    if message.is_compressed and sums == "ring":
        return sums  # an all-gather that replaces the all-reduce follows the plan too
    is_sum = message.axis == "data" and message.pattern == "all-reduce"
    return sums if is_sum else None
