"""Base class of the schemes that replicate all parameters and gradients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.data_parallel.buckets import GradBucket
from rehearsal.simulator.lowering.data_parallel.model_states import (
    ModelStateBytes,
    unsharded_state_bytes,
)
from rehearsal.simulator.lowering.data_parallel.param_counts import ParamCounts
from rehearsal.simulator.lowering.data_parallel.pass_segments import SegmentTable, unsplit_segments
from rehearsal.simulator.lowering.emitter import OpEmitter
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.topologies.units import Count


@dataclass(frozen=True)
class ReplicatedScheme:
    """Default `DataParallelScheme` methods for replicated model states."""

    plan: Plan

    updates_on_devices: ClassVar[bool] = True
    has_sharded_grad_norm: ClassVar[bool] = False

    @property
    def defers_buckets(self) -> bool:
        """False, because buckets are sent as soon as they are full."""
        return False

    def bucket_kernels(self, bucket: GradBucket) -> tuple[KernelWork, ...]:
        """Return no kernels, because a bucket is sent unchanged."""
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
        """Return the number of all parameters on the GPU."""
        return sum(counts.num_params for counts in params_by_zero_stage.values())

    def state_bytes_per_param(
        self, zero_stage: int, *, for_experts: bool = False
    ) -> ModelStateBytes:
        """Return the bytes that one GPU stores per parameter."""
        del zero_stage, for_experts
        return unsharded_state_bytes(self.plan)

    def pass_segments(
        self, rank_schedule: RankSchedule, stages: tuple[LoweredStage, ...]
    ) -> SegmentTable:
        """Return unsplit passes, with two bucket buffers if reduction overlaps them."""
        del stages
        sync = self.plan.synchronization
        is_bucketed = sync.overlap and self.plan.parallelism.num_replicas > 1
        buffer_bytes = 2 * sync.bucket if is_bucketed else 0.0
        return unsplit_segments(rank_schedule, buffer_bytes)

    def notes(self) -> list[str]:
        """Return no caveats."""
        return []
