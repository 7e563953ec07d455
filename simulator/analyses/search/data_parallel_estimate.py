"""Closed-form cost of data parallelism: model states, collectives and optimizer.

Source: Rajbhandari et al., arXiv:1910.02054, sections 5 and 7 (ZeRO); Zhao et al.,
arXiv:2304.11277, section 3.2.2 (HSDP).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cached_property
from operator import attrgetter

from rehearsal.simulator.analyses.search.layer_costs import CostColumn, LayerCosts
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import PipelineEstimate, RankMemory
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    GradBuffer,
    compressed_bytes,
)
from rehearsal.simulator.lowering.data_parallel.optimizer_step import build_cpu_optimizer_step
from rehearsal.simulator.lowering.layers.library_calls import (
    build_library_task,
    count_sharding_calls,
)
from rehearsal.simulator.memory.lazy_gradients import frees_gradients
from rehearsal.simulator.memory.model_states import (
    ddp_bucket_bytes_per_param,
    sharded_state_bytes,
    unsharded_state_bytes,
)
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import Axis, Message, Pattern, Repeat
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Bytes, Count, Ratio, Seconds


def _compute_state_bytes_per_param(plan: ResolvedPlan) -> tuple[Bytes, Bytes]:
    """Return one GPU's bytes of model state per dense and per expert parameter."""
    if sharding := plan.sharding:
        return (
            sum(sharded_state_bytes(plan, sharding, sharding.zero_stage, for_experts=False)),
            sum(sharded_state_bytes(plan, sharding, sharding.zero_stage, for_experts=True)),
        )
    unsharded_bytes = sum(unsharded_state_bytes(plan))
    if plan.parallelism.num_replicas > 1:
        return unsharded_bytes + ddp_bucket_bytes_per_param(plan), unsharded_bytes
    return unsharded_bytes, unsharded_bytes


class ShardingEstimate:
    """Estimates data-parallel time and memory for one device mesh, ZeRO stage and shard size.

    Collectives are timed on first use, because most layouts run out of memory. Pairs of values are
    for dense and for expert parameters.

    Args:
        costs: The layer costs, of which only the parameter counts are used.
        get_cost_model: Returns the cost model for the plan's mesh.
    """

    def __init__(
        self, plan: ResolvedPlan, costs: LayerCosts, get_cost_model: Callable[[], CostModel]
    ) -> None:
        self._plan = plan
        self._get_cost_model = get_cost_model
        self._hook_times: dict[str, Seconds] = {}
        self._sharding = sharding = plan.sharding
        self._zero_stage = sharding.zero_stage if sharding else 0
        self._grad_dtype_bytes = get_dtype_bytes(plan.training.gradient_precision)
        self._dtype_bytes = get_dtype_bytes(plan.training.precision)
        self._shard_sizes = (
            (sharding.num_shards, sharding.num_expert_shards) if sharding else (1, 1)
        )
        self._state_bytes_per_param = _compute_state_bytes_per_param(plan)
        self._update_bytes_per_param = plan.optimizer.temp_bytes
        self._frozen_copies = self._count_frozen_copies()

        # The estimate treats all blocks as equal to their mean, and all ranks likewise.
        block_costs = costs.prefix_sums[costs.block_end] - costs.prefix_sums[costs.block_start]
        self._params_per_block = max(
            float(block_costs[CostColumn.PARAMETERS]) / max(costs.num_blocks, 1), 1.0
        )
        total_params = max(float(costs.total[CostColumn.PARAMETERS]), 1.0)
        self._expert_fraction = float(costs.total[CostColumn.EXPERT_PARAMETERS]) / total_params
        stage_params = total_params / plan.parallelism.pipeline
        self._mean_rank = RankMemory(0.0, stage_params, stage_params * self._expert_fraction)

        # One collective moves a bucket of at least one block, or without overlap a whole stage.
        # Under ZeRO-3, it moves one block with its frozen weights.
        bucket_params = max(
            plan.synchronization.bucket / self._grad_dtype_bytes, self._params_per_block
        )
        self._params_per_collective = (
            min(bucket_params, stage_params) if plan.synchronization.overlap else stage_params
        )
        frozen_block_bytes = float(block_costs[CostColumn.FROZEN_BYTES]) / max(costs.num_blocks, 1)
        block_bytes = self._dtype_bytes * self._params_per_block + frozen_block_bytes
        parallelism = plan.parallelism
        # At its peak, ZeRO-3 holds the current block and the prefetched one, or else all of them.
        self._prefetched_bytes = self._gathered_bytes_per_param = 0.0
        if self._zero_stage == 3:
            self._params_per_collective = block_bytes / self._dtype_bytes
            if parallelism.reshard or parallelism.pipeline == 1:
                self._prefetched_bytes = 2 * block_bytes
            else:
                self._gathered_bytes_per_param = self._dtype_bytes
        self._reduces_each = parallelism.reduce_each
        if self._reduces_each is None:
            self._reduces_each = parallelism.pipeline == 1

    def _reduces_every_microbatch(self, num_microbatches: Count) -> bool:
        return self._zero_stage > 1 and (self._reduces_each or num_microbatches == 1)

    def _num_updated_params(self, rank: RankMemory) -> Count:
        num_dense_params = rank.num_parameters - rank.num_expert_parameters
        return (
            num_dense_params / self._shard_sizes[0]
            + rank.num_expert_parameters / self._shard_sizes[1]
        )

    def _count_frozen_copies(self) -> tuple[Ratio, Ratio]:
        """Return what one GPU stores per byte of a rank's frozen dense and expert weights."""
        plan = self._plan
        if plan.training.offload_parameters:
            return 0.0, 0.0
        copies = self._sharding.weight_copies if self._sharding else 1
        is_quantized = plan.model.quantization not in {None, "none"}
        # With bitsandbytes this is a lower bound: the few unquantized weights are larger.
        if not (is_quantized or (plan.has_upcast_frozen_weights and plan.uses_bitsandbytes)):
            copies *= plan.frozen_dtype_bytes / plan.dtype_bytes
        dense_shards, expert_shards = self._shard_sizes if self._zero_stage == 3 else (1, 1)
        return copies / dense_shards, copies / expert_shards

    def peak_memory(self, layout: Layout, pipeline: PipelineEstimate) -> Bytes:
        """Return the peak of the GPU that needs most, with allocator and context overhead [B]."""
        num_microbatches = pipeline.num_microbatches
        unsharded_grad_bytes = 0.0
        if self._zero_stage > 1 and not self._reduces_every_microbatch(num_microbatches):
            # Unsharded gradients accumulate until the last micro-batch.
            num_chunks = layout.stages_per_rank
            has_many_microbatches = (
                layout.pipeline == 1 or num_microbatches > min(num_chunks, 2) * layout.pipeline
            )
            unsharded_fraction = has_many_microbatches if self._zero_stage == 3 else 1 / num_chunks
            unsharded_grad_bytes = (
                unsharded_fraction * self._grad_dtype_bytes * (1 - 1 / self._shard_sizes[1])
            )
        elif not self._zero_stage and num_microbatches == layout.pipeline == 1:
            # Gradients that are freed between steps are absent at the activation peak.
            unsharded_grad_bytes = -self._grad_dtype_bytes if frees_gradients(self._plan) else 0.0
        profile = self._plan.profile
        scale = profile.transient_scale
        dense_state_bytes, expert_state_bytes = self._state_bytes_per_param
        dense_copies, expert_copies = self._frozen_copies
        tensor_bytes = 0.0
        for rank in pipeline.ranks:
            (
                activation_bytes,
                num_params,
                num_experts,
                frozen_bytes,
                frozen_expert_bytes,
                scale_bytes,
                _,
            ) = rank
            resident_bytes = (
                dense_state_bytes * (num_params - num_experts)
                + expert_state_bytes * num_experts
                + dense_copies * (frozen_bytes - frozen_expert_bytes)
                + expert_copies * frozen_expert_bytes
                + scale_bytes
            )
            gathered_bytes = self._prefetched_bytes + self._gathered_bytes_per_param * num_params
            pass_bytes = (
                scale * (activation_bytes + gathered_bytes) + unsharded_grad_bytes * num_params
            )
            update_bytes = scale * self._update_bytes_per_param * self._num_updated_params(rank)
            tensor_bytes = max(tensor_bytes, resident_bytes + max(pass_bytes, update_bytes))
        return (1 + profile.allocator_share) * tensor_bytes + profile.device_overhead

    def hook_time(self, layout: Layout) -> Seconds:
        """Return the host time of FSDP's or ZeRO-3's hooks in all layers, per micro-batch [s]."""
        if layout.zero < 2 or not self._plan.traits.uses_torch_sharding:
            return 0.0
        if layout.recompute not in self._hook_times:
            plan = self._plan
            cost_model = self._get_cost_model()
            tasks = [
                Repeat(
                    (build_library_task(count_sharding_calls(plan, layer, layout.recompute)),),
                    count,
                )
                for layer, count in Counter(plan.built_model.layers).items()
            ]
            forward = cost_model.items_timing(tasks, "forward").host_time
            backward = cost_model.items_timing(tasks, "backward").host_time
            self._hook_times[layout.recompute] = forward + backward
        return self._hook_times[layout.recompute]

    def step_time(self, layout: Layout, pipeline: PipelineEstimate) -> Seconds:
        """Return the step time, including data parallelism and the optimizer [s]."""
        parallelism = self._plan.parallelism
        num_microbatches = pipeline.num_microbatches
        largest_rank = max(pipeline.ranks, key=attrgetter("num_parameters"))
        reduce_rate, hsdp_rate, gather_rate = self._collective_times_for_rank(largest_rank)
        time = pipeline.time + self._update_time_per_param * self._num_updated_params(largest_rank)
        if self._zero_stage > 1:  # passes with collectives between their layers do not pair
            time += pipeline.hidden_time
        forward = pipeline.forward_time
        backward = pipeline.backward_time
        num_chunks = layout.stages_per_rank
        overlaps = self._plan.synchronization.overlap
        num_params = largest_rank.num_parameters
        num_slots = num_microbatches + (layout.pipeline - 1) / num_chunks  # includes the bubble
        # This rate applies before the last micro-batch.
        early_hsdp_rate = 0.0 if self._sharding and self._sharding.defers_all_reduce else hsdp_rate
        reduces_every_microbatch = self._reduces_every_microbatch(num_microbatches)

        # Add the all-gathers: in every pass under ZeRO-3, and otherwise once per step.
        if self._zero_stage == 3:
            has_prefetch = parallelism.prefetch > 0
            forward_rate, regather_rate = self._zero3_gather_rates(
                gather_rate, largest_rank, num_microbatches
            )
            backward_rate = regather_rate
            if reduces_every_microbatch:
                backward_rate = max(regather_rate + reduce_rate, early_hsdp_rate)
            overlap_window = backward if has_prefetch or overlaps else 0.0
            forward_window = forward if has_prefetch else 0.0
            backward_extra = self._exposed_time(backward_rate, num_params, overlap_window)
            forward_extra = self._exposed_time(forward_rate, num_params, forward_window)
            time += num_slots * (forward_extra + backward_extra)
            if reduces_every_microbatch:
                last_rate = max(backward_rate, hsdp_rate)
                last_extra = self._exposed_time(last_rate, num_params, overlap_window)
                return time - backward_extra + last_extra
            backward = max(backward - regather_rate * num_params, 0.0)
        else:
            overlap_window = forward if parallelism.overlap_gather else 0.0
            time += max(
                self._exposed_time(gather_rate, num_params, overlap_window),
                self._staggered_gather_time(layout, forward) if parallelism.overlap_gather else 0.0,
            )

        # Add the gradient reductions before the last one.
        reduce_rate = (
            max(reduce_rate, early_hsdp_rate) if overlaps else reduce_rate + early_hsdp_rate
        )
        microbatch_window = forward + backward if overlaps else 0.0
        if reduces_every_microbatch:
            time += (num_microbatches - 1) * self._exposed_time(
                reduce_rate, num_params, microbatch_window, has_tail=False
            )
        elif num_chunks > 1 and self._sharding and self._sharding.reduces_after_each_run:
            num_rounds = num_microbatches / layout.pipeline
            time += (num_rounds - 1) * self._exposed_time(
                reduce_rate, num_params, layout.pipeline * microbatch_window, has_tail=False
            )

        # Rank 0 ends its backward passes last; other ranks reduce in the bubble.
        num_params = pipeline.ranks[0].num_parameters
        reduce_rate, hsdp_rate, _ = self._collective_times_for_rank(pipeline.ranks[0])
        reduce_rate = max(reduce_rate, hsdp_rate) if overlaps else reduce_rate + hsdp_rate
        # With virtual stages, a chunk's gradients are final up to a round earlier.
        lead_time = (
            (num_chunks - 1) * min(layout.pipeline, num_microbatches) * (backward + forward / 2)
        )
        overlap_window = (backward + lead_time) / num_chunks if overlaps else 0.0
        return time + self._exposed_time(reduce_rate, num_params, overlap_window)

    def _staggered_gather_time(self, layout: Layout, forward_time: Seconds) -> Seconds:
        """Return how long overlapped all-gathers delay the first micro-batch on all ranks [s].

        Every rank prefetches its first buckets when the step starts. Its other buckets wait for
        the micro-batch to arrive, so their delays add up along the pipeline.
        """
        num_chunks = layout.stages_per_rank
        *_, rate = self._collective_times_for_rank(self._mean_rank)
        chunk_params = self._mean_rank.num_parameters / num_chunks
        num_early_buckets = self._plan.parallelism.prefetch + 1
        early_params = min(num_early_buckets * self._params_per_collective, chunk_params)
        late_time = self._exposed_time(
            rate, chunk_params - early_params, forward_time / num_chunks, has_tail=False
        )
        return rate * early_params + layout.pipeline * late_time

    def _zero3_gather_rates(
        self, gather_rate: Seconds, rank: RankMemory, num_microbatches: Count
    ) -> tuple[Seconds, Seconds]:
        """Return the all-gather time per trainable parameter of a forward and a backward pass."""
        sharding = self._sharding
        assert sharding
        reshards = self._plan.parallelism.reshard
        # Frozen weights are gathered, but have no gradients to reduce.
        trainable_bytes = self._dtype_bytes * max(rank.num_parameters, 1.0)
        gather_rate *= 1 + rank.frozen_bytes / trainable_bytes
        if sharding.keeps_params_until_step_end and not reshards:
            return gather_rate / num_microbatches, 0.0  # one gather per step
        regathers = reshards and not sharding.keeps_params_after_backward
        return gather_rate, gather_rate if regathers else 0.0

    def _exposed_time(
        self,
        time_per_param: Seconds,
        num_params: Count,
        compute_time: Seconds,
        *,
        has_tail: bool = True,
    ) -> Seconds:
        """Return the time of collectives over `num_params` that `compute_time` does not hide.

        With `has_tail`, one collective cannot overlap with compute at all.
        """
        total_time = time_per_param * num_params
        tail_time = 0.0
        if has_tail:
            tail_time = time_per_param * min(self._params_per_collective, num_params)
        hidden_time = min(total_time - tail_time, compute_time)
        return total_time - hidden_time * self._overlap_efficiency

    @cached_property
    def _overlap_efficiency(self) -> float:
        return 1 / (1 + self._get_cost_model().profile.overlap_slowdown)

    @cached_property
    def _update_time_per_param(self) -> Seconds:
        plan = self._plan
        cost_model = self._get_cost_model()
        gpu_fraction = 1 - plan.training.cpu_update_fraction
        num_params = plan.built_model.parameters
        kernel = plan.optimizer.build_kernel("optimizer", num_params)
        time = gpu_fraction * cost_model.kernel_time(kernel, "step") / num_params
        if plan.training.has_cpu_optimizer:
            step = build_cpu_optimizer_step(plan, self._params_per_collective)
            time += cost_model.item_timing(step, "step").device_time / self._params_per_collective
        return time

    def _collective_times_for_rank(self, rank: RankMemory) -> list[Seconds]:
        """Return each collective's time per parameter for a rank's mix of dense and expert ones."""
        expert_fraction = rank.num_expert_parameters / max(rank.num_parameters, 1.0)
        return [
            dense + expert_fraction * (expert - dense)
            for dense, expert in self._collective_times_per_param
        ]

    @cached_property
    def _collective_times_per_param(self) -> list[tuple[Seconds, Seconds]]:
        """Time of each data-parallel collective per dense and per expert parameter [s].

        The entries are the gradient reduction, HSDP's all-reduce and the all-gather.
        """
        sharding = self._sharding
        num_params = self._params_per_collective
        no_cost = (0.0, 0.0)
        gradients = GradBuffer(num_params, self._grad_dtype_bytes)
        grad_bytes = compressed_bytes(self._plan.synchronization, gradients)
        if sharding is None:
            all_reduce = self._collective_time_per_param(
                "all-reduce", ("data", "expert-data"), grad_bytes
            )
            return [all_reduce, no_cost, no_cost]
        axes: tuple[Axis, Axis] = ("shard", sharding.expert_axis)
        pattern: Pattern = "all-reduce" if sharding.all_reduces_grads else "reduce-scatter"
        hsdp_all_reduce = no_cost
        if sharding.num_shard_replicas > 1:
            shard_fraction = (
                self._num_updated_params(self._mean_rank) / self._mean_rank.num_parameters
            )
            message = Message("gradients", "all-reduce", "replicate", grad_bytes * shard_fraction)
            time_per_param = self._get_cost_model().message_time(message) / (
                num_params * shard_fraction
            )
            hsdp_all_reduce = (
                time_per_param / self._shard_sizes[0],
                time_per_param / self._shard_sizes[1],
            )
        gather = self._collective_time_per_param("all-gather", axes, self._dtype_bytes * num_params)
        return [self._collective_time_per_param(pattern, axes, grad_bytes), hsdp_all_reduce, gather]

    def _collective_time_per_param(
        self, pattern: Pattern, axes: tuple[Axis, Axis], num_bytes: Bytes
    ) -> tuple[Seconds, Seconds]:
        """Return one collective's time per dense and per expert parameter [s]."""
        message_time = self._get_cost_model().message_time
        expert_fraction = self._expert_fraction
        dense_time, expert_time = (
            param_fraction
            and message_time(Message("states", pattern, axis, num_bytes * param_fraction))
            / param_fraction
            for axis, param_fraction in zip(
                axes, (1 - expert_fraction, expert_fraction), strict=True
            )
        )
        num_params = self._params_per_collective
        return float(dense_time) / num_params, float(expert_time) / num_params
