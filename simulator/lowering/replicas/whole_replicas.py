"""What schemes have in common whose replicas hold all parameters and gradients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from rehearsal.models.work import Work
from rehearsal.simulator.lowering.emitter import Emitter
from rehearsal.simulator.lowering.replicas.buckets import Bucket
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.states import States, whole_states
from rehearsal.simulator.lowering.replicas.visited_passes import Visits, whole_passes
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.topologies.units import Count


@dataclass(frozen=True)
class WholeReplicas:
    """The usual answers of a scheme; see `Scheme`.

    Fields:
        plan: of the step.
    """

    plan: Plan

    updates_on_devices: ClassVar[bool] = True
    has_divided_norm: ClassVar[bool] = False

    @property
    def is_late(self) -> bool:
        """No: buckets are sent as they are filled."""
        return False

    def bucket_works(self, bucket: Bucket) -> tuple[Work, ...]:
        """No kernels: a bucket is sent as it is."""
        del bucket
        return ()

    def emit_new_parameters(
        self, emitter: Emitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit nothing: every replica has them."""

    def gradient_shards(self, zero: int) -> int:
        """One: every replica has whole gradients."""
        del zero
        return 1

    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """All parameters that a device holds [1]."""
        return sum(each.parameters for each in held.values())

    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter [B each]."""
        del zero, of_experts
        return whole_states(self.plan)

    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """Whole passes, beside two buckets of gradients if these go meanwhile."""
        del stages
        sync = self.plan.synchronization
        is_bucketed = sync.overlap and self.plan.parallelism.replicas > 1
        buffers = 2 * sync.bucket if is_bucketed else 0.0
        return whole_passes(row, buffers)

    def notes(self) -> list[str]:
        """Nothing surprises."""
        return []
