"""The columns that say how sweep points differ besides their step time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from rehearsal.simulator.analyses.point_columns import PointColumn, metric_column
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import Column, all_are, is_constant
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Seconds, format_quantity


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
BYTES_SENT = _exchange_column("inter_node_bytes_per_step", "sent/node/step", _format_bytes)
BYTES_OF_SCHEMES = replace(BYTES_SENT, role="answer", is_redundant=all_are(_format_bytes(0)))
"""The same in a comparison of schemes, where it is news that they send equally much."""
STALENESS = _exchange_column("staleness", "staleness", "{:,.1f}".format)
EXCHANGE_COLUMNS = (
    _exchange_column("bytes_per_step", "sent/GPU/step", _format_bytes),
    _exchange_column("cables_per_node", "cables/node", "{:.3g}".format),
    _exchange_column("period", "period", "{:,}".format),
    _exchange_column("workers", "workers", "{:,}".format),
    STALENESS,
)
SPECTRAL_GAP = _exchange_column("spectral_gap", "spectral gap", "{:.3g}".format)
ALGORITHM = replace(
    _exchange_column("algorithm", "algorithm", str), is_redundant=is_constant, is_text=True
)
DISPLAYED_COLUMNS = (
    BYTES_SENT,
    *EXCHANGE_COLUMNS[1:],
    _exchange_column("link_bytes", "busiest link", _format_bytes),
    SPECTRAL_GAP,
    ALGORITHM,
)


def get_algorithm_times(point: SweepPoint) -> tuple[Seconds | None, Seconds | None]:
    """Return the step times with the library's algorithms and with any; None if they are one."""
    metrics = point.measures
    if not (metrics and metrics.algorithm_ratio):
        return None, None
    return metrics.step_time_s, metrics.algorithm_ratio * metrics.step_time_s


CUSTOM_TIME: PointColumn = Column(
    "fastest_step_time_s", "custom", lambda point: get_algorithm_times(point)[1], format_seconds
)
ALGORITHM_TIMES: tuple[PointColumn, ...] = (
    Column("library_step_time_s", None, lambda point: get_algorithm_times(point)[0]),
    CUSTOM_TIME,
)
