"""Infer the cluster of an imported plan from its files and from typical hardware."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, gcd
from typing import NamedTuple

from rehearsal.simulator.interop.conventions import (
    NCCL_DISABLE_VARIABLES,
    NCCL_QUEUE_PAIRS_VARIABLE,
    NCCL_SOCKET_VARIABLES,
    SOCKETS_KEY,
)
from rehearsal.simulator.interop.importing.device_names import find_mentioned_variant
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.memory.nccl_buffers import NCCL_BUFFER_VARIABLE
from rehearsal.simulator.planning.import_guesses import (
    LINK_KEY,
    NICS_KEY,
    describe_unknown_nodes,
    guess_network,
)
from rehearsal.simulator.planning.sections.imported import Transport
from rehearsal.simulator.planning.sections.short_keys import QUEUE_PAIRS_KEY, WINDOW_KEY
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import MAX_QUEUE_PAIRS, MAX_SOCKETS

DEFAULT_GPUS_PER_NODE = 8
_NODE_SIZE_KEY = "cluster.gpus_per_node"
_MAX_NODES = 4096
_MAX_SOCKET_THREADS = 16
_REQUIRED_PEAK_DTYPE = {"fp8": "fp8", "fp8-block": "fp8", "mxfp8": "fp4", "nvfp4": "fp4"}
"""For each precision, the dtype for which a GPU must have a peak FLOP/s to support it."""


_GPU_FAMILIES = (
    *("gb300", "b300", "gh200", "gb200", "b200", "h200", "h100", "h800", "h20", "a100", "a800"),
    *("v100-32gb", "mi300x", "mi325x", "mi355x", "mi455x", "mi250x-gcd", "l40s", "a6000", "vr200"),
)
"""Catalogue GPUs. If a job's files mention the first word of one name, that is the job's GPU."""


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
    keys = ("cluster.nodes", _NODE_SIZE_KEY)
    for key, stated_count, count in zip(keys, stated_size, size, strict=True):
        if stated_count == count:
            builder.set_default(key, count, "")
        elif stated_count:
            remark = f"the job says {stated_count}, which does not fit its layout or batch"
            builder.guess(key, count, remark)
        else:
            builder.guess(key, count, "the job does not set it")
    if "batch.global" not in builder.values:
        global_batch_size = builder.dp_size * builder.get_int("batch.micro")
        builder.guess("batch.global", global_batch_size, "one micro-batch per data-parallel rank")
    add_default_network(builder)


def guess_device(builder: PlanBuilder) -> None:
    """Set the plan's GPU to the one that the imported files mention, or else a default."""
    required_dtype = _REQUIRED_PEAK_DTYPE.get(str(builder.values.get("training.precision")))
    text = builder.source_text.lower()
    words = {name.partition("-")[0]: name for name in _GPU_FAMILIES}
    # The lookarounds keep "b200" from matching in "gb200", and "a100" in "a1000".
    found = {word for word in words if re.search(rf"(?<![a-z0-9]){word}(?![0-9])", text)}
    devices = {word: load_device(words[word]) for word in found}
    mentioned = [word for word in found if required_dtype in {None, *devices[word].peak}]
    # Files that mention several GPUs are ambiguous, so they get the default too.
    if len(mentioned) == 1:
        device = load_device(find_mentioned_variant(devices[mentioned[0]].name, text))
        remark = f"the job mentions {mentioned[0].upper()}"
    else:
        device = load_device("b200" if required_dtype == "fp4" else "h100")
        remark = "the job names no single GPU"
    builder.guess("cluster.device", device.name, remark)


def read_nccl_environment(variables: Mapping[str, str], builder: PlanBuilder) -> None:
    """Apply the NCCL variables that select the links within and between nodes."""
    builder.transport, setting = _find_transport(variables)
    add_default_network(builder)
    if builder.transport == "tcp" and _has_rdma_link(builder):
        builder.warn(setting, f"NCCL then uses TCP, although {LINK_KEY} is an RDMA link")
    if builder.get_int("cluster.nodes") > 1:
        _read_sockets(variables, builder)
        _read_window(variables, builder)
        _read_queue_pairs(variables, builder)
    if builder.get_int(_NODE_SIZE_KEY) == 1:
        return
    for key, (name, value) in NCCL_DISABLE_VARIABLES.items():
        if variables.get(name) == value:
            builder.set_default(key, False, f"{name}={value}")


def _read_window(variables: Mapping[str, str], builder: PlanBuilder) -> None:
    """Set the window of RDMA. Over TCP, the sockets' buffers decide it and not NCCL's."""
    size = parse_int(variables.get(NCCL_BUFFER_VARIABLE)) or 0
    if size > 0 and _has_rdma_link(builder):
        builder.set_default(WINDOW_KEY, f"{size} B", f"{NCCL_BUFFER_VARIABLE}={size}")


def _read_queue_pairs(variables: Mapping[str, str], builder: PlanBuilder) -> None:
    """Set the queue pairs of an RDMA connection."""
    count = parse_int(variables.get(NCCL_QUEUE_PAIRS_VARIABLE)) or 0
    if count > 0 and _has_rdma_link(builder):
        source = f"{NCCL_QUEUE_PAIRS_VARIABLE}={count}"
        builder.set_default(QUEUE_PAIRS_KEY, min(count, MAX_QUEUE_PAIRS), source)


def _read_sockets(variables: Mapping[str, str], builder: PlanBuilder) -> None:
    """Set the sockets of a TCP connection as NCCL does.

    Source: NVIDIA/nccl v2.30.7 (5067397c), src/transport/net_socket.cc. Unless the NIC is of AWS or
    Google Cloud, the default is no helper thread, and then one socket whatever the other variable.
    """
    num_threads, per_thread = (
        max(parse_int(variables.get(name)) or 0, 0) for name in NCCL_SOCKET_VARIABLES
    )
    settings = (f"{name}={variables[name]}" for name in NCCL_SOCKET_VARIABLES if name in variables)
    source = " ".join(settings)
    threads = min(num_threads, _MAX_SOCKET_THREADS)
    num_sockets = threads * min(per_thread or 1, MAX_SOCKETS // threads) if threads else 1
    if num_threads and per_thread:
        builder.set_default(SOCKETS_KEY, num_sockets, source)
    elif num_threads or per_thread:
        remark = f"{source}; NCCL's default for the other variable depends on the cloud"
        builder.guess(SOCKETS_KEY, num_sockets, remark)


def _find_transport(variables: Mapping[str, str]) -> tuple[Transport | None, str]:
    """Return the transport between nodes that the environment selects, and its variable."""
    network = variables.get("NCCL_NET", "")
    if network.lower() == "socket":
        return "tcp", f"NCCL_NET={network}"
    # A network plugin does not use NCCL's InfiniBand transport, so it survives NCCL_IB_DISABLE.
    if variables.get("FI_PROVIDER", "").lower() == "efa":
        return "efa", "FI_PROVIDER=efa"
    if parse_int(variables.get("NCCL_IB_DISABLE")) and network.lower() in {"", "ib"}:
        return "tcp", f"NCCL_IB_DISABLE={variables['NCCL_IB_DISABLE']}"
    return None, ""


def _has_rdma_link(builder: PlanBuilder) -> bool:
    try:
        return catalogue.get_link(str(builder.values.get(LINK_KEY))).kind != "tcp"
    except UnknownHardwareError:
        return False


def add_default_network(builder: PlanBuilder) -> None:
    """Guess the link and NIC count of a multi-node plan, in place of any earlier guesses."""
    for key in filter(builder.is_guess, (LINK_KEY, NICS_KEY)):
        del builder.values[key], builder.notes[key]
    cluster = builder.to_mapping().get("cluster", {})
    cluster["device"] = next(iter(builder.list_device_names()), None)
    for guess in guess_network(cluster, builder.transport):
        builder.guess(*guess)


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
    gpus_per_node = builder.get_int(_NODE_SIZE_KEY, 0) or stated_size.gpus_per_node
    if num_nodes:
        yield num_nodes, gpus_per_node or DEFAULT_GPUS_PER_NODE
    min_gpus = builder.gpus_per_replica * _min_dp_size(builder)
    min_nodes = ceil(min_gpus / (gpus_per_node or DEFAULT_GPUS_PER_NODE))
    for count in range(min_nodes, min(min_nodes + 64, _MAX_NODES)):
        yield count, gpus_per_node or DEFAULT_GPUS_PER_NODE
    # The last resort is smaller nodes, for a batch that no number of full nodes divides.
    for count in (4, 2, 1):
        yield ceil(min_gpus / count), count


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
    dp_size, remainder = divmod(num_gpus, builder.gpus_per_replica)
    if remainder or not dp_size or dp_size % _min_dp_size(builder):
        return False
    samples_per_micro_step = dp_size * max(1, builder.get_int("batch.micro"))
    return builder.get_int("batch.global", samples_per_micro_step) % samples_per_micro_step == 0


def split_gpus(
    num_gpus: int, stated_size: ClusterSize, printed: PrintedJob, builder: PlanBuilder
) -> ClusterSize:
    """Split a job's world size into nodes; a guess if it may have had nodes of another size."""
    num_nodes = builder.get_int("cluster.nodes", 0)
    gpus_per_node = (
        builder.get_int(_NODE_SIZE_KEY, 0)
        or (num_gpus // num_nodes if num_nodes > 0 else 0)
        or printed.gpus_per_node
        or stated_size.gpus_per_node
        or (num_gpus // stated_size.num_nodes if stated_size.num_nodes > 0 else 0)
        or min(num_gpus, printed.num_node_gpus)
    )
    size = ClusterSize.from_gpu_count(num_gpus, gpus_per_node)
    if num_gpus == 1 or size.gpus_per_node == gpus_per_node:
        return size
    # A revised guess must keep the number of GPUs, which is known.
    if num_gpus % (builder.revisions.get(_NODE_SIZE_KEY) or 1):
        del builder.revisions[_NODE_SIZE_KEY]
    builder.guess(_NODE_SIZE_KEY, size.gpus_per_node, describe_unknown_nodes(num_gpus))
    return ClusterSize.from_gpu_count(num_gpus, builder.get_int(_NODE_SIZE_KEY))
