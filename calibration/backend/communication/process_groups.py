"""Create and look up the process groups of a plan's device mesh, by axis."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, product
from typing import Literal, cast

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from rehearsal.calibration.backend.processes.rank_loop import new_group
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.primitives.mesh import ParallelDims, list_groups
from rehearsal.simulator.primitives.workload import Axis

GroupAxis = Axis | Literal["copies", "self", "edges", "ring-edges"]
"""A mesh axis, the pairs of pipeline ranks that hold the same stages (DualPipe), one rank, or each
sender and receiver of a pipeline, whose last rank may also send to its first."""

COMMON_AXES: tuple[GroupAxis, ...] = ("tensor", "context", "data", "pipeline", "embedding", "model")


def has_duplicated_stages(parallelism: ParallelismSection) -> bool:
    """Return whether two pipeline ranks hold each stage, as in DualPipe."""
    return any(len(ranks) > 1 for ranks in parallelism.placement)


def required_axes(parallelism: ParallelismSection) -> tuple[GroupAxis, ...]:
    """Return the mesh axes for which a plan needs process groups."""
    axes = COMMON_AXES + (("ring-edges",) if parallelism.virtual_stages > 1 else ("edges",))
    if parallelism.zero > 0 or 1 < parallelism.shard < parallelism.num_replicas:
        axes += ("shard", "replicate")
    if parallelism.expert > 1:
        axes += ("expert", "expert-data")
    return (*axes, "copies") if has_duplicated_stages(parallelism) else axes


@dataclass(slots=True)
class ProcessGroups:
    """This rank's process groups; all ranks must create them in the same order.

    Fields:
        rank: This process's rank within its mesh.
        transport_group_names: Groups whose sends are recorded as bytes, not as collectives.
        server_group_names: Groups that connect workers to parameter servers.
        first_global_rank: Global rank of this mesh's rank 0.
        num_meshes: Number of identical meshes on consecutive ranks.
        device_transport_group: See `create_device_transport_group`.
        by_edge: The pipeline's groups, by the global ranks of sender and receiver.
    """

    dims: ParallelDims
    rank: int
    device: str
    axis_by_group_name: dict[str, Axis] = field(default_factory=dict)
    transport_group_names: set[str] = field(default_factory=set)
    server_group_names: set[str] = field(default_factory=set)
    first_global_rank: int = 0
    num_meshes: int = 1
    device_transport_group: dist.ProcessGroup | None = None
    by_edge: dict[tuple[int, ...], dist.ProcessGroup] = field(default_factory=dict)
    _groups: dict[GroupAxis, dist.ProcessGroup] = field(default_factory=dict)
    _device_meshes: dict[Axis, DeviceMesh] = field(default_factory=dict)

    @property
    def ranks_per_stage(self) -> int:
        """Number of ranks in one pipeline stage."""
        return int(self.dims.ranks_per_stage)

    @property
    def pp_rank(self) -> int:
        """The pipeline-parallel rank."""
        return self.rank // self.ranks_per_stage

    @property
    def tp_rank(self) -> int:
        """The tensor-parallel rank."""
        return self.rank % int(self.dims.tensor)

    @property
    def cp_rank(self) -> int:
        """The context-parallel rank."""
        return self.rank // int(self.dims.tensor) % int(self.dims.context)

    @property
    def dp_rank(self) -> int:
        """The data-parallel rank."""
        dp_cp_rank = self.rank % self.ranks_per_stage // int(self.dims.tensor)
        return dp_cp_rank // int(self.dims.context)

    def group_ranks(self, axis: GroupAxis) -> tuple[int, ...]:
        """Return the ranks of this rank's group along `axis`."""
        return next(group for group in self._iter_rank_lists(axis) if self.rank in group)

    def group_size(self, axis: Axis) -> int:
        """Return the size of this rank's group along `axis`."""
        return len(self.group_ranks(axis))

    def create_groups(self, axes: Sequence[GroupAxis]) -> None:
        """Create the process groups of `axes`, skipping single-rank groups."""
        for axis in axes:
            rank_lists = list(self._iter_rank_lists(axis))
            if {*map(len, rank_lists)} == {1} and axis not in {"shard", "expert-data", "self"}:
                continue  # FSDP needs its shard group even with a single rank
            mesh_size = self.ranks_per_stage * int(self.dims.pipeline)
            # `new_group` is collective: every rank also creates the groups it is not in.
            for mesh_index, ranks in product(range(self.num_meshes), rank_lists):
                first_rank = mesh_index * mesh_size
                group = new_group(global_ranks := tuple(first_rank + rank for rank in ranks))
                if first_rank == self.first_global_rank and self.rank in ranks:
                    self._groups[axis] = group
                    if axis.endswith("edges"):
                        self.by_edge[global_ranks] = group
                    # The simulator counts the reduction between stage copies as pipeline traffic.
                    if axis != "self":
                        name = "pipeline" if axis in {"copies", "edges", "ring-edges"} else axis
                        self.axis_by_group_name[group.group_name] = name

    def create_subgroups(self, axis: Axis, num_subgroups: int) -> dist.ProcessGroup:
        """Split the `axis` group into subgroups of consecutive ranks; return this rank's."""
        ranks = self.group_ranks(axis)
        subgroup_size = len(ranks) // num_subgroups
        rank_lists = [
            ranks[n * subgroup_size : (n + 1) * subgroup_size] for n in range(num_subgroups)
        ]
        subgroups = [new_group(list(rank_list)) for rank_list in rank_lists]
        local_group: dist.ProcessGroup = subgroups[ranks.index(self.rank) // subgroup_size]
        self.axis_by_group_name[local_group.group_name] = axis
        return local_group

    def create_transport_group(self) -> dist.ProcessGroup:
        """Create an all-rank group whose sends are recorded as bytes, and not as collectives."""
        group: dist.ProcessGroup = new_group()
        self.transport_group_names.add(group.group_name)
        return group

    def create_device_transport_group(self, num_workers: int) -> None:
        """Create a transport group of the workers, and keep it if it can send their tensors."""
        group = new_group(range(num_workers))
        is_member = self.rank < num_workers
        if is_member and (self._device_type == "cpu" or "nccl" in dist.get_backend(group)):
            # NCCL needs all ranks in a group's first call, and a batch of sends may omit some.
            dist.all_reduce(torch.zeros(1, device=self.device), group=group)
            self.transport_group_names.add(group.group_name)
            self.device_transport_group = group

    def has_group(self, axis: GroupAxis) -> bool:
        """Return whether a process group was created for `axis`."""
        return axis in self._groups

    def group(self, axis: GroupAxis) -> dist.ProcessGroup:
        """Return this rank's process group along `axis`."""
        return self._groups[axis]

    def device_mesh(self, axis: Axis) -> DeviceMesh:
        """Return this rank's group along `axis` as a 1D `DeviceMesh`."""
        if axis not in self._device_meshes:
            group = self.group(axis)
            dim_names = (self._mesh_dim_name(axis),)
            mesh = DeviceMesh.from_group(group, self._device_type, mesh_dim_names=dim_names)
            self._device_meshes[axis] = mesh
        return self._device_meshes[axis]

    def fsdp_mesh(self, replicas: GroupAxis = "replicate") -> DeviceMesh:
        """Return the FSDP mesh: 1D, or (replicas, shard) for HSDP."""
        if "replicate" not in self._groups:
            return self.device_mesh("shard")
        replicate_ranks = self.group_ranks(replicas)
        shard_ranks = self.group_ranks("shard")
        shard_offsets = [rank - self.rank for rank in shard_ranks]
        rank_grid = [
            [self.first_global_rank + replica + offset for offset in shard_offsets]
            for replica in replicate_ranks
        ]
        return DeviceMesh.from_group(
            [self.group(replicas), self.group("shard")],
            self._device_type,
            mesh=torch.tensor(rank_grid),
            mesh_dim_names=(self._mesh_dim_name(replicas), self._mesh_dim_name("shard")),
        )

    @property
    def _device_type(self) -> str:
        return str(torch.device(self.device).type)

    def _mesh_dim_name(self, axis: GroupAxis) -> str:
        """Return a mesh dimension name that is unique to the process group.

        Meshes with the same ranks and names compare equal, so DTensor's caches would return the
        mesh of an earlier task, whose groups have been destroyed.
        """
        return f"{axis.replace('-', '_')}_{self.group(axis).group_name}"

    def _iter_rank_lists(self, axis: GroupAxis) -> Iterator[tuple[int, ...]]:
        """Yield the ranks of every group along `axis`; a rank in no group is yielded alone."""
        stage_size = self.ranks_per_stage
        last_stage = int(self.dims.pipeline) - 1
        stages = range(last_stage + 1)
        # Ranks are numbered stage by stage, and `i` is a rank's index within its stage.
        if axis == "pipeline":
            for i in range(stage_size):
                yield tuple(stage * stage_size + i for stage in stages)
        elif axis.endswith("edges"):
            for ranks in self._iter_rank_lists("pipeline"):
                # With two stages, the edges that would close the ring exist already.
                path = (*ranks, ranks[0]) if axis == "ring-edges" and last_stage > 1 else ranks
                yield from pairwise(path)
                yield from pairwise(reversed(path))
        elif axis == "self":
            yield from ((rank,) for rank in range(len(stages) * stage_size))
        elif axis == "copies":
            # DualPipe pairs each pipeline rank with its mirror image from the other end.
            for stage, i in product(range((last_stage + 1) // 2), range(stage_size)):
                yield stage * stage_size + i, (last_stage - stage) * stage_size + i
        elif axis == "embedding":
            # The first and last stages share a tied embedding. All other ranks are alone.
            num_pairs = stage_size if last_stage else 0
            yield from ((i, last_stage * stage_size + i) for i in range(num_pairs))
            yield from ((i,) for i in range(num_pairs, max(last_stage, 1) * stage_size))
        elif axis == "model":
            # A model-parallel group is one TP group in every stage.
            for group in list_groups(self.dims.group_layout("tensor"), stage_size):
                yield tuple(stage * stage_size + i for stage in stages for i in group)
        else:
            for group in list_groups(self.dims.group_layout(cast("Axis", axis)), stage_size):
                for stage in stages:
                    yield tuple(stage * stage_size + i for i in group)


def create_process_groups(parallelism: ParallelismSection, rank: int, device: str) -> ProcessGroups:
    """Create all process groups that a parallel layout needs; all ranks must call this."""
    groups = ProcessGroups(parallelism.parallel_dims, rank, device)
    groups.create_groups(required_axes(parallelism))
    return groups
