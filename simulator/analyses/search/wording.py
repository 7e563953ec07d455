"""Layouts in words."""

from __future__ import annotations

from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.prediction.sweeping.points import Measures, Point
from rehearsal.topologies.units import format_quantity


def gpus(count: int) -> str:
    """`1 GPU` or `1,024 GPUs`."""
    return f"{count:,} GPU{'s' * (count != 1)}"


def degrees(layout: Layout) -> str:
    """The degrees above 1, such as `TP 8, PP 4, DP 16`."""
    named = zip(("TP", "PP", "CP", "DP", "EP"), layout[1:6], strict=True)
    return ", ".join(f"{name} {n}" for name, n in named if n > 1) or "one GPU"


def schedule(layout: Layout) -> str:
    """The pipeline schedule, short enough for a table."""
    if layout.pipeline == 1:
        return "-"
    return f"VPP {layout.chunks}" if layout.chunks > 1 else layout.schedule


def shard_group(layout: Layout) -> int | None:
    """The size of the shard group, if states are not sharded across all replicas."""
    return None if layout.shard == layout.data * layout.context else layout.shard


def description(layout: Layout) -> str:
    """Every choice of a layout but its layers per stage."""
    parts = [degrees(layout)]
    if layout.sequence:
        parts.append("sequence parallel")
    if layout.expert_tensor:
        parts.append("expert TP 1")
    if layout.context > 1 and layout.context_method:
        parts.append(f"{layout.context_method} CP")
    if layout.overlap_passes:
        parts.append("overlapped passes")
    if layout.pipeline > 1:
        virtual = f" ({schedule(layout)})" if layout.chunks > 1 else ""
        parts.append(f"{layout.schedule}{virtual}")
    if layout.order != ORDERS[0]:
        parts.append("rank order TP-PP-DP")
    if layout.zero:
        group = shard_group(layout)
        parts.append(f"ZeRO-{layout.zero}" + (f" in groups of {group}" if group else ""))
    recomputed = " + ".join(layout.recompute_modules or [layout.recompute])
    parts += [f"micro-batch {layout.micro}", f"recompute {recomputed}"]
    return ", ".join(parts)


def stage_layers(point: Point) -> list[int] | None:
    """Layers per virtual stage of a search result; None if it has no plan."""
    return staged(point.plan).layers_per_stage if point.plan else None


def step(measures: Measures) -> str:
    """A step time, marked `~` if it is an estimate."""
    return "~" * measures.is_estimate + format_quantity(measures.step_time_s, "s")
