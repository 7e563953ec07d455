"""The columns that say how sweep points differ besides their step time."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from rehearsal.simulator.analyses.point_columns import PointColumn, metric_column
from rehearsal.topologies.units import format_quantity

DASH = "–"


def _exchange_column(key: str, heading: str, format_value: Callable[[Any], str]) -> PointColumn:
    """Declare a column of a point's `Exchange`."""
    return metric_column(
        key,
        heading,
        lambda metrics: getattr(metrics.exchange, key, None),
        format=format_value,
        is_optional=True,
        is_redundant=lambda cells: len(cells - {DASH}) == 1,
        priority=11,
    )


EXCHANGE_COLUMNS = (
    _exchange_column("bytes_per_step", "sent/GPU/step", partial(format_quantity, unit="B")),
    _exchange_column("cables_per_node", "cables/node", "{:.3g}".format),
    _exchange_column("period", "period", "{:,}".format),
    _exchange_column("workers", "workers", "{:,}".format),
    _exchange_column("staleness", "staleness", "{:,.1f}".format),
)
