"""Which data-parallel scheme synchronizes the replicas of a plan."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan


class DataParallelSpec(NamedTuple):
    """How replicas exchange gradients and parameters, if not by a plain all-reduce or ZeRO.

    Fields:
        uses_servers: Whether the weights live on synchronous parameter servers.
        serves_on_devices: Whether the GPUs of a single node are those servers, each for the
            tensors whose gradients it sums.
        uses_zero_redundancy: Whether ZeRO-1 runs as torch's `ZeroRedundancyOptimizer` does.
        uses_compression: Whether gradients are compressed and have peers to be sent to.
        uncompressed_group_size: How many replicas reduce their gradients before compression.
    """

    uses_servers: bool
    serves_on_devices: bool
    uses_zero_redundancy: bool
    uses_compression: bool
    uncompressed_group_size: int


def build_data_parallel_spec(plan: Plan) -> DataParallelSpec:
    """Decide how a plan's replicas synchronize."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    # A single replica keeps its weights on its GPUs unless the plan sums on the host.
    needs_servers = parallelism.num_replicas > 1 or sync.sum_on == "host"
    is_torch_zero_1 = parallelism.zero == 1 and plan.training.traits.uses_torch_sharding
    # `ZeroRedundancyOptimizer` assigns whole tensors to ranks, whereas these keys shard buckets.
    shards_buckets = parallelism.overlap_gather or parallelism.sum_whole
    group_size = parallelism.shard if sync.compression_between_nodes else 1
    uses_servers = needs_servers and sync.scheme == "parameter-server"
    has_host_servers = sync.sum_on == "host" or sync.dedicated_servers or plan.cluster.nodes > 1
    return DataParallelSpec(
        uses_servers=uses_servers,
        serves_on_devices=uses_servers and not has_host_servers,
        uses_zero_redundancy=is_torch_zero_1 and not shards_buckets,
        uses_compression=sync.compression is not None and parallelism.num_replicas > group_size,
        uncompressed_group_size=group_size,
    )
