"""Labels and short phrases that the text report, the HTML page and the plots share."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from textwrap import shorten

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.own_graphs import number_namesakes
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import SimulatedRank
from rehearsal.topologies.hardware import Device
from rehearsal.units import Seconds

MIN_VISIBLE_FRACTION = 5e-4
"""Plots and the HTML page omit components below this fraction of the total."""
COMPONENT_LABELS = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "schedule_bubble_s": "pipeline bubble",
    "uneven_stages_s": "uneven stages",
    "synchronization_s": "waiting for other ranks",
    "host_s": "kernel launch overhead",
    "cpu_optimizer_s": "CPU optimizer step",
    "host_copies_s": "exposed host copies",
    "data_loading_s": "data loading",
    "other_s": "other",
}
CANNOT_LAUNCH = "CANNOT LAUNCH"
TIME_CONDITIONS = {"out_of_memory": "if it fit", "cannot_launch": "if it ran"}
"""What the times of a job that fails assume, by its status."""
RETRY_WARNING = "allocator retries near capacity can double the step time"
MEMORY_LABELS = {
    "weights": "weights",
    "gradients": "gradients",
    "optimizer": "optimizer state",
    "activations": "activations",
    "working": "temporary tensors",
    "workspace": "convolution workspace",
    "buffers": "communication buffers",
    "allocator": "reserved, unallocated",
    "overhead": "runtime and libraries",
    "generator": "generator and KV cache",
    "host": "host RAM (shared)",
}
GROUP_LABELS = {
    "tensor": "TP",
    "pipeline": "PP",
    "data": "DP",
    "context": "CP",
    "expert": "EP",
    "expert-inside": "EP intra-node",
    "expert-across": "EP inter-node",
    "expert-data": "expert DP",
    "expert-shard": "expert DP shard",
    "shard": "DP shard",
    "replicate": "DP replicate",
    "model": "TP x PP",
    "weight-sync": "weight sync",
}
"""The label of each process group by mesh axis. Other axes are printed unchanged."""

_CHANGE_WIDTH = 38  # columns
_NON_GPU_NOUNS = {
    "x86": "CPU",
    "tpu": "TPU",
    "gaudi": "HPU",
    "trainium": "chip",
    "ascend": "NPU",
    "": "device",
}


def list_components(breakdown: Breakdown) -> dict[str, Seconds]:
    """Return the time of each component of a step, in the order in which reports show them."""
    return {name: getattr(breakdown, name) for name in COMPONENT_LABELS}


def plan_name(plan: Plan) -> str:
    """Return the plan's title or, if it has none, its model's name."""
    return plan.title or plan.build_model().name


def format_change(key: str, pair: tuple[object, object]) -> str:
    """Return `tensor 8 -> 4`; without the old value if that is too long."""
    before, after = map(_format_setting, number_namesakes(pair))
    name = shortest_name(key)
    text = f"{name} {before} -> {after}"
    if len(text) > _CHANGE_WIDTH:
        text = f"{name} -> {after}"
    return shorten(text, _CHANGE_WIDTH, placeholder=" ...")


def _format_setting(value: object) -> str:
    if not isinstance(value, list | tuple):
        return "default" if value is None else format_value(value)
    if any(isinstance(item, dict) for item in value):
        return pluralize(len(value), "table")
    return str(list(value)) if value else "none"


def format_verdict(fits: str | None, *, is_oom: bool) -> str:
    """Return `fits` or `OOM`, or a risk label if the peak is near the capacity."""
    if fits == "close":
        return "LIKELY OOM" if is_oom else "OOM RISK"
    return "fits" if fits == "yes" else "OOM"


def device_noun(device: Device) -> str:
    """Return `GPU`, `CPU`, `TPU` or `HPU`; `device` for an unknown architecture."""
    return _NON_GPU_NOUNS.get(device.architecture, "GPU")


def cluster_noun(cluster: ClusterSection) -> str:
    """Return `GPU`, `CPU` or the like for a cluster's devices; `device` if they are mixed."""
    noun, *other_nouns = {device_noun(device) for device, _ in count_nodes_by_device(cluster)}
    return "device" if other_nouns else noun


def format_devices(cluster: ClusterSection) -> str:
    """Format a cluster's devices, such as `16 x h100-sxm5-80gb + 8 x a100-sxm4-80gb`."""
    return " + ".join(
        f"{num_nodes * cluster.gpus_per_node:,} x {device.name}"
        for device, num_nodes in count_nodes_by_device(cluster)
    )


def name_rank_nodes(job: Job, sim_rank: SimulatedRank) -> str:
    """Return what follows a simulated rank's name on unequal nodes, such as ` on rtx-3090`."""
    if not job.resolved.cluster.has_unequal_nodes:
        return ""
    names = []
    for kind, cost_model, _ in job.list_gpus(sim_rank):
        slowdown = "" if kind.slowdown == 1 else f" (slowdown {kind.slowdown:g})"
        names.append(cost_model.cluster.device.name + slowdown)
    return f" on {' and '.join(names)}"


def format_nodes(num_nodes: int, gpus_per_node: int, device: Device) -> str:
    """Format identical nodes, such as `2 nodes x 8 h100-sxm5-80gb`."""
    return f"{pluralize(num_nodes, 'node')} x {gpus_per_node} {device.name}"


def pluralize(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun in the singular or plural.

    >>> pluralize(1, "GPU"), pluralize(2048, "GPU"), pluralize(2, "copy", "copies")
    ('1 GPU', '2,048 GPUs', '2 copies')
    """
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def format_stage_sizes(sizes: Sequence[int]) -> str:
    """Format the layers per stage, abbreviating runs of equal stages.

    >>> format_stage_sizes([3, 4, 4, 4, 2, 2]), format_stage_sizes([8, 8])
    ('3, 4 (3 stages), 2, 2', '8')
    """
    if len(set(sizes)) == 1:
        return str(sizes[0])
    runs = ((size, len(list(run))) for size, run in groupby(sizes))
    return ", ".join(
        f"{size} ({count} stages)" if count > 2 else ", ".join([str(size)] * count)
        for size, count in runs
    )
