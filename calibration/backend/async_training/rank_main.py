"""The entry point of each worker and server process of an asynchronous scheme."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch.distributed as dist

from rehearsal.calibration.backend.async_training.connections import (
    connect_workers_and_servers,
)
from rehearsal.calibration.backend.async_training.function_worker import FunctionWorker
from rehearsal.calibration.backend.async_training.multi_device_client import (
    ModelParallelClient,
    MultiDeviceClient,
    connect_partitions,
    create_intra_worker_group,
)
from rehearsal.calibration.backend.async_training.parameter_server import (
    AsyncParameterServer,
    BucketServers,
    build_initial_weights,
)
from rehearsal.calibration.backend.async_training.parameter_server_client import (
    ParameterServerClient,
)
from rehearsal.calibration.backend.async_training.sandblaster import SandblasterReplica
from rehearsal.calibration.backend.async_training.server_replication import (
    connect_server_replicas,
)
from rehearsal.calibration.backend.async_training.server_sharding import (
    build_server_sharding,
    list_bucket_ranges,
)
from rehearsal.calibration.backend.async_training.shard_ownership import WorkerGroups
from rehearsal.calibration.backend.async_training.worker import AsyncWorker
from rehearsal.calibration.backend.async_training.worker_plans import (
    devices_per_worker,
    has_model_parallel_workers,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups, required_axes
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes.rank_loop import RankContext, new_group
from rehearsal.calibration.backend.training.trainer import measure_steps, select_device
from rehearsal.calibration.backend.training.training_task import RankReport, TrainingTask
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.mesh import ParallelDims


def train_async(
    task: TrainingTask, global_plan: ResolvedPlan, rank_context: RankContext
) -> RankReport:
    """Run this process as an asynchronous worker or parameter server; return its report."""
    worker_or_server = build_worker_or_server(task, global_plan, rank_context)
    if isinstance(worker_or_server, BucketServers):
        return worker_or_server.serve()
    return measure_steps(worker_or_server, task, rank_context)


def build_worker_or_server(
    task: TrainingTask, global_plan: ResolvedPlan, rank_context: RankContext
) -> AsyncWorker | BucketServers:
    """Build this process's worker or server, with its groups and connections."""
    select_device(task, rank_context, global_plan.world_size)
    if rank_context.rank < global_plan.world_size:
        task = task.for_worker(rank_context.rank // devices_per_worker(global_plan))
    dims = ParallelDims(1, global_plan.world_size, 1)
    groups = ProcessGroups(dims, rank_context.rank, task.device)
    groups.create_groups(("data",))
    local_groups = _create_local_groups(task, global_plan, groups)
    is_model_parallel = has_model_parallel_workers(global_plan)
    sync = global_plan.synchronization

    # As predicted on a topology, a worker's replicas each average one shard.
    has_replicas = task.all_reduce_specs and task.plan.world_size > 1
    averages_shards = has_replicas and sync.all_reduces_parameters
    worker_groups = None
    if is_model_parallel or sync.is_function or averages_shards:
        worker_groups = _create_worker_groups(global_plan, groups)

    built_in_class = SandblasterReplica if sync.spec.shares_batch else AsyncWorker
    worker_class: Callable[..., AsyncWorker] = FunctionWorker if task.recording else built_in_class
    build_worker = partial(
        worker_class, progress=rank_context.report_progress, worker_groups=worker_groups
    )
    if not sync.has_central_servers:
        return build_worker(task, global_plan, (groups, local_groups), None)
    connections = connect_workers_and_servers(global_plan, task, groups)
    replication = connect_server_replicas(global_plan, groups)
    is_multi_device = devices_per_worker(global_plan) > 1
    control_group = create_intra_worker_group(global_plan, groups) if is_multi_device else None
    partition_links = connect_partitions(global_plan, groups) if is_model_parallel else []
    server_group = _create_server_group(global_plan)
    bucket_ranges = list_bucket_ranges(task.push_buckets, int(global_plan.built_model.parameters))
    sharding = build_server_sharding(
        global_plan, len(connections.sharding.shard_sizes), bucket_ranges
    )
    buckets = connections.split_by_bucket(sharding)
    # Branch only here: every process must take part in creating the groups above.
    if rank_context.rank >= global_plan.world_size:
        build_server = partial(
            AsyncParameterServer,
            initial_weights=build_initial_weights(task, global_plan),
            partition_links=partition_links,
            server_group=server_group,
        )
        return BucketServers(
            [build_server(task, global_plan, each, replication) for each in buckets]
        )

    client: ParameterServerClient
    if worker_groups is not None:
        client = ModelParallelClient(connections, worker_groups.control, partition_links)
    elif control_group is not None:
        data_group = local_groups.group("data") if local_groups.has_group("data") else control_group
        client = MultiDeviceClient(connections, data_group, control_group)
    else:
        # Only a worker on one device pushes buckets. To its client, each server's shard of each
        # bucket is one more server.
        peers = tuple(peer for bucket in buckets for peer in bucket.peers)
        client = ParameterServerClient(connections._replace(peers=peers, sharding=sharding))
    client.enable_compression(sync)
    return build_worker(task, global_plan, (groups, local_groups), client, control_group)


def _create_worker_groups(global_plan: ResolvedPlan, groups: ProcessGroups) -> WorkerGroups | None:
    """Create the process groups of one device of a multi-device worker; None on a server."""
    control_group = create_intra_worker_group(global_plan, groups)
    intra_worker_group = create_intra_worker_group(global_plan, groups, None)
    num_devices = devices_per_worker(global_plan)
    inter_worker_groups = [
        new_group(range(device, global_plan.world_size, num_devices))
        for device in range(num_devices)
    ]
    if control_group is None or intra_worker_group is None:
        return None
    return WorkerGroups(
        control_group, intra_worker_group, inter_worker_groups[groups.rank % num_devices]
    )


def _create_server_group(global_plan: ResolvedPlan) -> dist.ProcessGroup | None:
    """Create the group of servers that shard L-BFGS, if any; all processes must call this."""
    server_ranks = range(global_plan.world_size, num_processes(global_plan))
    if global_plan.training.optimizer != "lbfgs" or len(server_ranks) == 1:
        return None
    group: dist.ProcessGroup = new_group(server_ranks, backend="gloo")
    return group


def _create_local_groups(
    task: TrainingTask, global_plan: ResolvedPlan, groups: ProcessGroups
) -> ProcessGroups:
    """Create the TP, PP and DP groups within each worker; all processes must call this.

    Each HOGWILD! thread is a process with its own single-rank mesh.
    """
    num_devices = task.plan.world_size
    local_rank = groups.rank % num_devices
    local_groups = ProcessGroups(
        task.plan.parallelism.parallel_dims,
        local_rank,
        task.device,
        axis_by_group_name=groups.axis_by_group_name,
        transport_group_names=groups.transport_group_names,
        server_group_names=groups.server_group_names,
        first_global_rank=groups.rank - local_rank,
        num_meshes=global_plan.world_size // num_devices,
    )
    local_groups.create_groups(required_axes(task.plan.parallelism))
    return local_groups
