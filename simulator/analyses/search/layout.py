"""A parallel layout, and the changes that apply it to a plan."""

from __future__ import annotations

from typing import Any, NamedTuple

from rehearsal.simulator.planning.libraries import LIBRARIES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import left_out
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.primitives.schedules.table import SCHEDULES, can_pair


class Layout(NamedTuple):
    """The settings that a search chooses; `KEYS` names the plan key of each."""

    nodes: int
    tensor: int
    pipeline: int
    context: int
    data: int
    expert: int
    micro: int
    schedule: str = "1f1b"
    chunks: int = 1
    recompute: str = "none"
    zero: int = 0
    sequence: bool = False
    balance: str = "layers"
    order: str = ORDERS[0]
    expert_tensor: int | None = None
    shard: int | None = None
    stages: tuple[int, ...] | None = None
    context_method: str | None = None
    overlap_passes: bool | None = None
    recompute_modules: tuple[str, ...] | None = None

    @classmethod
    def of(cls, point: Point) -> Layout:
        """The layout of a search result."""
        return cls(*(point.settings[key] for key in KEYS.values()))

    @property
    def settings(self) -> dict[str, Any]:
        """Values by dotted plan key; None for a key that does not apply."""
        return dict(zip(KEYS.values(), self, strict=True))

    @property
    def num_stages(self) -> int:
        """Virtual stages of the whole pipeline [1]."""
        return self.pipeline * (SCHEDULES[self.schedule].chunks or self.chunks)

    @property
    def expert_ranks(self) -> int:
        """Data- and context-parallel ranks that hold different experts [1]."""
        return self.expert // self.tensor if self.expert_tensor else self.expert

    @property
    def is_paired(self) -> bool:
        """Whether forward and backward passes are scheduled in pairs."""
        return bool(self.overlap_passes) or SCHEDULES[self.schedule].is_paired

    @property
    def family(self) -> tuple[int, ...]:
        """What decides the communication pattern: the degrees, and FSDP or not.

        Layouts of one family share most of their prediction error.
        """
        return (*self[:6], self.zero == 3)


KEYS = {
    "nodes": "cluster.nodes",
    "tensor": "parallelism.tensor",
    "pipeline": "parallelism.pipeline",
    "context": "parallelism.context",
    "data": "parallelism.data",
    "expert": "parallelism.expert",
    "micro": "batch.micro",
    "schedule": "parallelism.schedule",
    "chunks": "parallelism.virtual_stages",
    "recompute": "parallelism.recompute",
    "zero": "parallelism.zero",
    "sequence": "parallelism.sequence",
    "balance": "parallelism.balance",
    "order": "parallelism.order",
    "expert_tensor": "parallelism.expert_tensor",
    "shard": "parallelism.shard",
    "stages": "parallelism.stages",
    "context_method": "parallelism.context_method",
    "overlap_passes": "parallelism.overlap_passes",
    "recompute_modules": "parallelism.recompute_modules",
}
"""The plan key of each field of a `Layout`."""

# Keys that are an error without the feature that they configure.
_OF_EXPERTS = ("expert_imbalance", "expert_neighbours", "expert_nodes")
_OF_FULL = ("recompute_early", "recompute_divided", "recompute_all")


def layout_of(plan: Plan) -> Layout:
    """The layout that a plan has."""
    mesh = plan.parallelism
    has_method = "context_method" in mesh.model_fields_set
    return Layout(
        nodes=plan.cluster.nodes,
        tensor=mesh.tensor,
        pipeline=mesh.pipeline,
        context=mesh.context,
        data=mesh.data,
        expert=mesh.expert,
        micro=plan.batch.micro,
        schedule=mesh.schedule,
        chunks=mesh.virtual_stages,
        recompute=mesh.recompute,
        zero=mesh.zero,
        sequence=mesh.sequence,
        balance=mesh.balance,
        order=mesh.order,
        expert_tensor=1 if mesh.has_whole_experts else None,
        shard=mesh.shard if mesh.zero else None,
        stages=mesh.stages,
        context_method=mesh.context_method if has_method else None,
        overlap_passes=mesh.overlap_passes,
        recompute_modules=mesh.recompute_modules,
    )


def num_workers(plan: Plan, nodes: int) -> int:
    """Workers of a relaxed scheme on `nodes` nodes; 1 for synchronous training [1].

    Their number is part of the training algorithm, so a layout does not change it. If
    the plan does not set it, each worker keeps its number of GPUs.
    """
    if not plan.synchronization.spec.is_relaxed:
        return 1
    scaled = max(plan.parallelism.data * nodes // plan.cluster.nodes, 1)
    return plan.synchronization.workers or scaled


def changes(plan: Plan, layout: Layout) -> dict[str, Any]:
    """Overrides that give `plan` a layout; None removes a key that became invalid."""
    mesh = plan.parallelism
    stale: set[str] = set()
    if not layout.sequence:
        stale.add("async_tensor")
    elif not mesh.scatter_sends:
        stale.add("scatter_sends")
    if layout.sequence:
        stale.add("recompute_divided")
    if layout.expert == 1:
        stale.update(_OF_EXPERTS)
    if layout.recompute != "full":
        stale.update(_OF_FULL)
    if layout.recompute != "selective":
        layout = layout._replace(recompute_modules=None)
    if not can_pair(layout.schedule, layout.pipeline):
        layout = layout._replace(overlap_passes=None)
    found = left_out(mesh, layout.zero) | layout.settings
    found |= {f"parallelism.{name}": None for name in sorted(stale & mesh.model_fields_set)}
    if layout.shard == layout.data * layout.context and not _has_default_shard(plan):
        found[KEYS["shard"]] = None
    workers = num_workers(plan, layout.nodes)
    if plan.synchronization.spec.is_relaxed and workers != layout.data:
        found["synchronization.workers"] = workers
    return found


def _has_default_shard(plan: Plan) -> bool:
    """Whether the plan's library chooses a shard group other than all replicas."""
    library = plan.training.library
    return bool(library and KEYS["shard"] in LIBRARIES[library].defaults(dict(plan)))
