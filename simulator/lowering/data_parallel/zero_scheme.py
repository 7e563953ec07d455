"""ZeRO and FSDP: sharded optimizer state, gradients or parameters.

Limits: DeepSpeed's hpZ is timed like HSDP, with an all-reduce between nodes after each micro-batch,
and its prefetch size and grouping of messages are not imitated. In a pipeline, the reduce-scatter
overlaps the last backward pass, although PyTorch runs it afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.lowering.data_parallel.sharding.sharded_passes import (
    ShardedPassEmitter,
    emit_param_all_gather,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.workload import SequenceItem
from rehearsal.units import Count


@dataclass(frozen=True)
class ZeroScheme:
    """Data parallelism that shards optimizer state, gradients or parameters (ZeRO, FSDP)."""

    plan: ResolvedPlan
    sharding: ShardingConfig

    name: ClassVar[str] = "divided-states"
    updates_on_devices: ClassVar[bool] = True

    @property
    def reduction_note(self) -> str:
        """A description of the reduce-scatter; empty if any gradients are all-reduced."""
        zero_stage = self.sharding.zero_stage
        has_unsharded_layers = any(rule.zero == 0 for rule in self.plan.parallelism.layers)
        is_hsdp = self.sharding.num_shard_replicas > 1
        if self.sharding.all_reduces_grads or is_hsdp or has_unsharded_layers:
            return ""
        return f"zero = {zero_stage} reduces gradients with a ring reduce-scatter"

    @property
    def has_sharded_grad_norm(self) -> bool:
        """Whether the gradients are sharded across more than one rank."""
        return self.sharding.num_shards > 1

    def build_pass_emitter(self, step: StepContext, rank: int) -> ShardedPassEmitter:
        """Build the emitter of a rank's passes, all-gathers and reductions."""
        return ShardedPassEmitter.build(step, rank, self.sharding)

    def post_backward_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[SequenceItem, ...]:
        """Return no messages, because gradients are reduced during the backward pass."""
        del stages
        return ()

    def emit_param_sync(
        self, emitter: OpEmitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the all-gather of the updated parameters, if one follows the step."""
        emit_param_all_gather(emitter, self.plan, self.sharding, stages, rank)

    def num_grad_shards(self, zero_stage: int) -> int:
        """Return the number of gradient shards after the last backward pass.

        ZeRO-2 and ZeRO-3 have sharded their gradients by then, even if they accumulated them
        unsharded.

        Source: NVIDIA/Megatron-LM d98e8a64, `_allreduce_embedding_grad` with Megatron-FSDP.
        """
        return self.sharding.num_shards if zero_stage > 1 else 1

    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return the number of parameters in one GPU's optimizer shard."""
        return count_optimizer_shard_params(self.sharding, params_by_zero_stage)

    def list_findings(self) -> list[Finding]:
        """Return a note if ZeRO-2 holds unsharded gradients during the step."""
        if self.sharding.zero_stage != 2 or self.sharding.reduces_every_microbatch:
            return []
        end = "the last micro-batch (reduce_each = false)"
        if self.sharding.reduces_after_each_run:
            end = "a stage's last consecutive backward pass"
        text = f"zero = 2 keeps unsharded gradients until {end}"
        return [Finding("note", text, key="parallelism.zero", is_relevant=False)]


def count_optimizer_shard_params(
    sharding: ShardingConfig, params_by_zero_stage: Mapping[int, ParamCounts]
) -> Count:
    """Return the number of parameters that one GPU's optimizer updates."""
    num_updated_params = 0.0
    for zero_stage, (num_params, num_expert_params) in params_by_zero_stage.items():
        if zero_stage == 0:
            num_updated_params += num_params
        else:
            dense_shard = (num_params - num_expert_params) / sharding.num_shards
            num_updated_params += dense_shard + num_expert_params / sharding.num_expert_shards
    return num_updated_params / sharding.num_primary_groups
