"""Replicas that divide optimizer state, gradients or parameters: ZeRO and FSDP."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from rehearsal.simulator.lowering.emitter import Emitter
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.sharding.emission import (
    ShardedPasses,
    emit_new_parameters,
)
from rehearsal.simulator.lowering.replicas.sharding.holding import (
    divided_states,
    divided_visits,
    updated_part,
)
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.states import States
from rehearsal.simulator.lowering.replicas.visited_passes import Visits
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.simulator.primitives.workload import Item
from rehearsal.topologies.units import Count


@dataclass(frozen=True)
class DividedStates:
    """The scheme of a plan whose replicas have parts of states; see `Scheme`.

    Fields:
        plan: of the step.
        rule: how states are divided.
    """

    plan: Plan
    rule: Sharding

    name: ClassVar[str] = "divided-states"
    updates_on_devices: ClassVar[bool] = True

    @property
    def sums_otherwise(self) -> str:
        """Reduction of gradients into parts, unless whole ones are summed."""
        stage = self.rule.stage
        if self.rule.sums_whole:
            return ""
        return f"zero = {stage} reduces gradients with a ring reduce-scatter"

    @property
    def has_divided_norm(self) -> bool:
        """Whether more than one rank has a part of the gradient."""
        return self.rule.shards > 1

    def passes(self, step: Step, rank: int) -> ShardedPasses:
        """Emitter of a rank's passes, its gathers and its reductions."""
        return ShardedPasses.of(step, rank, self.rule)

    def late_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
        """None: gradients are reduced behind the parts of passes that make them."""
        del stages
        return ()

    def emit_new_parameters(
        self, emitter: Emitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the gathering of what a rank's optimizer has updated, if it is due."""
        emit_new_parameters(emitter, self.plan, self.rule, stages, rank)

    def gradient_shards(self, zero: int) -> int:
        """Ranks that divide gradients when the passes have ended [1].

        Whole ones that ZeRO-3 kept over micro-batches are in parts by then.

        Args:
            zero: which states of their layers are divided.
        """
        is_whole = zero < 3 and self.rule.keeps_whole_gradients(zero)
        return 1 if is_whole else self.rule.shards

    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """Parameters in one device's parts [1]."""
        return updated_part(self.rule, held)

    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter [B each]."""
        return divided_states(self.plan, self.rule, zero, of_experts=of_experts)

    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """A rank's passes in the parts between which it gathers or reduces."""
        return divided_visits(self.plan, self.rule, row, stages)

    def notes(self) -> list[str]:
        """A note if ZeRO-2 holds unsharded gradients during the step."""
        if self.rule.stage != 2 or self.rule.is_reduced_each:
            return []
        kept = "zero = 2 keeps unsharded gradients"
        if self.rule.is_reduced_in_runs:
            return [f"{kept} until a stage's last consecutive backward pass"]
        return [f"{kept} until the last micro-batch (reduce_each = false)"]
