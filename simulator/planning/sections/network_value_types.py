"""Value types of the network settings: topology names, link endpoints and ring orders."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from typing_extensions import override

from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, format_value

# Listed here so that a plan on a switch imports no graph modules. A test keeps the list in sync
# with the generators.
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
NicAttachment = Literal["switch", "socket"]
SiteAxis = Literal["data", "pipeline"]
Routing = Literal["shortest", "up-down", "dimension-order"]
Multipath = Literal["split", "hashed", "one"]

Endpoint = int | str
Cable = tuple[Endpoint, Endpoint]
_CABLE_EXAMPLE = '["host 3", "host 4"]'


def _is_index(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


@dataclass(frozen=True, slots=True)
class EndpointsParser(FieldCodec):
    """Parses the two endpoints of a cable, each given by label or index."""

    @override
    def parse(self, value: object) -> Cable:
        """Return the validated pair of endpoints."""
        if isinstance(value, list | tuple) and len(value) == 2:
            source, target = value
            if all(isinstance(endpoint, str) or _is_index(endpoint) for endpoint in value):
                return source, target
        problem = f"expected the two endpoints of a link, got {format_value(value)}"
        raise InvalidValueError(problem, f"write {_CABLE_EXAMPLE}, or the indices of both")

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a pair of link endpoints."""
        index_schema = {"type": "integer", "minimum": 0}
        endpoint_schema = {"anyOf": [{"type": "string"}, index_schema]}
        return {"type": "array", "items": endpoint_schema, "minItems": 2, "maxItems": 2}


@dataclass(frozen=True, slots=True)
class RingOrderParser(FieldCodec):
    """Parses the node order of a ring, or a placement: `auto`, `rank` or a list of indices."""

    expected: str = "a node order"
    items: str = "all node indices"

    @override
    def parse(self, value: object) -> RingOrder:
        """Return the validated ring order."""
        if value == "auto":
            return "auto"
        if value == "rank":
            return "rank"
        if isinstance(value, list | tuple) and value and all(map(_is_index, value)):
            return tuple(value)
        hint = f'write "auto", "rank", or a list of {self.items}, such as [0, 2, 1, 3]'
        raise InvalidValueError(f"expected {self.expected}, got {format_value(value)}", hint)

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a keyword or a list of indices."""
        list_schema = {"type": "array", "items": {"type": "integer", "minimum": 0}}
        return {"anyOf": [{"enum": ["auto", "rank"]}, {**list_schema, "minItems": 1}]}
