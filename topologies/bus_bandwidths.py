"""The bus bandwidth that a site's network achieves, by the number of nodes that a group spans.

Larger groups cross more switches and meet more traffic of other jobs. Plans and profiles state the
effect as a table, such as `{2 = "362 GB/s", 8 = "100 GB/s"}`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from math import inf, log
from typing import Any

from typing_extensions import override

from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, Quantity, format_value
from rehearsal.units import BytesPerSecond, Count, Ratio

BusBandwidths = tuple[tuple[Count, BytesPerSecond], ...]
"""Node counts in ascending order, each with the bus bandwidth of a large all-reduce on them."""

MIN_WIRE_RATE_NODES = 4
"""On fewer nodes, a tree sends fewer bytes than the ring that the bus bandwidth assumes."""

TREE_GAIN: Ratio = 2.0
"""The most by which a tree's bus bandwidth then exceeds the rate of the wire."""

_BANDWIDTH = Quantity("B/s")
_NODE_COUNT = r"^([2-9]|[1-9][0-9]{1,6})$"
_HINT = (
    'write node counts from 2 on, such as {2 = "362 GB/s", 8 = "100 GB/s"}; for one node, pass the'
    " log to `simulate calibrate --from-nccl-tests`"
)


def interpolate_bus_bandwidth(table: BusBandwidths, num_nodes: Count) -> BytesPerSecond:
    """Return the bus bandwidth on `num_nodes` nodes; infinite if the table is empty.

    It follows a power law between two counts, and is constant beyond the first and the last.

    >>> [round(interpolate_bus_bandwidth(((2, 400.0), (8, 100.0)), n)) for n in (2, 4, 64)]
    [400, 200, 100]
    """
    for (fewer, start), (more, end) in pairwise(table):
        if num_nodes < more:
            position = max(log(num_nodes / fewer) / log(more / fewer), 0.0)
            return float(start * (end / start) ** position)
    return table[-1][1] if table else inf


def exceeds_line_rate(table: BusBandwidths, line_rate: BytesPerSecond) -> bool:
    """Return whether nodes whose NICs carry `line_rate` cannot have reached a table's values."""
    return any(rate * min(nodes / MIN_WIRE_RATE_NODES, 1) > line_rate for nodes, rate in table)


@dataclass(frozen=True, slots=True)
class BusBandwidthsParser(FieldCodec):
    """Parses a table of bandwidths by node count, or one bandwidth for all counts."""

    @override
    def parse(self, value: object) -> BusBandwidths:
        """Return the validated table in SI units."""
        table = {2: value} if isinstance(value, str) else value
        if not isinstance(table, Mapping):
            raise InvalidValueError(f"expected a table, got {format_value(value)}", _HINT)
        for count in table:
            if not re.match(_NODE_COUNT, str(count)):
                raise InvalidValueError(f"has the node count {format_value(count)}", _HINT)
        bandwidths = {int(count): _BANDWIDTH.parse(text) for count, text in table.items()}
        return tuple(sorted(bandwidths.items()))

    @override
    def serialize(self, value: BusBandwidths) -> dict[str, str]:
        """Return the table as TOML writes it."""
        return {str(count): _BANDWIDTH.serialize(bandwidth) for count, bandwidth in value}

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of one bandwidth or a table of them."""
        table_schema = {
            "type": "object",
            "propertyNames": {"pattern": _NODE_COUNT},
            "additionalProperties": _BANDWIDTH.schema(),
        }
        return {"anyOf": [table_schema, _BANDWIDTH.schema()]}
