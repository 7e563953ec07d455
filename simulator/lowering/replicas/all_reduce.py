"""Replicas that hold everything, and sum their gradients by all-reduce."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.lowering.emitter import Emitter
from rehearsal.simulator.lowering.layers.experts import gradient_sums
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.buckets import Bucket, all_gradients
from rehearsal.simulator.lowering.replicas.states import States, bucket_bytes
from rehearsal.simulator.lowering.replicas.visited_passes import Visits, whole_passes
from rehearsal.simulator.lowering.replicas.whole_passes import WholePasses
from rehearsal.simulator.lowering.replicas.whole_replicas import WholeReplicas
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.simulator.primitives.workload import Item
from rehearsal.topologies.units import Bytes


def with_buckets(plan: Plan, states: States, *, of_experts: bool) -> States:
    """States and the copies of gradients in buckets, where replicas sum them.

    Args:
        plan: of the step.
        states: without those copies.
        of_experts: whether they are of experts that not all replicas hold, which DDP
            leaves alone.
    """
    is_summed = plan.parallelism.replicas > 1 and not of_experts
    copy = bucket_bytes(plan) if is_summed else 0.0
    return states._replace(gradients=states.gradients + copy)


@dataclass(frozen=True)
class AllReduce(WholeReplicas):
    """The scheme of a plan whose replicas divide nothing; see `Scheme`."""

    name: ClassVar[str] = "all-reduce"
    sums_otherwise: ClassVar[str] = ""

    def passes(self, step: Step, rank: int) -> WholePasses:
        """Emitter of a rank's passes, and of the sums of buckets among them."""
        is_several = self.plan.parallelism.replicas > 1
        is_bucketed = self.plan.synchronization.overlap and is_several
        return WholePasses.of(step, rank, self if is_bucketed else None)

    def bucket_messages(self, bucket: Bucket) -> tuple[Item, ...]:
        """Sums of a bucket: of experts, over those that have them."""
        mesh = self.plan.parallelism
        return gradient_sums(*bucket, has_copies=mesh.replicas > mesh.expert_ranks)

    def emit_answer(self, emitter: Emitter, sent: Hashable, size: Bytes) -> None:
        """Emit nothing: every rank has the sum."""

    @override
    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter, buckets with gradients."""
        whole = super().states(zero, of_experts=of_experts)
        return with_buckets(self.plan, whole, of_experts=of_experts)

    @override
    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """Whole passes; what is sent is there all the time."""
        del stages
        return whole_passes(row)

    def late_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
        """Sum of all gradients, where none went during the backward."""
        plan = self.plan
        if plan.parallelism.replicas == 1 or plan.synchronization.overlap:
            return ()
        return self.bucket_messages(all_gradients(plan, stages))
