"""The device mesh: which ranks form each process group.

Ranks are numbered in Megatron-Core's order: TP innermost, then CP, DP and PP. Within a pipeline
stage, the groups of each axis are evenly strided; `ParallelDims.group_layout` gives their size and
stride.

Axes:
    tensor, context, expert: The TP, CP and EP groups.
    expert-inside, expert-across: The two levels of an EP all-to-all, within and between groups of
    `dispatch_group_size` ranks.
    data, expert-data: Replicas of the dense parameters, and of the same experts.
    shard, expert-shard: The ZeRO or FSDP groups that shard the dense parameters, and the same
    experts.
    replicate: Replicas of the same shard (HSDP).
    stage: All ranks of a stage, for the FP8 amax reduction.

Across stages, `pipeline` connects two stages, `embedding` the first and the last, and `model` the
TP ranks of all stages.

If TP does not shard the experts, EP size x TP size consecutive ranks form the EP group.

Ranks map to devices in order, except with Megatron-LM's `--use-tp-pp-dp-mapping`. See
`ParallelDims.device_layout`.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.records import record
from rehearsal.simulator.primitives.workload import Axis, SimulatedRank
from rehearsal.units import Count


class GroupLayout(NamedTuple):
    """A process group of `ranks` members that are `stride` apart within a stage."""

    ranks: Count
    stride: Count


@record()
class ParallelDims:
    """The size of each dimension of the device mesh.

    Fields:
        expert: EP size, taken from consecutive DP x CP ranks.
        shard: Size of the ZeRO or FSDP shard group; 0 for all replicas.
        dispatch_group_size: EP ranks that share one copy of a dispatched token.
        has_unsharded_experts: Whether TP ranks act as further EP ranks instead of sharding each
            expert.
        is_pp_before_dp: Whether devices are ordered TP, PP, DP, so that the stages of a replica are
            adjacent. Requires CP and EP sizes of 1.
    """

    tensor: Count
    data: Count
    pipeline: Count
    context: Count = 1
    expert: Count = 1
    shard: Count = 0
    dispatch_group_size: Count = 1
    has_unsharded_experts: bool = False
    is_pp_before_dp: bool = False

    @property
    def replicas(self) -> Count:
        """Number of ranks that hold the same dense parameters: DP size x CP size."""
        return self.data * self.context

    @property
    def ranks_per_stage(self) -> Count:
        """Number of ranks in one pipeline stage: the product of the TP, CP and DP sizes."""
        return self.tensor * self.replicas

    @property
    def stage_stride(self) -> Count:
        """Difference in device index between consecutive ranks of a pipeline."""
        return self.tensor if self.is_pp_before_dp else self.ranks_per_stage

    def index_in_stage(self, sim_rank: SimulatedRank) -> int:
        """Return the index of a rank within its pipeline stage."""
        replica = sim_rank.data * self.context + sim_rank.context
        return int(replica * self.tensor + sim_rank.tensor)

    def simulated_rank(self, pp_rank: int, index_in_stage: int, multiplicity: int) -> SimulatedRank:
        """Return the rank that represents `multiplicity` consecutive ranks of a stage."""
        replica, tp_rank = divmod(index_in_stage, int(self.tensor))
        dp_rank, cp_rank = divmod(replica, int(self.context))
        return SimulatedRank(dp_rank, pp_rank, tp_rank, multiplicity, cp_rank)

    def group_layout(self, axis: Axis) -> GroupLayout:
        """Return the size and rank stride of the process groups along a parallelism axis.

        A group that spans stages has one rank in each, or all TP ranks for `model`.
        """
        tp_size = self.tensor
        replicas = self.replicas
        shard_size = self.shard or replicas
        expert_stride = 1 if self.has_unsharded_experts else tp_size
        ep_group_size = self.expert * (tp_size // expert_stride)
        layout_by_axis: dict[Axis, tuple[Count, Count]] = {
            "tensor": (tp_size, 1),
            "model": (tp_size, 1),
            "context": (self.context, tp_size),
            "expert": (ep_group_size, expert_stride),
            "expert-inside": (self.dispatch_group_size, expert_stride),
            "expert-across": (
                ep_group_size // self.dispatch_group_size,
                expert_stride * self.dispatch_group_size,
            ),
            "data": (replicas, tp_size),
            "expert-data": (replicas // self.expert, tp_size * self.expert),
            "shard": (shard_size, tp_size),
            "expert-shard": (shard_size // self.expert, tp_size * self.expert),
            "replicate": (replicas // shard_size, tp_size * shard_size),
            "stage": (self.ranks_per_stage, 1),
        }
        return GroupLayout(*layout_by_axis.get(axis, (1, 1)))

    def device_layout(self, axis: Axis) -> GroupLayout:
        """Return the size and device-index stride of the process groups along an axis.

        This differs from `group_layout` only if `is_pp_before_dp`. A `model` group is then a
        contiguous replica.
        """
        layout = self.group_layout(axis)
        if not self.is_pp_before_dp or axis == "tensor":
            return layout
        if axis == "model":
            return GroupLayout(self.tensor * self.pipeline, 1)
        return GroupLayout(layout.ranks, layout.stride * self.pipeline)

    def device_index(self, pp_rank: int, index_in_stage: int) -> int:
        """Return the device of a rank, given its stage and its index in that stage."""
        if not self.is_pp_before_dp:
            return pp_rank * int(self.ranks_per_stage) + index_in_stage
        replica, tp_rank = divmod(index_in_stage, int(self.tensor))
        tp_group_index = replica * int(self.pipeline) + pp_rank
        return tp_group_index * int(self.tensor) + tp_rank

    def locate_device(self, device: int) -> tuple[int, int]:
        """Return a device's stage and its index in that stage; the inverse of `device_index`."""
        if not self.is_pp_before_dp:
            return divmod(device, int(self.ranks_per_stage))
        tp_group_index, tp_rank = divmod(device, int(self.tensor))
        replica, pp_rank = divmod(tp_group_index, int(self.pipeline))
        return pp_rank, replica * int(self.tensor) + tp_rank


def list_groups(layout: GroupLayout, ranks_per_stage: int) -> list[tuple[int, ...]]:
    """Return the member ranks of every process group of one layout in a pipeline stage.

    >>> list_groups(GroupLayout(2, 3), 6)
    [(0, 3), (1, 4), (2, 5)]
    """
    group_size = int(layout.ranks)
    stride = int(layout.stride)
    span = group_size * stride
    return [
        tuple(range(first_rank, first_rank + span, stride))
        # A group starts at each rank whose coordinate on this axis is 0.
        for block in range(0, ranks_per_stage, span)
        for first_rank in range(block, min(block + stride, ranks_per_stage))
    ]


def find_group(layout: GroupLayout, rank: int) -> tuple[int, ...]:
    """Return the ranks of the process group that contains `rank` within a pipeline stage.

    >>> find_group(GroupLayout(2, 3), 4)
    (1, 4)
    """
    group_size = int(layout.ranks)
    stride = int(layout.stride)
    first_rank = rank - rank // stride % group_size * stride
    return tuple(range(first_rank, first_rank + group_size * stride, stride))
