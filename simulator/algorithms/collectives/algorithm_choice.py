"""The algorithm and protocol that each collective of a plan uses."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.primitives.workload import SMALL_MESSAGE_AXES, Axis, Message, Pattern
from rehearsal.units import Bytes, format_quantity

AUTO_ALGORITHM = "auto"
LIBRARY_ALGORITHM = "library"
"""The library's own choice, which ignores the links that the library cannot see."""
LIBRARY_FASTEST_ALGORITHM = "library-fastest"
"""On such links, the fastest that the library can be told to run. Elsewhere its own choice."""
FASTEST_ALGORITHM = "fastest"
"""On such links, the fastest that sends and receives can run. Elsewhere the library's choice."""
UNNAMED_ALGORITHMS = frozenset(
    {AUTO_ALGORITHM, LIBRARY_ALGORITHM, LIBRARY_FASTEST_ALGORITHM, FASTEST_ALGORITHM}
)
NCCL_ALL_REDUCES = {"double-binary-tree": "Tree", "ring": "Ring"}
"""The all-reduces that NCCL can be told to run on any network, with their names in NCCL_ALGO."""
NVLS_ALGORITHMS = frozenset({"in-network", "nvls-tree"})
"""The all-reduces in which a switch adds."""

_REPLICA_AXES: frozenset[Axis] = frozenset({"data", "expert-data", "replicate", "expert-shard"})
_SCALAR_BYTES: Bytes = 8


class Collective(NamedTuple):
    """One kind of collective in a training step, with its algorithm and protocol.

    Fields:
        axis: Mesh axis of the process group.
        bytes: Message size in NCCL's convention [B].
        ranks: Size of the process group.
        algorithm: Name in the algorithm registry; empty if unspecified.
    """

    op: Pattern
    axis: Axis
    bytes: Bytes
    ranks: int
    algorithm: str = ""
    protocol: str = ""

    @property
    def without_algorithm(self) -> Collective:
        """A copy with the algorithm and protocol unspecified."""
        return self._replace(algorithm="", protocol="")

    @property
    def description(self) -> str:
        """A label such as `all-reduce of 25 MB over 16 ranks (data)`."""
        size = format_quantity(self.bytes, "B")
        return f"{self.op} of {size} over {self.ranks} ranks ({self.axis})"


def is_gradient_all_reduce(message: Message) -> bool:
    """Return whether a message all-reduces gradients, and so follows `synchronization.algorithm`.

    A shard group all-reduces them under `sum_whole`, and otherwise only their norm.
    """
    has_sharded_gradients = message.axis == "shard" and message.num_bytes > _SCALAR_BYTES
    is_between_replicas = message.axis in _REPLICA_AXES or has_sharded_gradients
    return message.pattern == "all-reduce" and is_between_replicas


def fixed_algorithm(message: Message, dp_algorithm: str) -> str | None:
    """Return the algorithm that a collective always uses, or None if it is not fixed.

    None means that the library selects it. Gradient norms and FP8 scales are a few bytes and use a
    tree. An all-to-all issues all its sends at once.

    Args:
        dp_algorithm: The plan's algorithm for the all-reduces of gradients.
    """
    if message.axis in SMALL_MESSAGE_AXES:
        return "tree"
    if message.pattern == "all-to-all":
        return "direct"
    if message.is_compressed and dp_algorithm == "ring":
        return dp_algorithm  # an all-gather that replaces the all-reduce follows the plan too
    if dp_algorithm in UNNAMED_ALGORITHMS and message.axis != "data":
        return None
    return dp_algorithm if is_gradient_all_reduce(message) else None
