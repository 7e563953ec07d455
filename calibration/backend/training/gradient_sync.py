"""Reduce the gradients that DDP and FSDP do not, during or after the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import nn

from rehearsal.calibration.backend.communication.process_groups import (
    ProcessGroups,
    has_duplicated_stages,
)
from rehearsal.calibration.backend.compression.gradient_compression import (
    build_compressed_reduction,
)
from rehearsal.calibration.backend.compression.reductions import Reduction
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.calibration.backend.parallelism.gradient_buckets import (
    GradientBuckets,
    build_stage_buckets,
)
from rehearsal.calibration.backend.parallelism.gradient_reduction import (
    all_reduce_embedding_grad,
    all_reduce_gradients,
)
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.training.fixed_point import (
    FixedPointFormat,
    fixed_point_all_reduce,
)
from rehearsal.calibration.backend.training.local_model import (
    TORCH_DTYPES,
    LocalModel,
    encodes_gradients,
    reduces_in_buckets,
    uses_ddp,
)
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES


def has_sharded_gradients(plan: ResolvedPlan) -> bool:
    """Return whether gradients are sharded across data-parallel ranks."""
    parallelism = plan.parallelism
    return (
        parallelism.num_replicas > 1
        and parallelism.zero > 0
        and not plan.data_parallel.uses_zero_redundancy
    )


class GradientReducer:
    """Reduces this rank's gradients with those of the other ranks."""

    def __init__(
        self,
        task: TrainingTask,
        groups: ProcessGroups,
        local_model: LocalModel,
        transport: GradientTransport | None,
        rounding: FixedPointFormat | None = None,
    ) -> None:
        """Assign this rank's parameters to gradient buckets.

        Args:
            transport: The all-reduce algorithm that the plan names, if any.
            rounding: The gradient format, if the plan trains in fixed point.
        """
        plan = task.plan
        self.plan = plan
        self.groups = groups
        self.local_model = local_model
        self.transport = transport
        self.parameters = local_model.parameters()
        self.grad_dtype = TORCH_DTYPES[plan.training.gradient_precision]
        self.is_sharded = has_sharded_gradients(plan)
        self._rounding = rounding
        self._overlaps_backward = reduces_in_buckets(plan) and not uses_ddp(task)
        self._is_encoded = encodes_gradients(plan)
        self.buckets_by_stage = self._make_buckets() if self._overlaps_backward else {}
        if self._is_encoded and not self._overlaps_backward:
            trainable = [
                parameter for parameter in self.parameters.values() if parameter.requires_grad
            ]
            self.buckets_by_stage = {0: self._wrap_buckets([trainable] if trainable else [])}

    def grad_ready_callbacks(self) -> dict[int, Callable[[], None]]:
        """Return, by stage, the callback that starts reducing its gradients.

        There are none if two local stages share a parameter, because its gradient is complete only
        at the end of the step.
        """
        ids_by_stage = self._parameter_ids_by_stage()
        has_shared_parameters = sum(map(len, ids_by_stage)) > len(set().union(*ids_by_stage))
        if not self._overlaps_backward or has_shared_parameters:
            return {}
        return {stage_index: stage.launch for stage_index, stage in self.buckets_by_stage.items()}

    def finish(self) -> None:
        """Wait for the gradient reductions in flight, and run those not yet started."""
        parallelism = self.plan.parallelism
        is_deferred = not self.plan.synchronization.overlap and not self.is_sharded
        if parallelism.num_replicas > 1 and is_deferred and not self._is_encoded:
            sharded_ids = set(map(id, self.local_model.expert_parameters))
            if self.local_model.neuron_sharded_layers is not None:
                sharded_ids |= set(map(id, self.local_model.neuron_sharded_layers.parameters()))
            dense_parameters = [
                parameter
                for parameter in self.parameters.values()
                if id(parameter) not in sharded_ids
            ]
            self._average_over_replicas(dense_parameters)
        for slowdown_parameters in self.local_model.unsharded_parameters:
            self._average_over_replicas(slowdown_parameters)
        for buckets in self.buckets_by_stage.values():
            buckets.finish()
        if self.local_model.expert_parameters and not self.is_sharded:
            self._reduce_expert_gradients()
        if self.is_sharded and parallelism.zero < 3:
            return  # `Zero2Optimizer` holds the gradients, and sums them across stages
        if has_duplicated_stages(parallelism):
            stage_pair = ReplicaGroup(self.groups.group("copies"))
            all_reduce_gradients(self.parameters.values(), stage_pair, self.grad_dtype)
        if self.local_model.tied_embedding_name is not None:
            embedding = self.parameters[self.local_model.tied_embedding_name]
            all_reduce_embedding_grad(embedding, self.groups.group("embedding"))

    @property
    def _replica_group(self) -> ReplicaGroup:
        """The data-parallel group of ranks that hold the same non-expert parameters."""
        return ReplicaGroup(self.groups.group("data"), self.transport)

    def _average_over_replicas(self, parameters: Sequence[nn.Parameter]) -> None:
        num_replicas = self.plan.parallelism.num_replicas
        all_reduce_gradients(parameters, self._replica_group, self.grad_dtype, num_replicas)

    def _parameter_ids_by_stage(self) -> list[set[int]]:
        return [set(map(id, stage.chunk.parameters())) for stage in self.local_model.stages]

    def _make_buckets(self) -> dict[int, GradientBuckets]:
        """Build each stage's gradient buckets, for plans that cannot use DDP's."""
        plan = self.plan
        parallelism = self.plan.parallelism
        excluded_ids = set(map(id, self.local_model.expert_parameters))
        param_precision = plan.param_precision
        # Scale the bucket size, because fixed-point words are emulated in a wider dtype.
        itemsize = TORCH_DTYPES[param_precision].itemsize
        bucket_bytes = plan.synchronization.bucket * itemsize / get_dtype_bytes(param_precision)
        num_microbatches = plan.microbatches_per_replica[self.groups.dp_rank]
        buckets = {}
        for stage in self.local_model.stages:
            buckets[stage.stage_index] = self._wrap_buckets(
                build_stage_buckets(stage.chunk, bucket_bytes, excluded_ids)
            )
            if not SCHEDULES[parallelism.schedule].splits_backward:
                buckets[stage.stage_index].send_when_full(num_microbatches)
            # A parameter that two local stages share must be reduced only once.
            excluded_ids |= set(map(id, stage.chunk.parameters()))
        return buckets

    def _wrap_buckets(self, parameter_lists: list[list[nn.Parameter]]) -> GradientBuckets:
        reductions = map(self._make_reduction, parameter_lists) if self._is_encoded else ()
        return GradientBuckets(
            parameter_lists, self._replica_group, self.grad_dtype, list(reductions)
        )

    def _make_reduction(self, bucket: list[nn.Parameter]) -> Reduction:
        if self._rounding is not None:
            return partial(fixed_point_all_reduce, self._rounding, self.groups.group("data"))
        return build_compressed_reduction(
            self.plan, self.groups, self.transport, self.grad_dtype, bucket
        )

    def _reduce_expert_gradients(self) -> None:
        """Average expert gradients, with one all-reduce per stage if overlap is on."""
        parallelism = self.plan.parallelism
        experts = self.local_model.expert_parameters
        replica_group = None
        if parallelism.num_replicas > parallelism.expert:
            replica_group = ReplicaGroup(self.groups.group("expert-data"), self.transport)
        experts_by_stage = [experts]
        if self.plan.synchronization.overlap:
            experts_by_stage = [
                [expert for expert in experts if id(expert) in stage_ids]
                for stage_ids in self._parameter_ids_by_stage()
            ]
        for stage_experts in filter(None, experts_by_stage):
            all_reduce_gradients(
                stage_experts, replica_group, self.grad_dtype, parallelism.num_replicas
            )
