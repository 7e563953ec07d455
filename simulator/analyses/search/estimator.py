"""Fast estimates of step time and memory that decide the order of predictions.

The engines' cost models time the layers and collectives, and closed forms combine them. Everything
else (link contention, slow nodes, the exchanges of asynchronous schemes) is treated as free, so an
estimate is optimistic and excludes no layout. Estimates are never shown to the user.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layer_costs import (
    CostColumn,
    CostRowCache,
    LayerCosts,
    compute_layer_costs,
)
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import (
    PAIRED_OVERLAP_FRACTION,
    PipelineConditions,
    PipelineEstimate,
    RankMemory,
    estimate_pipeline,
)
from rehearsal.simulator.analyses.search.sharding_estimate import ShardingEstimate
from rehearsal.simulator.analyses.search.space import LayerLayout, SearchSpace
from rehearsal.simulator.analyses.search.stage_partitions import stage_sizes
from rehearsal.simulator.lowering.stage_lowering import sends_activation_shards
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import (
    build_cost_model,
    plan_straggler_factor,
)
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_BUBBLE_LOWER_BOUND: Ratio = 0.9  # relative to the bubble with equal stages
_ACTIVATION_LOWER_BOUND: Ratio = 0.7  # relative to the activations with equal stages


class LayoutEstimate(NamedTuple):
    """Estimated step time, peak memory per GPU, and time added by data parallelism."""

    time: Seconds
    memory: Bytes
    dp_overhead: Seconds = 0.0


class LayoutEstimator:
    """Estimates the layouts of one search space, caching shared results."""

    def __init__(self, space: SearchSpace) -> None:
        self._space = space
        self._cost_models: dict[tuple[object, ...], CostModel] = {}
        self._mesh_cost_models: dict[tuple[object, ...], CostModel] = {}
        self._layer_costs: dict[tuple[object, ...], LayerCosts] = {}
        self._shardings: dict[tuple[object, ...], ShardingEstimate] = {}
        self._cost_row_cache: CostRowCache = {}
        self._straggler_factors: dict[int, Ratio] = {}
        self._sends_shards: dict[int, bool] = {}
        self._send_times: dict[tuple[object, ...], Seconds] = {}

    def __call__(self, layout: Layout) -> LayoutEstimate | None:
        """Estimate one layout; None if its stages do not suit the model."""
        pipeline = self.estimate_layout_pipeline(layout)
        if pipeline is None:
            return None
        time = self.step_time(layout, pipeline)
        return LayoutEstimate(time, self.peak_memory(layout, pipeline), time - pipeline.time)

    def get_layer_costs(self, layout: Layout) -> LayerCosts:
        """Return the cost of each layer under `layout`."""
        key = (LayerLayout.from_layout(layout), layout.pipeline > 1)
        if key not in self._layer_costs:
            self._layer_costs[key] = self._compute_layer_costs(layout)
        return self._layer_costs[key]

    def _compute_layer_costs(self, layout: Layout) -> LayerCosts:
        # Some libraries use other kernels in a pipeline; the others share the costs.
        canonical = layout._replace(
            schedule="1f1b", chunks=1, zero=0, shard=None, stages=None, overlap_passes=None
        )
        template = self._space.get_template(canonical)
        key = (LayerLayout.from_layout(layout), _profile_key(template))
        if key not in self._layer_costs:
            plan = self._freeze_layout(canonical)
            self._layer_costs[key] = compute_layer_costs(
                plan, self._get_cost_model(plan.source), self._cost_row_cache
            )
        return self._layer_costs[key]

    def lower_bounds(self, layout: Layout) -> LayoutEstimate:
        """Return lower bounds that hold for any stage partition and any sharding."""
        costs = self.get_layer_costs(layout)
        num_microbatches = self._space.count_microbatches(layout)
        total, pp_size = costs.total, layout.pipeline
        pass_time = total[CostColumn.FORWARD] + total[CostColumn.BACKWARD]
        if self._space.get_template(layout).parallelism.overlaps_passes:
            compute_time = total[CostColumn.COMPUTE]
            pass_time -= PAIRED_OVERLAP_FRACTION * min(compute_time, pass_time - compute_time)
        exposed_time = pass_time
        if SCHEDULES[layout.schedule].splits_backward:
            exposed_time = total[CostColumn.FORWARD] / 2

        bubble_time = exposed_time * (pp_size - 1) / layout.num_stages * _BUBBLE_LOWER_BOUND
        in_flight = (
            num_microbatches if layout.schedule == "gpipe" else min(num_microbatches, pp_size)
        )
        activation_bytes = (
            costs.prefix_sums[costs.block_end, CostColumn.SAVED_ACTIVATIONS] * in_flight
        )
        if SCHEDULES[layout.schedule].splits_backward:
            wgrad_bytes = total[CostColumn.WGRAD_ACTIVATIONS] * min(num_microbatches, pp_size / 2)
            activation_bytes = max(activation_bytes, wgrad_bytes)
        imbalance_factor = _ACTIVATION_LOWER_BOUND if pp_size > 1 else 1.0
        busy_time = num_microbatches * max(pass_time, total[CostColumn.HOST_TIME]) / pp_size
        memory = imbalance_factor * activation_bytes / pp_size
        return LayoutEstimate(float(busy_time + bubble_time), float(memory))

    def estimate_ideal_pipeline(self, layout: Layout) -> PipelineEstimate:
        """Estimate the pipeline as if all stages were equal, using `lower_bounds`."""
        mean_costs = (self.get_layer_costs(layout).total / layout.pipeline).tolist()
        time, memory, _ = self.lower_bounds(layout)
        rank_load = RankMemory(
            memory, mean_costs[CostColumn.PARAMETERS], mean_costs[CostColumn.EXPERT_PARAMETERS]
        )
        num_microbatches = self._space.count_microbatches(layout)
        forward, backward = mean_costs[CostColumn.FORWARD], mean_costs[CostColumn.BACKWARD]
        backward = max(backward, mean_costs[CostColumn.HOST_TIME] - forward)
        return PipelineEstimate(time, 0.0, num_microbatches, forward, backward, (rank_load,))

    def estimate_layout_pipeline(self, layout: Layout) -> PipelineEstimate | None:
        """Estimate the pipeline; None if the layout's stages do not suit the model."""
        costs = self.get_layer_costs(layout)
        sizes = stage_sizes(layout, costs)
        if sizes is None:
            return None
        stages, boundary_bytes = costs.stage_costs(sizes)
        template = self._space.get_template(layout)
        num_microbatches = self._space.count_microbatches(layout)
        if num_microbatches not in self._straggler_factors:
            plan = self._freeze_layout(layout)
            self._straggler_factors[num_microbatches] = plan_straggler_factor(
                plan, self._get_cost_model(plan.source).profile, num_microbatches
            )
        send_time = 0.0
        if layout.pipeline > 1:
            # The space keeps its templates alive, so their IDs are stable.
            if id(template) not in self._sends_shards:
                plan = self._freeze_layout(layout)
                self._sends_shards[id(template)] = sends_activation_shards(plan)
            num_shards = layout.tensor if self._sends_shards[id(template)] else 1
            send_time = self._send_time(layout, round(boundary_bytes.mean() / num_shards))
        parallelism = template.parallelism
        slowdown = self._get_cost_model(template).profile.overlap_slowdown
        conditions = PipelineConditions(
            num_microbatches,
            self._straggler_factors[num_microbatches],
            send_time,
            slowdown / (1 + slowdown),
            not parallelism.overlaps_sends,
            parallelism.overlaps_passes,
        )
        return estimate_pipeline(layout, costs, stages, conditions)

    def peak_memory(self, layout: Layout, pipeline: PipelineEstimate) -> Bytes:
        """Return peak memory per GPU, with allocator and context overhead [B]."""
        profile = self._get_cost_model(self._space.get_template(layout)).profile
        tensor_bytes = self._get_sharding_estimate(layout).peak_tensor_bytes(layout, pipeline)
        return (1 + profile.allocator_share) * tensor_bytes + profile.device_overhead

    def step_time(self, layout: Layout, pipeline: PipelineEstimate) -> Seconds:
        """Return the estimated step time [s]."""
        return self._get_sharding_estimate(layout).step_time(layout, pipeline)

    def _send_time(self, layout: Layout, num_bytes: Bytes) -> Seconds:
        """Return the mean time of a send to the nearest and the farthest stage [s]."""
        dense_layout = layout._replace(expert=1, expert_tensor=None, zero=0, shard=None)
        key = (*_mesh_key(dense_layout), num_bytes)
        if key not in self._send_times:
            cost_model = self._get_mesh_cost_model(dense_layout)
            nearest_time, farthest_time = (
                cost_model.message_time(Message("send", "send", "pipeline", num_bytes, (0, rank)))
                for rank in (1, layout.pipeline - 1)
            )
            self._send_times[key] = float(nearest_time + farthest_time) / 2
        return self._send_times[key]

    def _get_sharding_estimate(self, layout: Layout) -> ShardingEstimate:
        key = (*_mesh_key(layout), layout.zero)
        if key not in self._shardings:
            self._shardings[key] = ShardingEstimate(
                self._freeze_layout(layout),
                self.get_layer_costs(layout),
                partial(self._get_mesh_cost_model, layout),
            )
        return self._shardings[key]

    def _get_mesh_cost_model(self, layout: Layout) -> CostModel:
        key = _mesh_key(layout)
        if key not in self._mesh_cost_models:
            plan = self._space.build_unvalidated_plan(layout)
            dims = plan.parallelism.parallel_dims
            self._mesh_cost_models[key] = replace(self._get_cost_model(plan), dims=dims)
        return self._mesh_cost_models[key]

    def _freeze_layout(self, layout: Layout) -> ResolvedPlan:
        """Return one worker's plan; the layout takes the place of the automatic defaults."""
        return freeze_plan(self._space.build_unvalidated_plan(layout))

    def _get_cost_model(self, plan: Plan) -> CostModel:
        """Return a cost model for the plan's profile; callers set its mesh."""
        key = _profile_key(plan)
        if key not in self._cost_models:
            # A template is not validated, so its derived sizes can still be 0.
            parallelism = plan.parallelism.with_derived(data=plan.parallelism.data or 1)
            batch = plan.batch.with_derived(micro=plan.batch.micro or 1)
            plan = plan.model_copy(update={"parallelism": parallelism, "batch": batch})
            synchronous = plan.synchronization.with_derived(scheme="all-reduce")
            source = plan.model_copy(update={"synchronization": synchronous})
            # `plan` is a layout's. The cluster is built first, because it depends on the scheme.
            cost_model = build_cost_model(replace(freeze_plan(plan), source=source))
            # Stragglers depend on the micro-batch count, so `estimate_layout_pipeline` adds them.
            self._cost_models[key] = replace(cost_model, straggler_factor=1.0)
        return self._cost_models[key]


def _profile_key(plan: Plan) -> tuple[object, ...]:
    """Return the settings that vary within a search and affect the profile."""
    has_hooks = plan.training.library == "deepspeed" and plan.parallelism.zero == 3
    return plan.model.kernels, plan.moe_dispatcher, has_hooks


def _mesh_key(layout: Layout) -> tuple[object, ...]:
    """Return the fields that decide which GPUs form each process group."""
    return layout[:6], layout.expert_tensor, layout.order, layout.shard
