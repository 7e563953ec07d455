"""ZeRO-1 as torch's `ZeroRedundancyOptimizer` does it: owners broadcast.

Replicas sum whole gradients, as if nothing were divided. Each parameter tensor has one
owner among the ranks that divide the optimizer's state, who updates and broadcasts it;
those of experts that not all replicas hold, among the ranks that hold the same.

Source: torch 2.13, distributed/optim/zero_redundancy_optimizer.py, `_sync_params`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import ClassVar

from typing_extensions import override

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.tensors import layer_tensors
from rehearsal.simulator.lowering.replicas.all_reduce import AllReduce, with_buckets
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.sharding.holding import (
    divided_states,
    divided_visits,
    updated_part,
)
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.states import States, kept_precision
from rehearsal.simulator.lowering.replicas.visited_passes import Visits
from rehearsal.simulator.lowering.stage_work import LoweredStage, copies_tied_table, stages_of
from rehearsal.simulator.lowering.stages import local_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.simulator.primitives.workload import Axis, Body, Message
from rehearsal.topologies.units import Count


def has_owners(plan: Plan) -> bool:
    """Whether each parameter tensor has an owner who updates it.

    Owners broadcast after the optimizer; a plan that gathers in forward passes, or sums
    whole gradients to keep parts, divides buckets evenly, as ZeRO-2 does.
    """
    mesh = plan.parallelism
    is_torch = plan.training.framework == "torch"
    return mesh.zero == 1 and is_torch and not (mesh.overlap_gather or mesh.sum_whole)


@dataclass(frozen=True)
class StateOwners(AllReduce):
    """The scheme of a plan whose tensors have owners; see `Scheme`.

    Fields:
        rule: how the optimizer's state is divided.
    """

    rule: Sharding

    name: ClassVar[str] = "state-owners"

    @override
    def emit_new_parameters(
        self, emitter: Emitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the broadcasts of a rank's tensors after its optimizer."""
        plan, mesh = self.plan, self.plan.parallelism
        if mesh.shard == 1:
            return
        element = element_bytes(kept_precision(plan))
        messages = tuple(
            Message("parameters broadcast", "broadcast", axis, element * size)
            for low in stages_of(stages, rank)
            for layer in low.stage.layers
            if layer_settings(mesh, layer).zero
            for axis, size in _tensors(plan, layer)
        )
        body = Body(f"parameters of rank {rank}", "message", messages)
        after = (("optimizer", rank),)
        draft = Draft("parameters", (rank,), "gather", body, after)
        emitter.emit(("parameters", rank), draft)

    @override
    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """Parameters that one device owns [1]."""
        return updated_part(self.rule, held)

    @override
    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter [B each]."""
        states = divided_states(self.plan, self.rule, zero, of_experts=of_experts)
        return with_buckets(self.plan, states, of_experts=of_experts)

    @override
    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """A rank's passes in the parts after which buckets are summed."""
        return divided_visits(self.plan, self.rule, row, stages)


def _tensors(plan: Plan, layer: Layer) -> Iterator[tuple[Axis, Count]]:
    """Parameter tensors of a layer: who has the same, and their sizes [1]."""
    mesh, has_copy = plan.parallelism, copies_tied_table(plan)
    tensor, expert = mesh.tensor, layer_settings(mesh, layer).expert
    for size in layer_tensors(layer, tensor, expert, is_tied_copy=has_copy):
        yield "shard", size
    axis: Axis = "expert-data" if mesh.shard == mesh.replicas else "expert-shard"
    if 1 < expert < mesh.shard:
        for operator in layer.operators:
            if isinstance(operator, ExpertLinear):
                yield axis, local_parameters(operator, tensor, expert)
