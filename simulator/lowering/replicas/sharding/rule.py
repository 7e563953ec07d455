"""What a plan says about states that replicas divide among each other.

=====  ===========================  ============================  ====================
stage  gradients                    parameters                    kept in parts of 1/s
=====  ===========================  ============================  ====================
1      reduce-scattered in the      all-gathered after the        optimizer
       last micro-batch             optimizer, or in the next
                                    forward
2      the same in each             the same                      and gradients
3      the same, unit by unit       all-gathered, unit by unit,   and parameters
                                    for forward and backward
=====  ===========================  ============================  ====================

Layers may be divided less than the plan's others: in each the stage is its own, and in
stage 0 its gradients are all-reduced in the last micro-batch.

Gradients may be cast to 16 bits before they are reduced, and their sums back.

Over fewer than all replicas (hybrid sharding) the parts of a gradient are then
all-reduced among the ranks that hold the same part. States of experts are divided
within the same groups, among the s / e ranks that hold the same experts.

Source: Rajbhandari et al., arXiv:1910.02054, sections 5 and 7 (stages and their
messages); Zhao et al., arXiv:2304.11277, section 3.2.2 (hybrid), 3.3 (prefetch).
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.compression import Gradients, sent_bytes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.units import Bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharding:
    """How states are divided, and when what is divided comes together.

    Fields:
        stage: 1, 2 or 3 of ZeRO, of the layers of which the plan says nothing else.
        shards: ranks that divide the states, s [1].
        copies: ranks that hold the same part of them [1].
        expert_shards: ranks that divide those of experts which not all replicas
            hold [1].
        element: bytes of a parameter as gathered [B].
        gradient: bytes of a gradient as kept [B].
        sent: bytes of a gradient as reduced [B].
        prefetch: units gathered ahead of the one that computes [1].
        is_lasting: whether parameters that are not dropped stay until the step ends, as
            those of a pipeline's stages do, or else until no micro-batch is under way.
        stays_behind: whether what a backward gathered is there for the next forward,
            as in torch's pipelines, which drop only after forwards, and then always.
        is_reduced_each: whether gradients are reduced in every micro-batch.
        is_reduced_in_runs: whether they are after each run of micro-batches of a stage,
            before the rank goes back through another one.
        sums_whole: whether stages 1 and 2 all-reduce gradients, and keep their parts.
        gathers_weights: whether each weight is a message, and is dropped after use.
        is_overlapped: whether the backward goes on while gradients are reduced.
        gathers_in_forward: whether stages 1 and 2 gather in the next forward.
        copies_out: whether what was gathered is copied to where kernels read it; XLA
            lets them read it where it is.
    """

    stage: int
    shards: int
    copies: int
    expert_shards: int
    element: Bytes
    gradient: Bytes
    sent: Bytes
    prefetch: int
    is_lasting: bool
    stays_behind: bool
    is_reduced_each: bool
    is_reduced_in_runs: bool
    sums_whole: bool
    gathers_weights: bool
    is_overlapped: bool
    gathers_in_forward: bool
    copies_out: bool

    def keeps_whole_gradients(self, stage: int) -> bool:
        """Whether a rank sums whole gradients over micro-batches.

        Args:
            stage: of ZeRO, of the layers whose gradients they are.
        """
        return stage < 2 or not self.is_reduced_each

    @property
    def expert_axis(self) -> Axis:
        """Axis of the ranks that divide states of the same experts."""
        return "expert-data" if self.copies == 1 else "expert-shard"

    def has_buffers(self, stage: int) -> bool:
        """Whether gradients are copied to be reduced, and not where they are."""
        return stage == 3 or not self.keeps_whole_gradients(stage)


def sharding_of(plan: Plan) -> Sharding | None:
    """Division of a plan's states; None if every replica has all."""
    mesh, training = plan.parallelism, plan.training
    gradient = element_bytes(training.gradient_precision)
    if not mesh.zero or mesh.replicas == 1:
        return None
    has_pipeline = mesh.pipeline > 1
    each = not has_pipeline if mesh.reduce_each is None else mesh.reduce_each
    return Sharding(
        stage=mesh.zero,
        shards=mesh.shard,
        copies=mesh.replicas // mesh.shard,
        expert_shards=mesh.shard // mesh.expert_ranks,
        element=element_bytes(training.precision),
        gradient=gradient,
        sent=sent_bytes(plan.synchronization, Gradients(1, gradient)),
        prefetch=mesh.prefetch,
        is_lasting=has_pipeline,
        stays_behind=has_pipeline and training.framework == "torch",
        is_reduced_each=mesh.zero > 1 and (each or plan.num_microbatches == 1),
        is_reduced_in_runs=mesh.zero == 2 and has_pipeline and mesh.reduce_each is None,
        sums_whole=mesh.sum_whole,
        gathers_weights=mesh.gather == "weight",
        is_overlapped=plan.synchronization.overlap,
        gathers_in_forward=mesh.overlap_gather,
        copies_out=plan.model.kernels != "xla",
    )
