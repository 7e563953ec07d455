"""Warn where a time rests on an unmeasured host for offloading, or on unmeasured Omni-Path."""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.simulator.planning.tables.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.prediction.intervals.offload_range import (
    MIN_NOTED_SLOWDOWN,
    find_offload_range,
)
from rehearsal.simulator.prediction.intervals.omni_path import (
    HIGHEST_RATE,
    LOWEST_RATE,
    crosses_unmeasured_omni_path,
    has_unmeasured_omni_path,
)
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, convert_to_unit

_OMNI_PATH_WARNING = (
    f"on Omni-Path, NCCL has reached only {convert_to_unit(LOWEST_RATE, 'GB/s'):.0f} to"
    f" {convert_to_unit(HIGHEST_RATE, 'GB/s'):.0f} GB/s per node, at the one site with known"
    " logs; the prediction assumes nearly the line rate, so measure the network with"
    f" `simulate calibrate --links`, or state {BUS_BANDWIDTH_KEY}"
)


def list_omni_path_warnings(cluster: Cluster, profile: Profile) -> list[str]:
    """Return a warning if messages cross Omni-Path at an assumed rate."""
    return [_OMNI_PATH_WARNING] if has_unmeasured_omni_path(cluster, profile) else []


def list_host_warnings(result: Prediction) -> list[str]:
    """Return the warnings of one prediction."""
    _, slowdown = find_offload_range(result)
    profile = get_resolved_plan(result).profile
    return [*_list_offload_warnings(slowdown), *list_omni_path_warnings(result.cluster, profile)]


def list_table_host_warnings(points: Iterable[SweepPoint]) -> list[str]:
    """Return the warnings that apply to any row of a table, each once."""
    rows = [(point.plan, point.measures) for point in points if point.plan and point.measures]
    slowdowns = (metrics.offload_ratios[1] for _, metrics in rows if metrics.offload_ratios)
    warnings = _list_offload_warnings(max(slowdowns, default=1.0))
    if any(crosses_unmeasured_omni_path(plan.cluster) for plan, _ in rows):
        warnings.append(_OMNI_PATH_WARNING)
    return warnings


def list_host_notes(points: Iterable[SweepPoint]) -> list[str]:
    """Return those warnings as the notes below a table."""
    return [f"Warning: {warning}." for warning in list_table_host_warnings(points)]


def _list_offload_warnings(slowdown: Ratio) -> list[str]:
    if slowdown <= MIN_NOTED_SLOWDOWN:
        return []
    warning = (
        "the speed of the host is assumed, and on a slow one offloading makes a step up to"
        f" {slowdown:.1f} times as long; measure a step and run"
        " `simulate calibrate --from-run PLAN TIME --trust-runs`, or state site.cpu_optimizer and"
        " site.host_copy in a profile"
    )
    return [warning]
