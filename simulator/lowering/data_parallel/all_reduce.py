"""Data parallelism with replicated model states: the base class and the all-reduce scheme."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import ClassVar

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.lowering.data_parallel.bucketed_passes import BucketedPassEmitter
from rehearsal.simulator.lowering.data_parallel.gradient_buckets import (
    GradBucket,
    all_grads_as_bucket,
)
from rehearsal.simulator.lowering.layers.expert_parallel import build_grad_all_reduces
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import SequenceItem
from rehearsal.units import Bytes, Count


@dataclass(frozen=True)
class ReplicatedScheme:
    """Base class of the data-parallel schemes in which every GPU holds all model states."""

    plan: ResolvedPlan

    updates_on_devices: ClassVar[bool] = True
    has_sharded_grad_norm: ClassVar[bool] = False

    @property
    def defers_buckets(self) -> bool:
        """False, because buckets are sent as soon as they are full."""
        return False

    def bucket_kernels(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return no compression kernels, because a gradient bucket is sent unchanged."""
        del bucket
        return ()

    def emit_param_sync(
        self, emitter: OpEmitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit nothing, because every replica updates all parameters."""

    def num_grad_shards(self, zero_stage: int) -> int:
        """Return 1, because gradients are not sharded."""
        del zero_stage
        return 1

    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return how many parameters the GPU's optimizer updates: all that the GPU holds."""
        return sum(counts.num_params for counts in params_by_zero_stage.values())

    def list_findings(self) -> list[Finding]:
        """Return the scheme's warnings for the report; by default there are none."""
        return []


@dataclass(frozen=True)
class AllReduceScheme(ReplicatedScheme):
    """Plain data parallelism, as in DDP: replicate model states and all-reduce gradients."""

    name: ClassVar[str] = "all-reduce"
    reduction_note: ClassVar[str] = ""

    def build_pass_emitter(self, step: StepContext, rank: int) -> BucketedPassEmitter:
        """Build the emitter of a rank's passes and bucket all-reduces."""
        has_replicas = self.plan.parallelism.num_replicas > 1
        is_bucketed = self.plan.synchronization.overlap and has_replicas
        return BucketedPassEmitter.build(step, rank, self if is_bucketed else None)

    def bucket_messages(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return a bucket's all-reduces, with a separate group for expert gradients."""
        parallelism = self.plan.parallelism
        return build_grad_all_reduces(
            bucket.size,
            bucket.expert_bytes,
            has_expert_replicas=parallelism.num_replicas > parallelism.ep_replicas,
        )

    def emit_reply(self, emitter: OpEmitter, bucket_key: Hashable, size: Bytes) -> None:
        """Emit nothing, because every rank already has the reduced gradients."""

    def post_backward_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[SequenceItem, ...]:
        """Return the all-reduce of all gradients, unless it overlapped the backward."""
        plan = self.plan
        if plan.parallelism.num_replicas == 1 or plan.synchronization.overlap:
            return ()
        return self.bucket_messages(all_grads_as_bucket(plan, stages))
