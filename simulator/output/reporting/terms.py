"""Names that the text report, the HTML page and the plots share."""

from __future__ import annotations

from rehearsal.simulator.planning.node_devices import device_counts
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.topologies.hardware import Device

PART_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "kernel launch overhead",
    "cpu_optimizer_s": "CPU optimizer step",
    "host_copies_s": "exposed host copies",
    "other_s": "other",
}
MEMORY_NAMES = {
    "weights": "weights",
    "gradients": "gradients",
    "optimizer": "optimizer state",
    "activations": "activations",
    "working": "temporary tensors",
    "workspace": "convolution workspace",
    "buffers": "communication buffers",
    "allocator": "reserved, unallocated",
    "overhead": "runtime and libraries",
}
GROUP_NAMES = {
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
}
"""Process groups by mesh axis. Other axes go by their own names."""

_NOT_GPUS = {"x86": "CPU", "tpu": "TPU", "gaudi": "HPU", "trainium": "chip", "": "device"}


def device_noun(device: Device) -> str:
    """`GPU`, `CPU`, `TPU` or `HPU`; `device` if the architecture is unknown."""
    return _NOT_GPUS.get(device.architecture, "GPU")


def cluster_noun(cluster: ClusterSection) -> str:
    """The noun for a cluster's devices; `device` if it mixes kinds."""
    first, *others = {device_noun(device) for device, _ in device_counts(cluster)}
    return "device" if others else first


def counted(count: int, noun: str, plural: str = "") -> str:
    """A count and its noun.

    >>> counted(1, "GPU"), counted(2048, "GPU"), counted(2, "copy", "copies")
    ('1 GPU', '2,048 GPUs', '2 copies')
    """
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"
