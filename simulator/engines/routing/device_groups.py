"""Map mesh coordinates to the devices that take part in a message."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims, list_groups
from rehearsal.simulator.primitives.workload import Message, SimulatedRank

DeviceGroup = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PlacedMesh:
    """A device mesh whose rank 0 is at `first_device`, possibly after another job.

    Fields:
        copies: If set, the offsets of equal meshes that send the same messages at the same time.
    """

    dims: ParallelDims
    first_device: int = 0
    copies: tuple[int, ...] = ()

    def device(self, pp_rank: int, stage_rank: int) -> int:
        """Return the global device index for a PP rank and a rank within that stage."""
        return self.first_device + self.dims.device_index(pp_rank, stage_rank)

    def groups(
        self, message: Message, sim_ranks: Sequence[SimulatedRank], *, whole_stage: bool = False
    ) -> list[DeviceGroup]:
        """Return the device groups that send a message at once, each in rank order.

        A simulated rank that represents many ranks yields the groups of all of them. With
        `whole_stage`, it yields all groups of its stage.
        """
        sim_rank = sim_ranks[0]
        stages: tuple[int, ...] = (sim_rank.pipeline,)
        if message.axis == "model":
            stages = tuple(range(int(self.dims.pipeline)))
        elif message.axis == "embedding":
            stages = (0, int(self.dims.pipeline) - 1)
        elif message.axis == "pipeline":
            stages = message.pair
        spans = frozenset((self.dims.index_in_stage(rank), rank.multiplicity) for rank in sim_ranks)
        if whole_stage:
            spans = frozenset({(0, int(self.dims.ranks_per_stage))})
        return list(_device_groups(self, self.dims.group_layout(message.axis), stages, spans))

    def list_pipelines(self) -> tuple[DeviceGroup, ...]:
        """Return the devices of each pipeline, whose sends share one communicator."""
        stages = tuple(range(int(self.dims.pipeline)))
        whole_stage = frozenset({(0, int(self.dims.ranks_per_stage))})
        return _device_groups(self, self.dims.group_layout("pipeline"), stages, whole_stage)

    def groups_of_all_stages(self, message: Message) -> list[DeviceGroup]:
        """Return every process group of a collective's axis."""
        stages = (SimulatedRank(0, stage, 0, 1) for stage in range(int(self.dims.pipeline)))
        by_stage = (self.groups(message, [stage], whole_stage=True) for stage in stages)
        return list(dict.fromkeys(group for groups in by_stage for group in groups))


@lru_cache(maxsize=256)
def _device_groups(
    mesh: PlacedMesh,
    layout: GroupLayout,
    stages: tuple[int, ...],
    spans: frozenset[tuple[int, int]],
) -> tuple[DeviceGroup, ...]:
    """Return the device groups across `stages` that have a rank in any `(first, count)` span."""
    ranks_per_stage = int(mesh.dims.ranks_per_stage)
    is_sender = np.zeros(ranks_per_stage, bool)
    for first, count in spans:
        is_sender[first : first + count] = True

    # Each row is one group, as ranks within a stage.
    stage_ranks = np.array(list_groups(layout, ranks_per_stage))
    stage_ranks = stage_ranks[is_sender[stage_ranks].any(axis=1)]

    # A group across stages has those ranks in each of them, and each copy of the mesh adds rows.
    devices = [
        mesh.first_device + mesh.dims.device_index(stage, stage_ranks)  # type: ignore[arg-type]  # its formula broadcasts
        for stage in stages
    ]
    groups = np.concatenate([offset + np.hstack(devices) for offset in mesh.copies or [0]])
    return tuple(map(tuple, groups.tolist()))
