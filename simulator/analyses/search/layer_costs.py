"""Time and memory of each layer under a layout, from the engines' own cost models."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property
from itertools import accumulate
from statistics import median

import numpy as np
from numpy.typing import NDArray

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.lowering.stage_partition import (
    count_expert_params,
    count_layer_params,
    frozen_weight_bytes,
    separate_scale_bytes,
)
from rehearsal.simulator.memory.layer_memory import get_layer_memory
from rehearsal.simulator.planning.post_training.objectives import (
    has_reference,
    reference_shares_weights,
    runs_reference_in_step,
)
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Bytes, Ratio

CostTable = NDArray[np.float64]
CostRowCache = dict[tuple[object, ...], list[float]]
_TIME_RESOLUTION = 8  # times are rounded to 1/8 of a block, so that layouts share partitions


class CostColumn(IntEnum):
    """Column indices of the per-layer time and memory array, per GPU and micro-batch."""

    FORWARD = 0  # [s]
    BACKWARD = 1  # [s]
    WGRAD = 2  # the part of the backward pass that computes weight gradients [s]
    COMPUTE = 3  # both passes without communication [s]
    SAVED_ACTIVATIONS = 4  # activations kept for the backward pass [B]
    WGRAD_ACTIVATIONS = 5  # activations kept for deferred weight gradients [B]
    PARAMETERS = 6  # trainable
    EXPERT_PARAMETERS = 7  # the expert-parallel subset
    FROZEN_BYTES = 8  # weights, before sharding [B]
    FROZEN_EXPERT_BYTES = 9  # the expert-parallel subset
    SCALE_BYTES = 10  # quantization scales that are never sharded [B]
    HOST_TIME = 11  # to launch both passes [s]


@dataclass(frozen=True, eq=False)
class LayerCosts:
    """The time, memory and parameter counts of a model's layers, as prefix sums.

    Fields:
        prefix_sums: Row i sums the layers before layer i, with the columns of `CostColumn`.
        block_start, block_end: Half-open index range of the layers between embedding and head.
        output_bytes: Size of each layer's output activations.
        block_working_bytes, head_working_bytes: Recomputed activations plus activation gradients in
            the backward pass of the median block and of the head.
    """

    prefix_sums: CostTable
    block_start: int
    block_end: int
    output_bytes: list[Bytes]
    block_working_bytes: Bytes
    head_working_bytes: Bytes

    @property
    def num_blocks(self) -> int:
        """Number of layers between the embedding and the head."""
        return self.block_end - self.block_start

    @property
    def total(self) -> CostTable:
        """Time, memory and parameter counts summed over all layers, indexed by `CostColumn`."""
        total_costs: CostTable = self.prefix_sums[-1]
        return total_costs

    @cached_property
    def relative_times(self) -> tuple[float, tuple[float, ...], float]:
        """Forward plus backward time of embedding, blocks and head, relative to the mean block."""
        elapsed = self.prefix_sums[:, CostColumn.FORWARD] + self.prefix_sums[:, CostColumn.BACKWARD]
        start, end = self.block_start, self.block_end
        block_times = np.diff(elapsed[start : end + 1])
        ticks_per_second = _TIME_RESOLUTION / block_times.mean()
        rounded = (block_times * ticks_per_second).round() / _TIME_RESOLUTION
        embedding_time = round(float(elapsed[start]) * ticks_per_second) / _TIME_RESOLUTION
        head_time = round(float(elapsed[-1] - elapsed[end]) * ticks_per_second) / _TIME_RESOLUTION
        return embedding_time, tuple(rounded.tolist()), head_time

    @cached_property
    def min_boundary_bytes(self) -> Bytes:
        """The size of the smallest activations at which a pipeline stage can end."""
        return min(self.output_bytes[max(self.block_start - 1, 0) : self.block_end], default=0.0)

    def bound_imbalance(self, pp_size: int) -> Ratio:
        """Return a lower bound on the busiest rank's time ÷ the mean, since blocks are whole."""
        block, head = self._block_and_head_share
        if not block:
            return 1.0
        total = self.num_blocks * block + head
        full_rank = total / pp_size // block * block
        # One rank takes another block, or the last rank takes the rest.
        busiest = max(min(full_rank + block, total - (pp_size - 1) * full_rank), head)
        return max(pp_size * busiest, 1.0)

    @cached_property
    def _block_and_head_share(self) -> tuple[Ratio, Ratio]:
        """The fastest block's and the head's share of the time of all layers."""
        elapsed = self.prefix_sums[:, CostColumn.FORWARD] + self.prefix_sums[:, CostColumn.BACKWARD]
        shares = (np.diff(elapsed) / elapsed[-1]).tolist()
        end = self.block_end
        return min(shares[self.block_start : end], default=0.0), sum(shares[end:])

    def list_stage_rows(self, blocks_per_stage: tuple[int, ...]) -> list[int]:
        """Return the row of `prefix_sums` at which each pipeline stage starts, and the last row."""
        _, *boundaries = accumulate(blocks_per_stage[:-1], initial=self.block_start)
        return [0, *boundaries, -1]

    def stage_costs(self, blocks_per_stage: tuple[int, ...]) -> CostTable:
        """Return each pipeline stage's `CostColumn` totals."""
        boundary_prefix_sums = self.prefix_sums[self.list_stage_rows(blocks_per_stage)]
        return boundary_prefix_sums[1:] - boundary_prefix_sums[:-1]

    def mean_boundary_bytes(self, blocks_per_stage: tuple[int, ...]) -> Bytes:
        """Return the mean size of the activations between two pipeline stages."""
        boundaries = self.list_stage_rows(blocks_per_stage)[1:-1]
        sent_bytes = sum(self.output_bytes[boundary - 1] for boundary in boundaries)
        return sent_bytes / max(len(boundaries), 1)


def compute_layer_costs(
    plan: ResolvedPlan, cost_model: CostModel, row_cache: CostRowCache
) -> LayerCosts:
    """Compute the time and memory of each layer of a plan, reading and filling `row_cache`."""
    layers = plan.built_model.layers
    cost_model = replace(cost_model, dims=plan.parallelism.parallel_dims)
    costs_per_layer = _compute_cost_rows(plan, cost_model, row_cache)
    if has_reference(plan.training):
        _add_reference_costs(plan, costs_per_layer, cost_model, row_cache)
    prefix_sums = np.zeros((len(layers) + 1, len(CostColumn)))
    np.cumsum(costs_per_layer[:, : len(CostColumn)], axis=0, out=prefix_sums[1:])
    block_start = sum(layer.role == "embedding" for layer in layers)
    block_end = len(layers) - sum(layer.role == "head" for layer in layers)
    working_bytes = costs_per_layer[:, -1].tolist()
    block_working_bytes = working_bytes[block_start:block_end]
    return LayerCosts(
        prefix_sums,
        block_start,
        block_end,
        output_bytes=costs_per_layer[:, -2].tolist(),
        block_working_bytes=median(block_working_bytes or [0.0]),
        head_working_bytes=max(working_bytes[block_end:], default=0.0),
    )


def _compute_cost_rows(
    plan: ResolvedPlan, cost_model: CostModel, row_cache: CostRowCache
) -> CostTable:
    """Return the result of `_compute_layer_cost_row` for each layer of a plan."""
    layers = plan.built_model.layers
    shard_spec = plan.timing_shard_spec
    parallelism = plan.parallelism
    row_index_by_layer: dict[Layer, int] = {}
    distinct_layer_costs: list[list[float]] = []
    for layer in dict.fromkeys(layers):
        # Each `and` drops a setting that this layer ignores, so that more layouts share its row.
        cache_key = (
            *(layer, IdentityKey(cost_model.profile)),
            *(parallelism.tensor, parallelism.context, parallelism.sequence),
            *(
                plan.batch.micro,
                shard_spec.samples,
                layer.is_block and parallelism.recompute,
            ),
            parallelism.context > 1 and parallelism.context_method,
            plan.training.offload_parameters and parallelism.shard,
            layer.expert_parameters and (parallelism.expert, parallelism.expert_tensor),
        )
        if cache_key not in row_cache:
            row_cache[cache_key] = _compute_layer_cost_row(plan, layer, shard_spec, cost_model)
        row_index_by_layer[layer] = len(distinct_layer_costs)
        distinct_layer_costs.append(row_cache[cache_key])
    return np.array(distinct_layer_costs)[[row_index_by_layer[layer] for layer in layers]]


def _add_reference_costs(
    plan: ResolvedPlan, costs: CostTable, cost_model: CostModel, row_cache: CostRowCache
) -> None:
    """Add a reference model's forward time and weights to the policy's layers of the same role."""
    reference = derive_role_plan(plan, "reference")
    rows = _compute_cost_rows(reference, cost_model, row_cache)
    extra = np.zeros_like(rows)
    if runs_reference_in_step(plan.training):
        extra[:, CostColumn.FORWARD] = extra[:, CostColumn.COMPUTE] = rows[:, CostColumn.FORWARD]
    if not reference_shares_weights(plan.model, plan.training):
        dtype_bytes = get_dtype_bytes(plan.training.precision)
        extra[:, CostColumn.FROZEN_BYTES] = dtype_bytes * rows[:, CostColumn.PARAMETERS]
        extra[:, CostColumn.FROZEN_BYTES] += rows[:, CostColumn.FROZEN_BYTES]
        extra[:, CostColumn.SCALE_BYTES] = rows[:, CostColumn.SCALE_BYTES]
        expert_params = rows[:, CostColumn.EXPERT_PARAMETERS]
        extra[:, CostColumn.FROZEN_EXPERT_BYTES] = dtype_bytes * expert_params

    # A teacher may have another depth, so each role's total is spread over the policy's layers.
    for role in ("embedding", "block", "head"):
        own = np.array([layer.role == role for layer in plan.built_model.layers])
        other = np.array([layer.role == role for layer in reference.built_model.layers])
        costs[own] += extra[other].sum(axis=0) / own.sum()


def _compute_layer_cost_row(
    plan: ResolvedPlan, layer: Layer, shard: ShardSpec, cost_model: CostModel
) -> list[float]:
    """Return one layer's `CostColumn` values, followed by its output and working bytes."""
    parallelism = plan.parallelism
    passes = lower_layer(plan, layer, shard)
    settings = plan.layer_settings(layer)
    forward = cost_model.items_timing(passes.forward, "forward")
    backward = cost_model.items_timing(passes.backward, "backward")
    memory = get_layer_memory(plan, layer)
    parallel_sizes = parallelism.tensor, settings.ep_size
    dtype_bytes = get_dtype_bytes(plan.training.precision)
    return [
        forward.device_time,
        backward.device_time,
        cost_model.items_timing(passes.backward_weight, "backward").device_time,
        forward.compute_time + backward.compute_time,
        memory.saved,
        memory.saved_for_wgrad,
        count_layer_params(layer, *parallel_sizes, is_tied_copy=False),
        count_expert_params(layer, *parallel_sizes),
        *frozen_weight_bytes(plan, layer, dtype_bytes, include_tied=False),
        separate_scale_bytes(plan, layer),
        forward.host_time + backward.host_time,
        dtype_bytes * layer.output_elements * shard.samples,
        memory.recomputed + memory.activation_grads,
    ]
