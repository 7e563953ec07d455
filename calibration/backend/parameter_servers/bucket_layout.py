"""Group tensors into parameter-server messages, and choose where they are summed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from rehearsal.calibration.backend.communication.p2p_collectives import P2PCommunicator
from rehearsal.calibration.backend.models import LayerModule, StageModule
from rehearsal.calibration.backend.parallelism.gradient_buckets import split_into_buckets
from rehearsal.calibration.backend.parameter_servers.hierarchical_push_pull import (
    PushRoute,
    ReductionLevel,
    ServerGroups,
)
from rehearsal.calibration.backend.parameter_servers.process_layout import (
    ProcessLayout,
    build_process_layout,
)
from rehearsal.calibration.backend.parameter_servers.tensor_slices import (
    TensorSlice,
    TensorSlices,
    assign_tensor_owners,
    split_by_owner,
    split_evenly,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES, get_layers
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.simulator.lowering.data_parallel.parameter_servers import pulls_before_forward
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class PushPullLayout:
    """How a model's tensors are grouped into pushes and pulls.

    Fields:
        parameters: All tensors in forward order, tied ones only once.
        buckets: Tensors that are pushed together, in backward order.
        segments: Layers whose tensors are pulled together before the forward pass. Empty if each
            bucket is pulled right after its push.
    """

    parameters: tuple[nn.Parameter, ...]
    buckets: tuple[tuple[nn.Parameter, ...], ...]
    segments: tuple[tuple[LayerModule, ...], ...]
    push_dtype: torch.dtype
    pull_dtype: torch.dtype

    def to_slices(self, tensors: Sequence[nn.Parameter]) -> TensorSlices:
        """Describe each tensor as a `TensorSlice` that covers all its elements."""
        index_by_id = self.index_by_id
        return tuple(TensorSlice(index_by_id[id(tensor)], 0, tensor.numel()) for tensor in tensors)

    @property
    def index_by_id(self) -> dict[int, int]:
        """The index of every parameter, by its `id`."""
        return {id(parameter): index for index, parameter in enumerate(self.parameters)}

    @property
    def pushes(self) -> list[TensorSlices]:
        """The tensor slices in each gradient push to the servers, in backward order."""
        return [self.to_slices(bucket) for bucket in self.buckets]

    @property
    def pulls(self) -> list[TensorSlices]:
        """The tensor slices in each parameter pull that precedes the forward pass."""
        seen_ids: set[int] = set()
        pulls = []
        for layers in self.segments:
            parameters = [parameter for layer in layers for parameter in layer.parameters()]
            new_parameters = {
                id(parameter): parameter
                for parameter in parameters
                if id(parameter) not in seen_ids
            }
            seen_ids |= set(new_parameters)
            pulls.append(self.to_slices(list(new_parameters.values())))
        return pulls


def build_push_pull_layout(plan: ResolvedPlan, chunk: StageModule) -> PushPullLayout:
    """Group a model's tensors into pushes and pulls; `chunk` must hold all layers."""
    sync = plan.synchronization
    training = plan.training
    parameters = tuple(chunk.parameters())
    bucket_bytes = sync.bucket if sync.overlap else float("inf")
    pull_group_bytes = sync.bucket if sync.pull == "before-use" else float("inf")
    layers = get_layers(chunk)
    return PushPullLayout(
        parameters=parameters,
        buckets=tuple(map(tuple, split_into_buckets(parameters[::-1], bucket_bytes))),
        segments=_split_into_pull_groups(layers, pull_group_bytes)
        if pulls_before_forward(plan)
        else (),
        push_dtype=TORCH_DTYPES[training.gradient_precision],
        pull_dtype=TORCH_DTYPES[plan.param_precision],
    )


def _split_into_pull_groups(
    layers: list[LayerModule], pull_group_bytes: Bytes
) -> tuple[tuple[LayerModule, ...], ...]:
    """Group consecutive layers into pulls, each ending with the layer that fills it."""
    pull_groups: list[list[LayerModule]] = [[]]
    seen_ids: set[int] = set()
    filled_bytes = 0
    for layer in layers:
        if filled_bytes >= pull_group_bytes:
            pull_groups.append([])
            filled_bytes = 0
        pull_groups[-1].append(layer)
        parameters = [
            parameter for parameter in layer.parameters() if id(parameter) not in seen_ids
        ]
        seen_ids |= {id(parameter) for parameter in parameters}
        filled_bytes += sum(parameter.nbytes for parameter in parameters)
    return tuple(map(tuple, pull_groups))


@dataclass(frozen=True, slots=True)
class RouteBuilder:
    """Builds a process's route: the reductions that take its gradients to the servers.

    Fields:
        ranks_by_node: Each node's workers that hold the same TP shard. Every shard has its own
            routes.
        timeout: Per message [s].
        device_by_tensor: The device that sums each tensor within a node. None if the node's CPU
            process sums them.
        server_by_tensor: The server that stores each whole tensor. None if tensors are sharded
            evenly.
    """

    processes: ProcessLayout
    rank: int
    ranks_by_node: list[list[int]]
    groups: ServerGroups
    timeout: Seconds
    device_by_tensor: list[int] | None
    server_by_tensor: list[int] | None

    def worker_route(self) -> PushRoute:
        """Return a worker's reduction levels: within its node, then across nodes if needed."""
        processes = self.processes
        node = self.rank // processes.gpus_per_node
        device_ranks = self.ranks_by_node[node]
        num_devices = len(device_ranks)
        device = device_ranks.index(self.rank)
        if self.device_by_tensor is None:
            return (self._build_level([*device_ranks, processes.host_rank(node)], num_devices, 1),)
        intra_node = self._build_level(
            device_ranks, num_devices, num_devices, self.device_by_tensor
        )
        if not processes.num_servers:
            return (intra_node,)
        return intra_node, self._inter_node_level(device)

    def host_routes(self) -> list[tuple[PushRoute, int | None]]:
        """Return this host's routes to the servers, each with the device that feeds it.

        If hosts sum the gradients, there is one route, with device None. If devices do, there is
        one per device of a node.
        """
        processes = self.processes
        device_indices = range(len(self.ranks_by_node[0]))
        if self.device_by_tensor is not None:
            return [((self._inter_node_level(device),), device) for device in device_indices]
        node = self.rank - processes.num_workers
        host_ranks = [processes.host_rank(index) for index in range(processes.num_hosts)]
        inter_node = self._build_level(
            host_ranks, processes.num_nodes, processes.num_servers, self.server_by_tensor
        )
        if node >= processes.num_nodes:  # a dedicated server
            return [((inter_node,), None)]
        device_ranks = self.ranks_by_node[node]
        intra_node = self._build_level([*device_ranks, self.rank], len(device_ranks), 1)
        return [((intra_node, inter_node), None)]

    def slices_for_device(self, slices: TensorSlices, device: int | None) -> TensorSlices:
        """Select the tensor slices that `device` sums within its node; all if the host sums."""
        if device is None or self.device_by_tensor is None:
            return slices
        num_devices = len(self.ranks_by_node[0])
        return split_by_owner(slices, self.device_by_tensor, num_devices)[device]

    def _inter_node_level(self, device: int) -> ReductionLevel:
        """Build the reduction between one device of each node and all parameter servers."""
        processes = self.processes
        group_ranks = [device_ranks[device] for device_ranks in self.ranks_by_node]
        group_ranks += [processes.server_rank(server) for server in range(processes.num_servers)]
        return self._build_level(
            group_ranks, processes.num_nodes, processes.num_servers, self.server_by_tensor
        )

    def _build_level(
        self,
        group_ranks: list[int],
        num_workers: int,
        num_servers: int,
        owners: list[int] | None = None,
    ) -> ReductionLevel:
        index = group_ranks.index(self.rank)
        communicator = P2PCommunicator(
            group_ranks=group_ranks, rank=index, group=self.groups.push, timeout=self.timeout
        )
        split_fn = partial(split_evenly, num_shards=num_servers)
        if owners is not None:
            split_fn = partial(split_by_owner, owners=owners, num_owners=num_servers)
        return ReductionLevel(
            communicator,
            self.groups.pull,
            num_workers,
            num_servers,
            len(group_ranks) == num_workers,
            split_fn,
        )


def make_route_builder(  # noqa: PLR0913 - one is keyword-only
    task: TrainingTask,
    rank: int,
    layout: PushPullLayout,
    chunk: StageModule,
    groups: ServerGroups,
    *,
    tp_rank: int = 0,
) -> RouteBuilder:
    """Create a process's `RouteBuilder` for the TP shard `chunk`, assigning its tensors' owners."""
    plan = task.plan
    processes = build_process_layout(task.plan)
    sync = plan.synchronization
    index_by_id = layout.index_by_id
    node_size = processes.gpus_per_node
    tp_size = plan.parallelism.tensor
    ranks_by_node = [
        list(range(node * node_size + tp_rank, (node + 1) * node_size, tp_size))
        for node in range(processes.num_nodes)
    ]
    device_by_tensor = server_by_tensor = None
    if sync.sum_on == "device":
        device_by_tensor = assign_tensor_owners(chunk, index_by_id, node_size // tp_size)
    if sync.whole_variables and processes.num_servers > 0:
        server_by_tensor = assign_tensor_owners(chunk, index_by_id, processes.num_servers)
    return RouteBuilder(
        processes, rank, ranks_by_node, groups, task.timeout, device_by_tensor, server_by_tensor
    )
