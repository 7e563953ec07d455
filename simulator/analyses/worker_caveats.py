"""What an answer says about rows whose workers have no barrier."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import format_seconds


def is_imbalanced(point: Any) -> bool:
    """Return whether a few workers take most steps of a row, which then cannot win."""
    metrics = getattr(point, "measures", None)  # a collective has none
    return bool(metrics and metrics.imbalance)


def warn_of_imbalance(rows: Mapping[int, Any]) -> Finding | None:
    """Warn of the rows in which a few workers take most steps, with the figures of the fastest.

    Args:
        rows: Points by their index in the result's rows.
    """
    imbalanced = {row: point.measures for row, point in rows.items() if is_imbalanced(point)}
    if not imbalanced:
        return None
    fastest_first = sorted(imbalanced, key=lambda row: -imbalanced[row].throughput)
    imbalance = imbalanced[fastest_first[0]].imbalance
    scope = " in the fastest of them" if fastest_first[1:] else ""
    return Finding(
        "warning",
        f"{imbalance.describe()}{scope}, which is no win",
        rows=tuple(fastest_first),
        figures={"fast_workers_step_share": imbalance.step_share},
    )


def warn_of_start(rows: Mapping[int, Any]) -> Finding | None:
    """Give both times of the first of some rows whose start decides its time, if any."""
    for row, point in rows.items():
        metrics = getattr(point, "measures", None)
        if metrics and metrics.random_start_step_time_s:
            lockstep = metrics.step_time_s
            drifted = metrics.random_start_step_time_s
            return Finding(
                "warning",
                f"a step takes {format_seconds(lockstep)} in lockstep, but"
                f" {format_seconds(drifted)} from random starts",
                rows=(row,),
                figures={"step_time_s": lockstep, "random_start_step_time_s": drifted},
            )
    return None
