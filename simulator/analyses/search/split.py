"""One way to split a plan, and the changes that make the plan have it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import left_out
from rehearsal.simulator.primitives.schedules.table import SCHEDULES


class Split(NamedTuple):
    """What a search chooses; everything else stays as the plan has it.

    Fields:
        nodes: of the cluster [1].
        tensor, pipeline, context, data, expert: degrees [1].
        micro: samples of a micro-batch [1].
        schedule: of the pipeline, by name.
        chunks: virtual stages a rank [1].
        recompute: what is computed again.
        zero: stage of ZeRO [1].
        sequence: whether tensor ranks divide tokens where they do not divide neurons.
        balance: how blocks are divided over stages.
        order: which ranks are neighbours.
    """

    nodes: int
    tensor: int
    pipeline: int
    context: int
    data: int
    expert: int
    micro: int
    schedule: str
    chunks: int
    recompute: str
    zero: int
    sequence: bool = False
    balance: str = "layers"
    order: str = "tensor-data-pipeline"

    @property
    def settings(self) -> dict[str, Any]:
        """Plan keys and their values."""
        return dict(zip(KEYS.values(), self, strict=True))

    @property
    def mesh(self) -> tuple[int, ...]:
        """The degrees, with the nodes that they use."""
        return self[:6]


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
}
"""The plan key of each choice."""

# Keys that say nothing, and are refused, without what they belong to.
_OF_TENSOR = ("async_tensor", "expert_tensor")
_OF_EXPERTS = ("expert_imbalance", "expert_neighbours", "expert_nodes", "expert_tensor")
_OF_FULL = ("recompute_early", "recompute_divided", "recompute_all")
_OF_STAGES = ("stages",)


def split_of(plan: Plan) -> Split:
    """The way in which a plan is split already."""
    mesh = plan.parallelism
    return Split(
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
    )


def changes(plan: Plan, split: Split) -> Mapping[str, Any]:
    """Changes by which `plan` is split so, keys that then say nothing left out."""
    own = split_of(plan)
    idle: set[str] = set()
    if split.tensor == 1:
        idle.update(_OF_TENSOR)
    if not split.sequence:
        idle.add("async_tensor")
    if split.expert == 1:
        idle.update(_OF_EXPERTS)
    if split.recompute != "full":
        idle.update(_OF_FULL)
    if any(
        getattr(split, name) != getattr(own, name)
        for name in ("pipeline", "schedule", "chunks", "balance")
    ):
        idle.update(_OF_STAGES)
    if SCHEDULES[split.schedule].pairs is None:
        idle.add("overlap_passes")
    if split.data * split.context % plan.parallelism.shard:
        idle.add("shard")
    given = plan.parallelism.model_fields_set
    without = {f"parallelism.{name}": None for name in idle & given}
    return {**left_out(plan.parallelism, split.zero), **without, **split.settings}
