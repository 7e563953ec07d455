"""The kinds of layout that were validated against published measurements.

A test compares this list with the tables in `calibration/published`.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.sweeping.points import SweepPoint


class LayoutKind(NamedTuple):
    """What two layouts must share for a measurement of one to validate the other.

    Fields:
        schedule: Name of the pipeline schedule. Empty without a pipeline.
        has_pp_before_dp: Whether PP is inner to DP in the rank order.
    """

    schedule: str
    zero_stage: int
    has_cp: bool = False
    has_ep: bool = False
    has_pp_before_dp: bool = False


VALIDATED_KINDS = frozenset(
    {
        LayoutKind("", 0),
        LayoutKind("", 1),
        LayoutKind("", 1, has_ep=True),
        LayoutKind("", 1, has_cp=True),
        LayoutKind("", 1, has_cp=True, has_ep=True),
        LayoutKind("", 2),
        LayoutKind("", 3),
        LayoutKind("", 3, has_cp=True),
        LayoutKind("1f1b", 0),
        LayoutKind("1f1b", 1),
        LayoutKind("1f1b", 1, has_ep=True),
        LayoutKind("gpipe", 0),
        LayoutKind("interleaved", 0),
        LayoutKind("interleaved", 1),
        LayoutKind("interleaved", 1, has_ep=True),
        LayoutKind("interleaved", 1, has_cp=True),
        LayoutKind("interleaved", 1, has_cp=True, has_ep=True),
        LayoutKind("interleaved", 2),
        LayoutKind("interleaved", 3, has_ep=True),
        LayoutKind("zb-auto", 0),
    }
)


def get_layout_kind(plan: Plan) -> LayoutKind:
    """Return the pipeline schedule, ZeRO stage and kinds of parallelism that a plan uses."""
    parallelism = plan.parallelism
    has_pipeline = parallelism.pipeline > 1
    return LayoutKind(
        schedule=parallelism.schedule if has_pipeline else "",
        zero_stage=parallelism.zero if parallelism.num_replicas > 1 else 0,
        has_cp=parallelism.context > 1,
        has_ep=parallelism.expert > 1,
        has_pp_before_dp=has_pipeline and parallelism.parallel_dims.is_pp_before_dp,
    )


def is_unvalidated(point: SweepPoint) -> bool:
    """Whether no published run has this kind of layout."""
    return point.plan is not None and get_layout_kind(point.plan) not in VALIDATED_KINDS
