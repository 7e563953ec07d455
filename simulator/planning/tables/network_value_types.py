"""Value types of the network tables: names, link endpoints and ring orders."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from typing_extensions import override

from rehearsal.topologies.section import Parsed, Refusal, shown

# Written out, so that a plan on a switch loads no graphs; a test compares.
Topology = Literal[
    "switch",
    "ring",
    "wheel",
    "random",
    "random-regular",
    "star",
    "full",
    "torus",
    "mesh",
    "hypercube",
    "fat-tree",
    "leaf-spine",
    "clos",
    "rail-optimized",
    "dragonfly",
    "file",
]
NodeTopology = Literal[
    "switch", "full", "nvlink-pairs", "hybrid-cube-mesh", "pcie-single-root", "pcie-dual-root"
]
RingOrder = Literal["auto", "rank"] | tuple[int, ...]
AdaptersOn = Literal["switch", "socket"]
Routing = Literal["shortest", "up-down", "dimension-order"]
Multipath = Literal["split", "hashed", "one"]

End = int | str
Cable = tuple[End, End]
_CABLE = '["host 3", "host 4"]'
_ORDERS = '"auto", "rank", or a list of all node indices, such as [0, 2, 1, 3]'


def _is_number(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


@dataclass(frozen=True, slots=True)
class Ends(Parsed):
    """Marks the two ends of a cable, by label or number: `Annotated[Cable, Ends()]`."""

    @override
    def parse(self, value: object) -> Cable:
        """The two ends in `value`."""
        if isinstance(value, list | tuple) and len(value) == 2:
            a, b = value
            if all(isinstance(end, str) or _is_number(end) for end in value):
                return a, b
        problem = f"expected the two endpoints of a link, got {shown(value)}"
        raise Refusal(problem, f"write {_CABLE}, or the indices of both")

    @override
    def schema(self) -> dict[str, Any]:
        """JSON Schema of the pair."""
        number = {"type": "integer", "minimum": 0}
        end = {"anyOf": [{"type": "string"}, number]}
        return {"type": "array", "items": end, "minItems": 2, "maxItems": 2}


@dataclass(frozen=True, slots=True)
class Order(Parsed):
    """Marks the order of nodes around a ring: a word, or all their numbers."""

    @override
    def parse(self, value: object) -> RingOrder:
        """Order in `value`."""
        if value == "auto":
            return "auto"
        if value == "rank":
            return "rank"
        if isinstance(value, list | tuple) and value and all(map(_is_number, value)):
            return tuple(value)
        raise Refusal(f"expected a node order, got {shown(value)}", f"write {_ORDERS}")

    @override
    def schema(self) -> dict[str, Any]:
        """JSON Schema of either."""
        numbers = {"type": "array", "items": {"type": "integer", "minimum": 0}}
        return {"anyOf": [{"enum": ["auto", "rank"]}, {**numbers, "minItems": 1}]}
