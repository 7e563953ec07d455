"""Format parallel layouts, GPU counts and step times as text."""

from __future__ import annotations

from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_resolved_point_plan
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.tables.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.step.job import partition_plan
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.topologies.units import format_quantity

SITE_AXIS_LABELS = {"data": "DP", "pipeline": "PP"}
GENERATOR_LEGEND = "gen: GPUs that generate (all: colocated). gTP: their TP size."


def format_gpu_count(count: int) -> str:
    """Return `1 GPU` or `1,024 GPUs`."""
    return pluralize(count, "GPU")


def format_parallel_sizes(layout: Layout) -> str:
    """List the parallel sizes above 1, such as `TP 8, PP 4, DP 16`."""
    labelled_sizes = zip(("TP", "PP", "CP", "DP", "EP"), layout[1:6], strict=True)
    return ", ".join(f"{name} {size}" for name, size in labelled_sizes if size > 1) or "one GPU"


def format_schedule(layout: Layout) -> str:
    """Name the pipeline schedule briefly enough for a table."""
    if layout.pipeline == 1:
        return "-"
    return f"VPP {layout.chunks}" if layout.chunks > 1 else layout.schedule


def partial_shard_size(layout: Layout) -> int | None:
    """Return the ZeRO shard group size, or None if the group spans all replicas."""
    return None if layout.shard == layout.data * layout.context else layout.shard


def describe_layout(layout: Layout) -> str:
    """Describe every setting of a layout except its layers per stage."""
    phrases = [format_parallel_sizes(layout)]
    if layout.sequence:
        phrases.append("sequence parallel")
    if layout.expert_tensor:
        phrases.append("expert TP 1")
    if layout.context > 1 and layout.context_method:
        phrases.append(f"{layout.context_method} CP")
    if layout.overlap_passes:
        phrases.append("overlapped passes")
    if layout.pipeline > 1:
        virtual_stages_text = f" ({format_schedule(layout)})" if layout.chunks > 1 else ""
        phrases.append(f"{layout.schedule}{virtual_stages_text}")
    if layout.order != RANK_ORDERS[0]:
        phrases.append("rank order TP-PP-DP")
    if layout.site_axis:
        phrases.append(f"{SITE_AXIS_LABELS[layout.site_axis]} across sites")
    if layout.zero:
        shard_group_size = partial_shard_size(layout)
        phrases.append(
            f"ZeRO-{layout.zero}"
            + (f" in groups of {shard_group_size}" if shard_group_size else "")
        )
    recomputed = " + ".join(layout.recompute_modules or [layout.recompute])
    phrases += [f"micro-batch {layout.micro}", f"recompute {recomputed}"]
    if layout.generator_gpus is not None:
        return f"{describe_generators(layout)}; trainer {', '.join(phrases)}"
    return ", ".join(phrases)


def describe_generators(layout: Layout) -> str:
    """Describe the split of an RL layout, such as `64 GPUs generate at TP 4`."""
    tp_text = f" at TP {layout.generator_tensor}" if layout.generator_tensor else ""
    if not layout.generator_gpus:
        return f"colocated generators{tp_text}"
    return f"generators on {format_gpu_count(layout.generator_gpus)}{tp_text}"


def get_layers_per_stage(point: SweepPoint) -> list[int] | None:
    """Return the layers per virtual pipeline stage of a searched layout; None if invalid."""
    return partition_plan(get_resolved_point_plan(point)).layers_per_stage if point.plan else None


def format_step_time(metrics: PointMetrics) -> str:
    """Format a step time, after `about` if it is an estimate."""
    return "about " * metrics.is_estimate + format_quantity(metrics.step_time_s, "s")
