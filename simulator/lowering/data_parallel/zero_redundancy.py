"""ZeRO-1 as in torch's `ZeroRedundancyOptimizer`, with parameter broadcasts.

Replicas all-reduce unsharded gradients. Each parameter tensor has an owner rank in the shard group,
which updates and broadcasts it. Expert-parallel tensors are distributed among the ranks that hold
the same experts.

Source: torch 2.13, distributed/optim/zero_redundancy_optimizer.py, `_sync_params`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import ClassVar

from typing_extensions import override

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.all_reduce import (
    AllReduceScheme,
)
from rehearsal.simulator.lowering.data_parallel.zero_scheme import count_optimizer_shard_params
from rehearsal.simulator.lowering.layers.parameter_tensors import layer_param_tensors
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.lowering.stage_partition import ParamCounts, count_operator_params
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.workload import Axis, KernelSequence, Message
from rehearsal.units import Count


@dataclass(frozen=True)
class ZeroRedundancyScheme(AllReduceScheme):
    """ZeRO-1 as in `ZeroRedundancyOptimizer`: each tensor's owner updates and broadcasts it."""

    sharding: ShardingConfig

    name: ClassVar[str] = "state-owners"

    @override
    def emit_param_sync(
        self, emitter: OpEmitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the parameter broadcasts that follow a rank's optimizer step."""
        plan = self.plan
        parallelism = self.plan.parallelism
        if parallelism.shard == 1:
            return
        dtype_bytes = get_dtype_bytes(plan.param_precision)
        messages = tuple(
            Message("parameters broadcast", "broadcast", axis, dtype_bytes * num_elements)
            for lowered in get_rank_stages(stages, rank)
            for layer in lowered.stage.layers
            if plan.layer_settings(layer).zero_stage
            for axis, num_elements in _iter_broadcast_tensors(plan, layer)
        )
        sequence = KernelSequence(f"parameters of rank {rank}", "message", messages)
        deps = (("optimizer", rank),)
        op = PendingOp("parameters", (rank,), "gather", sequence, deps)
        emitter.emit(("parameters", rank), op)

    @override
    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return the number of parameters that one GPU owns."""
        return count_optimizer_shard_params(self.sharding, params_by_zero_stage)


def _iter_broadcast_tensors(plan: ResolvedPlan, layer: Layer) -> Iterator[tuple[Axis, Count]]:
    """Yield the process group and element count of each of a layer's tensors."""
    parallelism = plan.parallelism
    has_tied_copy = plan.has_tied_embedding_copy
    tp_size = parallelism.tensor
    ep_size = plan.layer_settings(layer).ep_size
    for num_elements, _ in layer_param_tensors(layer, tp_size, ep_size, is_tied_copy=has_tied_copy):
        yield "shard", num_elements
    axis: Axis = "expert-data" if parallelism.shard == parallelism.num_replicas else "expert-shard"
    if 1 < ep_size < parallelism.shard:
        for operator in layer.operators:
            if isinstance(operator, ExpertLinear):
                yield axis, count_operator_params(operator, tp_size, ep_size)
