"""Infer the cluster of an imported plan from its files and from typical hardware."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, gcd, prod
from typing import NamedTuple

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.option_names import NCCL_DISABLE_VARIABLES
from rehearsal.topologies import catalogue

DEFAULT_GPUS_PER_NODE = 8
_MAX_NODES = 4096
_REQUIRED_PEAK_DTYPE = {"fp8": "fp8", "fp8-block": "fp8", "mxfp8": "fp4", "nvfp4": "fp4"}
"""The peak rate that a device must have to support a precision."""


class TypicalNode(NamedTuple):
    """A GPU type with the network link and NIC count that its nodes typically have."""

    device: str
    link: str
    num_nics: int


_TYPICAL_NODES: Mapping[str, TypicalNode] = {
    "gb300": TypicalNode("gb300-288gb", "infiniband-ndr", 4),
    "b300": TypicalNode("b300-sxm-288gb", "infiniband-ndr", 8),
    "gh200": TypicalNode("gh200-96gb", "slingshot-200", 4),
    "gb200": TypicalNode("gb200-186gb", "infiniband-ndr", 4),
    "b200": TypicalNode("b200-sxm-180gb", "infiniband-ndr", 8),
    "h200": TypicalNode("h200-sxm-141gb", "infiniband-ndr", 8),
    "h100": TypicalNode("h100-sxm5-80gb", "infiniband-ndr", 8),
    "h800": TypicalNode("h800-sxm5-80gb", "infiniband-ndr", 8),
    "a100": TypicalNode("a100-sxm4-80gb", "infiniband-hdr", 8),
    "v100": TypicalNode("v100-sxm2-32gb", "infiniband-edr", 4),
    "mi300x": TypicalNode("mi300x", "roce-400", 8),
    "mi250x": TypicalNode("mi250x-gcd", "slingshot-200", 4),
}


class ClusterSize(NamedTuple):
    """The number of nodes and of GPUs per node; 0 means that the job does not say."""

    num_nodes: int = 0
    gpus_per_node: int = 0

    @classmethod
    def from_gpu_count(cls, num_gpus: int, gpus_per_node: int = 0) -> ClusterSize:
        """Split `num_gpus` into equal nodes, of at most 8 GPUs unless `gpus_per_node` is given."""
        if not num_gpus:
            return cls(0, gpus_per_node)
        if not gpus_per_node or num_gpus % gpus_per_node:
            fits_one_node = num_gpus <= DEFAULT_GPUS_PER_NODE
            gpus_per_node = num_gpus if fits_one_node else gcd(num_gpus, DEFAULT_GPUS_PER_NODE)
        return cls(num_gpus // gpus_per_node, gpus_per_node)


def infer_cluster(
    builder: PlanBuilder, stated_size: ClusterSize, likely_sizes: Sequence[ClusterSize] = ()
) -> None:
    """Set the imported plan's GPU, nodes and network to suit its parallel sizes and batch.

    Args:
        builder: Must already hold the model, batch, parallel sizes and precision.
        likely_sizes: Sizes to try first, unless they contradict `stated_size`.
    """
    guess_device(builder)
    size = _choose_size(builder, stated_size, likely_sizes)
    keys = ("cluster.nodes", "cluster.devices_per_node")
    for key, stated_count, count in zip(keys, stated_size, size, strict=True):
        if stated_count == count:
            builder.set_default(key, count, "")
        elif stated_count:
            remark = f"the job says {stated_count}, which does not fit its layout or batch"
            builder.guess(key, count, remark)
        else:
            builder.guess(key, count, "the job does not set it")
    num_gpus = builder.get_int("cluster.nodes") * builder.get_int("cluster.devices_per_node")
    if "batch.global" not in builder.values:
        dp_size = max(1, num_gpus // _gpus_per_replica(builder))
        global_batch_size = dp_size * builder.get_int("batch.micro")
        builder.guess("batch.global", global_batch_size, "one micro-batch per data-parallel rank")
    add_default_network(builder)


def guess_device(builder: PlanBuilder) -> None:
    """Set the plan's GPU to the one that the imported files mention, or else a default."""
    required_dtype = _REQUIRED_PEAK_DTYPE.get(str(builder.values.get("training.precision")))
    text = builder.source_text.lower()
    mentioned_gpus = [
        name
        for name, node in _TYPICAL_NODES.items()
        # The lookarounds keep "b200" from matching in "gb200", and "a100" in "a1000".
        if re.search(rf"(?<![a-z0-9]){name}(?![0-9])", text)
        and (not required_dtype or required_dtype in catalogue.get_device(node.device).peak)
    ]
    # Files that mention several GPUs are ambiguous, so they get the default too.
    name, remark = "b200" if required_dtype == "fp4" else "h100", "the job names no single GPU"
    if len(mentioned_gpus) == 1:
        name, remark = mentioned_gpus[0], f"the job mentions {mentioned_gpus[0].upper()}"
    builder.guess("cluster.device", _TYPICAL_NODES[name].device, remark)


def read_nccl_environment(variables: Mapping[str, str], builder: PlanBuilder) -> None:
    """Apply the NCCL variables that affect the links within a node."""
    if builder.get_int("cluster.devices_per_node") == 1:
        return
    for key, (name, value) in NCCL_DISABLE_VARIABLES.items():
        if variables.get(name) == value:
            builder.set_default(key, False, f"{name}={value}")


def add_default_network(builder: PlanBuilder) -> None:
    """Give a multi-node plan the network that is typical for its GPU."""
    if builder.get_int("cluster.nodes") == 1:
        return
    device = str(builder.values["cluster.device"])
    typical = next(
        (node for node in _TYPICAL_NODES.values() if node.device == device), _TYPICAL_NODES["h100"]
    )
    note = "typical for this GPU: change with --set cluster.network.link=…"
    builder.set_default("cluster.network.link", typical.link, note)
    num_nics = min(typical.num_nics, max(1, builder.get_int("cluster.devices_per_node")))
    note = "NICs per node, typical for this GPU"
    builder.set_default("cluster.network.adapters_per_node", num_nics, note)


def _choose_size(
    builder: PlanBuilder, stated_size: ClusterSize, likely_sizes: Sequence[ClusterSize]
) -> tuple[int, int]:
    """Return the stated cluster size, or else the smallest that fits the job."""
    consistent_sizes = [
        size
        for size in likely_sizes
        if all(stated in {0, count} for stated, count in zip(stated_size, size, strict=True))
    ]
    for num_nodes, gpus_per_node in (*consistent_sizes, *_candidate_sizes(builder, stated_size)):
        if _is_valid_gpu_count(builder, num_nodes * gpus_per_node):
            return num_nodes, gpus_per_node
    return stated_size.num_nodes or 1, stated_size.gpus_per_node or DEFAULT_GPUS_PER_NODE


def _candidate_sizes(builder: PlanBuilder, stated_size: ClusterSize) -> Iterator[tuple[int, int]]:
    num_nodes = builder.get_int("cluster.nodes", 0) or stated_size.num_nodes
    gpus_per_node = builder.get_int("cluster.devices_per_node", 0) or stated_size.gpus_per_node
    if num_nodes:
        yield num_nodes, gpus_per_node or DEFAULT_GPUS_PER_NODE
    min_gpus = _gpus_per_replica(builder) * _min_dp_size(builder)
    min_nodes = ceil(min_gpus / (gpus_per_node or DEFAULT_GPUS_PER_NODE))
    for count in range(min_nodes, min(min_nodes + 64, _MAX_NODES)):
        yield count, gpus_per_node or DEFAULT_GPUS_PER_NODE
    # The last resort is smaller nodes, for a batch that no number of full nodes divides.
    for count in (4, 2, 1):
        yield ceil(min_gpus / count), count


def _gpus_per_replica(builder: PlanBuilder) -> int:
    parallel_keys = ("tensor", "pipeline", "context")
    return prod(max(1, builder.get_int(f"parallelism.{name}")) for name in parallel_keys)


def _min_dp_size(builder: PlanBuilder) -> int:
    """Return the smallest DP size that can hold an expert-parallel group."""
    ep_size = builder.get_int("parallelism.expert")
    ranks_per_replica = builder.get_int("parallelism.context")
    # Unsharded experts use the TP ranks as further expert-parallel ranks.
    if builder.values.get("parallelism.expert_tensor") == 1:
        ranks_per_replica *= builder.get_int("parallelism.tensor")
    return ceil(ep_size / ranks_per_replica)


def _is_valid_gpu_count(builder: PlanBuilder, num_gpus: int) -> bool:
    """Return whether replicas, experts and samples divide evenly over `num_gpus`."""
    dp_size, remainder = divmod(num_gpus, _gpus_per_replica(builder))
    if remainder or not dp_size or dp_size % _min_dp_size(builder):
        return False
    samples_per_micro_step = dp_size * max(1, builder.get_int("batch.micro"))
    return builder.get_int("batch.global", samples_per_micro_step) % samples_per_micro_step == 0
