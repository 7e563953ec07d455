"""Format parallel layouts and GPU counts as text."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_resolved_point_plan
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

SITE_AXIS_LABELS = {"data": "DP", "pipeline": "PP"}


def format_gpu_count(count: int) -> str:
    """Return `1 GPU` or `1,024 GPUs`."""
    return pluralize(count, "GPU")


def format_parallel_sizes(layout: Layout) -> str:
    """List the parallel sizes above 1, such as `TP 8 x PP 4 x DP 16`."""
    labelled_sizes = zip(("TP", "PP", "CP", "DP", "EP"), layout[1:6], strict=True)
    return " x ".join(f"{name} {size}" for name, size in labelled_sizes if size > 1) or "one GPU"


def format_schedule(layout: Layout) -> str:
    """Name the pipeline schedule briefly enough for a table."""
    if layout.pipeline == 1:
        return "-"
    return f"VPP {layout.chunks}" if layout.chunks > 1 else layout.schedule


def partial_shard_size(layout: Layout) -> int | None:
    """Return the ZeRO shard group size, or None if the group spans all replicas."""
    return None if layout.shard == layout.data * layout.context else layout.shard


def name_layout(layout: Layout, peers: Sequence[Layout] | None = None) -> str:
    """Name a layout by its parallel sizes and its other settings, except the layers per stage.

    Given `peers`, it names only the settings that tell it from those with the same sizes, and those
    that it needs in order to fit.
    """
    sizes = format_parallel_sizes(layout)
    phrases = _list_settings(layout)
    if peers is not None:
        twins = [_list_settings(peer) for peer in peers if format_parallel_sizes(peer) == sizes]
        phrases = [phrase for phrase in phrases if any(phrase not in twin for twin in twins)]
    if layout.generator_gpus is not None:
        gpus = layout.generator_gpus
        place = f"generators on {format_gpu_count(gpus)}" if gpus else "colocated generators"
        if layout.generator_tensor:
            place += f" at TP {layout.generator_tensor}"
        phrases.append(place)
    if layout.savers:
        phrases.append(format_savers(layout))
    return f"{sizes} with {', '.join(phrases)}" if phrases else sizes


def format_savers(layout: Layout) -> str:
    """List the settings that a layout needs in order to fit, such as `reduce_each = true`."""
    return format_settings({shortest_name(key): value for key, value in layout.savers})


def _list_settings(layout: Layout) -> list[str]:
    shard_size = partial_shard_size(layout)
    zero_phrase = f"ZeRO-{layout.zero}"
    if shard_size:
        zero_phrase += f" in groups of {shard_size}"
    applies_by_phrase = {
        "sequence parallel": layout.sequence,
        "expert TP 1": layout.expert_tensor,
        f"{layout.context_method} CP": layout.context > 1 and layout.context_method,
        "overlapped passes": layout.overlap_passes,
        format_schedule(layout): layout.pipeline > 1,
        "rank order TP-PP-DP": layout.order != RANK_ORDERS[0],
        f"{SITE_AXIS_LABELS.get(layout.site_axis or '')} across sites": layout.site_axis,
        zero_phrase: layout.zero,
        "a balanced batch": layout.batch_balance == "time",
    }
    recomputed = " + ".join(layout.recompute_modules or [layout.recompute])
    phrases = [phrase for phrase, applies in applies_by_phrase.items() if applies]
    return [*phrases, f"micro-batch {layout.micro}", f"recompute {recomputed}"]


def get_layers_per_stage(point: SweepPoint) -> list[int] | None:
    """Return the layers per virtual pipeline stage of a searched layout; None if invalid."""
    return partition_plan(get_resolved_point_plan(point)).layers_per_stage if point.plan else None
