"""The columns that say how sweep points differ besides their step time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from rehearsal.simulator.analyses.point_columns import PointColumn, metric_column
from rehearsal.simulator.output.table import is_constant
from rehearsal.topologies.units import format_quantity


def _exchange_column(key: str, heading: str, format_value: Callable[[Any], str]) -> PointColumn:
    """Declare a column of a point's `Exchange`."""
    return metric_column(
        key,
        heading,
        lambda metrics: getattr(metrics.exchange, key, None),
        format=format_value,
        is_optional=True,
        priority=15,
    )


_format_bytes = partial(format_quantity, unit="B")
BYTES_SENT = _exchange_column("bytes_per_step", "sent/GPU/step", _format_bytes)
EXCHANGE_COLUMNS = (
    BYTES_SENT,
    _exchange_column("cables_per_node", "cables/node", "{:.3g}".format),
    _exchange_column("period", "period", "{:,}".format),
    _exchange_column("workers", "workers", "{:,}".format),
    _exchange_column("staleness", "staleness", "{:,.1f}".format),
)
SPECTRAL_GAP = _exchange_column("spectral_gap", "spectral gap", "{:.3g}".format)
ALGORITHM = replace(
    _exchange_column("algorithm", "algorithm", str), is_redundant=is_constant, is_text=True
)
DISPLAYED_COLUMNS = (
    *EXCHANGE_COLUMNS,
    _exchange_column("link_bytes", "busiest link", _format_bytes),
    SPECTRAL_GAP,
    ALGORITHM,
)
