"""Upper bounds on transfers over idle links; see `bounds.py` for the arguments.

A transfer is slowest if nothing in it overlaps. So the bound adds the latencies of all its steps,
and its bytes through the busiest link of each level: within a node, between nodes, between sites.
Each link has the lowest rate that its kind reaches in practice.
"""

from itertools import pairwise
from math import ceil, inf, log2
from typing import NamedTuple

from tests.oracles import bounds
from tests.oracles.data_sheets import CPU_PEAK_TFLOPS, DTYPE_BYTES, LINE_RATE_GBITS, NODE_LINKS

GBIT = 1e9 / 8
MIN_NVLINK_RATE, MIN_PCIE_RATE = 20e9, 3e9  # one NVLink; a host that stages copies in its memory
MIN_HOST_RATE = 1e9  # of a server's copies and optimizer step, in bytes of gradients
MIN_MPI_RATE = 0.5e9  # of one process that copies GPU tensors to the host and reduces them there
MIN_LINE_RATE_FRACTION = 0.6
MIN_SLOT_RATE = 10e9  # PCIe 3 x16, between a GPU and its NIC
MIN_TCP_HOST_RATE = 8 * GBIT  # what one connection reaches on one core
TCP_WINDOW_BYTES = 4 * 2**20
MAX_CHUNK_BYTES = 4 * 2**20  # NCCL_BUFFSIZE
MIN_TREE_CORRECTION = 0.4  # of the bandwidth: treeCorrectionFactor in NCCL's src/graph/tuning.cc
GRPC_FRACTION = 0.25
MIN_LL_FRACTION = 0.25  # of the bandwidth, with NCCL's LL protocol between nodes
MIN_SERVER_PEAK_FRACTION = 0.25  # in a GEMM; its memory traffic counts with `MIN_HOST_RATE`
MAX_STEP_LATENCY, MAX_LIBFABRIC_STEP_LATENCY = 50e-6, 200e-6
# These pass a group's data on from rank to rank, and cross a boundary once in each direction.
CHAINED_ALGORITHMS = {"", "ring", "chain"}
# Norms, biases, routers, position embeddings and padding, which `bounds.model_size` omits.
MAX_OMITTED_PARAMS = 1.1


class Transfer(NamedTuple):
    """A message of `size` bytes, as NCCL counts, that all groups of `ranks` GPUs send at once."""

    op: str
    algorithm: str
    ranks: int
    size: float
    is_within_node: bool = False


def to_seconds(quantity):
    number, unit = quantity.split()
    return float(number) * {"s": 1, "ms": 1e-3, "us": 1e-6}[unit]


def to_rate(quantity):
    return float(quantity.removesuffix(" Gbit/s")) * GBIT


def _bytes_per_rank(transfer):
    """Return the most bytes that pass one rank in one direction, or several ranks in turn."""
    op, algorithm, ranks, size, _ = transfer
    if algorithm == "parameter-server":
        return 2 * (ranks - 1) * size
    passes = 2 if op == "all-reduce" else 1
    if algorithm in {"tree", "binomial", "recursive-doubling", "bruck"}:
        return passes * ceil(log2(ranks)) * size
    if algorithm in {"double-binary-tree", "nvls-tree", "auto"}:
        return passes * size / MIN_TREE_CORRECTION
    if algorithm == "scatter-all-gather":
        return 2 * size
    if op in {"broadcast", "reduce"}:  # the first chunk fills the chain
        return size + (ranks - 1) * min(size, MAX_CHUNK_BYTES)
    return passes * size


def _tcp_rate(plan, latency):
    """Return the lowest rate of a TCP connection with a one-way latency; no limit for RDMA."""
    if not plan["cluster.network.link"].startswith("ethernet"):
        return inf
    return min(MIN_TCP_HOST_RATE, TCP_WINDOW_BYTES / (2 * latency))


def stated_bandwidths(plan):
    """Return the bus bandwidths that a plan states, by the number of nodes spanned."""
    table = plan.get("cluster.network.bus_bandwidth", {})
    return table if isinstance(table, dict) else {"2": table}


def _max_hops(plan):
    """Return the most cables on a route, and so the most routes that a ring lays on one cable."""
    topology = plan.get("cluster.network.topology")
    if topology in {"dragonfly", "file"}:  # one cable joins two groups of hosts
        return plan["cluster.nodes"]
    is_direct = topology in {
        "ring",
        "wheel",
        "random",
        "random-regular",
        "torus",
        "mesh",
        "hypercube",
    }
    is_direct |= "cluster.network.failed" in plan
    return max(plan["cluster.nodes"] - 1, 1) if is_direct else 1


def _max_slowdown(plan, *components):
    return max(plan.get(f"cluster.slowdowns.{name}", 1) for name in components)


def transfer_seconds(plan, transfer):
    """Return an upper bound on the time of a transfer."""
    gpus_per_node, nodes = plan["cluster.gpus_per_node"], plan["cluster.nodes"]
    size, num_steps = _bytes_per_rank(transfer), 2 * transfer.ranks
    size *= _max_slowdown(plan, "nvlink", "fabric", "network", "tcp", "wan")
    devices = [each.get("device") for each in plan.get("cluster.stragglers", ())]
    has_pcie = "pcie" in map(NODE_LINKS.get, (plan["cluster.device"], *devices))
    has_pcie |= "cluster.node.topology" in plan
    has_pcie |= plan["cluster.device"] == "diannao" or plan.get("cluster.peer_to_peer") is False
    time = size * (gpus_per_node / MIN_PCIE_RATE if has_pcie else 1 / MIN_NVLINK_RATE)
    if "cluster.backend" in plan:
        time += size / MIN_MPI_RATE
    if transfer.is_within_node or "cluster.network.link" not in plan:
        return time + num_steps * MAX_STEP_LATENCY

    def num_senders(num_gpus):
        is_chained = transfer.algorithm in CHAINED_ALGORITHMS and transfer.op != "all-to-all"
        return min(num_gpus, nodes * gpus_per_node / transfer.ranks) if is_chained else num_gpus

    link = plan["cluster.network.link"]
    latency = (
        MAX_LIBFABRIC_STEP_LATENCY if link.startswith(("efa", "slingshot")) else MAX_STEP_LATENCY
    )
    latency += to_seconds(plan.get("cluster.network.latency", "0 s"))
    line_rate = to_rate(plan.get("cluster.network.bandwidth", f"{LINE_RATE_GBITS[link]} Gbit/s"))
    rate = min(MIN_LINE_RATE_FRACTION * line_rate, MIN_SLOT_RATE, _tcp_rate(plan, latency))
    rate = min([rate, *map(to_rate, stated_bandwidths(plan).values())])
    if plan.get("training.library") == "tensorflow":
        rate = min(rate, GRPC_FRACTION * min(line_rate, MIN_SLOT_RATE))
    sharing = _max_hops(plan) * plan.get("cluster.network.oversubscription", 1)
    sharing *= plan.get("cluster.network.core_oversubscription", 1)
    sharing /= min((link["factor"] for link in plan.get("cluster.network.degraded", ())), default=1)
    if plan.get("cluster.network.multipath") == "hashed":
        sharing *= plan["cluster.network.spines"]
    time += size * num_senders(gpus_per_node) * sharing / rate
    if plan.get("cluster.sites.count", 1) > 1:
        latency += to_seconds(plan["cluster.sites.latency"]) * _max_slowdown(plan, "wan_latency")
        rate = MIN_LINE_RATE_FRACTION * to_rate(plan["cluster.sites.bandwidth"])
        gpus_per_site = max(bounds.nodes_by_site(plan)) * gpus_per_node
        time += size * num_senders(gpus_per_site) / min(rate, _tcp_rate(plan, latency))
    return time + num_steps * latency


def collective_seconds(plan, algorithm):
    """Return an upper bound on a collective benchmark's time."""
    ranks, calls = bounds.collective_ranks(plan), plan.get("collective.calls", 1)
    size = bounds.collective_bytes(plan) / calls
    if "collective.servers" in plan:  # each of few servers receives from all ranks
        algorithm = "parameter-server"
    if plan.get("collective.protocol") == "ll":
        size /= MIN_LL_FRACTION
    return calls * transfer_seconds(
        plan, Transfer(plan["collective.pattern"], algorithm, ranks, size)
    )


def message_seconds(plan, settings, row):
    """Return an upper bound on the time of one message of a row of the report's `messages`."""
    plan = plan | {"training.library": settings.training.library}
    if "each_s" in row and "synchronization.latency" in plan:  # between workers
        plan["cluster.network.latency"] = plan["synchronization.latency"]
    if "each_s" in row and "synchronization.bandwidth" in plan:  # below any NIC's
        plan["cluster.network.bandwidth"] = plan["synchronization.bandwidth"]
    if row["op"] == "send" and "stage_times.transfer" in plan:
        return to_seconds(plan["stage_times.transfer"]) * (1 + 1e-9)
    is_local = row["axis"] == "tensor" and plan["cluster.gpus_per_node"] % row["ranks"] == 0
    transfer = Transfer(row["op"], row["algorithm"], row["ranks"], row["bytes"], is_local)
    if "each_s" in row and settings.synchronization.outer_step == "host":  # the CPU also reduces
        return transfer_seconds(plan, transfer) + 2 * row["bytes"] / MIN_HOST_RATE
    is_fastest = settings.synchronization.algorithm == "auto" and "cluster.sites.bandwidth" in plan
    if is_fastest and row["op"] == "all-reduce":  # so a ring's bound holds too
        return min(
            transfer_seconds(plan, each) for each in (transfer, transfer._replace(algorithm="ring"))
        )
    if row["op"] not in {"push", "pull"}:
        return transfer_seconds(plan, transfer)
    # In a synchronous step, one server may exchange a message with every node at once.
    num_messages = 1 if "each_s" in row else plan["cluster.nodes"]
    size = row["bytes"] * num_messages
    time = transfer_seconds(plan, transfer._replace(algorithm="direct", size=size))
    if row["op"] == "push" and settings.synchronization.compression:
        # Hosts copy and add what a compressed message stands for: at most the model, in fp32.
        size = num_messages * DTYPE_BYTES["fp32"] * max_params(plan)
    if row["op"] == "push" and settings.synchronization.scheme == "project-adam":
        time += _server_gemm_seconds(plan)
    return time + size * plan["cluster.gpus_per_node"] / MIN_HOST_RATE


def _server_gemm_seconds(plan):
    """Return an upper bound on the time in which Project Adam's servers apply a push.

    A push has k (m + n) inputs and errors for a layer of m x n weights. Its size thus bounds
    neither the 2 k m n FLOP of the gradient nor the update of m n weights, which the servers share.
    """
    samples = (
        plan.get("synchronization.n_push", 1)
        * plan["batch.global"]
        / plan["synchronization.workers"]
    )
    weights = (
        sum(m * n for m, n in pairwise(plan["model.widths"])) / plan["synchronization.servers"]
    )
    peak = CPU_PEAK_TFLOPS[plan["synchronization.server_device"]]["fp32"] * 1e12
    gemm_time = 2 * samples * weights / (MIN_SERVER_PEAK_FRACTION * peak)
    return gemm_time + DTYPE_BYTES["fp32"] * weights / MIN_HOST_RATE


def max_params(plan):
    """Return an upper bound on the parameters that a plan trains."""
    plan = bounds.with_dimensions(plan)
    if "model.heads" not in plan:
        # The first linear layer of a CNN may grow with the image.
        growth = (plan.get("model.image", 224) / 224) ** 2
        return (
            MAX_OMITTED_PARAMS
            * growth
            * bounds.model_size(plan | {"model.thinning": 1}).dense_params
        )
    # LoRA trains less than the model; a T5 has cross-attention, and MTP adds blocks.
    layers = plan["model.layers"] * (1 + ("model.file" in plan)) + plan.get("model.mtp_layers", 0)
    dimensions = {
        key: value
        for key, value in plan.items()
        if key not in {"model.lora_rank", "model.freeze_language_model"}
    }
    model = bounds.model_size(dimensions | {"model.layers": layers})
    positions = plan["model.sequence_length"] * plan["model.hidden"]
    return MAX_OMITTED_PARAMS * (model.dense_params + model.expert_params) + positions


def weight_sync_seconds(plan, settings):
    """Return an upper bound on the collectives that gather the weights and broadcast them."""
    parallelism = settings.parallelism
    size = max_params(plan) * max(DTYPE_BYTES[settings.training.precision], 2)
    shards = parallelism.shard if parallelism.zero == 3 else 1
    transfers = [
        Transfer("all-gather", "ring", ranks, size)
        for ranks in (shards, parallelism.pipeline, parallelism.expert, parallelism.tensor)
        if ranks > 1
    ]
    if plan.get("rollout.gpus"):
        num_gpus = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
        transfers.append(Transfer("broadcast", "chain", num_gpus, size))
    time = sum(transfer_seconds(plan, transfer) for transfer in transfers)
    return time * _max_slowdown(plan, "weight_sync")
