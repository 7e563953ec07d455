"""Fast step time and memory estimates that decide which layouts are simulated first.

The engines' cost models time the layers and collectives, and closed forms combine them. A
pipeline's sends share their node's NICs. Everything else (other contention, jitter, the
exchanges of asynchronous schemes) is treated as free, so an estimate is optimistic and excludes no
layout. Estimates are never shown to the user. `mixed_estimator.py` covers unequal nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from math import ceil
from operator import add, attrgetter
from typing import NamedTuple

from rehearsal.simulator.analyses.search.data_parallel_estimate import ShardingEstimate
from rehearsal.simulator.analyses.search.layer_costs import (
    CostColumn,
    CostRowCache,
    CostTable,
    LayerCosts,
    compute_layer_costs,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import (
    PipelineConditions,
    PipelineEstimate,
    RankMemory,
    bound_pipeline_time,
    estimate_pipeline,
)
from rehearsal.simulator.analyses.search.space import SearchSpace, get_layer_fields
from rehearsal.simulator.analyses.search.stage_partitions import (
    StageSizes,
    get_blocks_per_stage,
    iter_stage_partitions,
)
from rehearsal.simulator.lowering.pipeline_sends import sends_activation_shards
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.job_factors import find_lowest_factor
from rehearsal.simulator.prediction.step.cost_model_builder import (
    build_cost_model,
    plan_straggler_factor,
)
from rehearsal.simulator.prediction.step.unequal_nodes import build_device_plan
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Bytes, Ratio, Seconds

_ACTIVATION_LOWER_BOUND: Ratio = 0.7  # relative to the activations with equal stages
# These fields decide which GPUs form each process group.
_get_mesh_fields = attrgetter(*Layout._fields[:6], "expert_tensor", "order", "shard", "site_axis")


class LayoutEstimate(NamedTuple):
    """Estimated step time, peak memory per GPU, and the time without data parallelism."""

    time: Seconds
    memory: Bytes
    pipeline_time: Seconds


class LayoutEstimator:
    """Estimates step time and peak memory of parallel layouts, caching what they share.

    Args:
        similar: An estimator of the same job on another number of nodes, to share layer costs with.
    """

    def __init__(self, space: SearchSpace, similar: LayoutEstimator | None = None) -> None:
        self.space = space
        self._cost_models: dict[tuple[object, ...], CostModel] = {}
        self._mesh_cost_models: dict[tuple[object, ...], CostModel] = {}
        self._layer_costs: dict[tuple[object, ...], LayerCosts] = {}
        self._shardings: dict[tuple[object, ...], ShardingEstimate] = {}
        self._cost_row_cache: CostRowCache = {}
        self._straggler_factors: dict[int, Ratio] = {}
        self._software: dict[int, _Software] = {}
        self._send_times: dict[tuple[object, ...], _SendTimes] = {}
        self._factor: Ratio | None = None
        if similar:
            self._layer_costs = similar._layer_costs  # noqa: SLF001 - same class
            self._cost_row_cache = similar._cost_row_cache  # noqa: SLF001 - same class

    def __call__(self, layout: Layout) -> LayoutEstimate | None:
        """Estimate a layout's step time and memory; None if its stage split is invalid."""
        if (pipeline := self.estimate_layout_pipeline(layout)) is None:
            return None
        time = self.step_time(layout, pipeline)
        return LayoutEstimate(time, self.peak_memory(layout, pipeline), pipeline.time)

    def get_layer_costs(self, layout: Layout) -> LayerCosts:
        """Return the time and memory of each model layer under the parallel layout."""
        cache_key = (get_layer_fields(layout), layout.pipeline > 1)
        costs = self._layer_costs.get(cache_key)
        if costs is None:
            costs = self._layer_costs[cache_key] = self._compute_layer_costs(layout)
        return costs

    def _compute_layer_costs(self, layout: Layout) -> LayerCosts:
        # Some libraries use other kernels in a pipeline; the others share the costs.
        canonical_layout = to_layer_timing_layout(layout)
        template_plan = self.space.get_template(canonical_layout)
        cache_key = (get_layer_fields(layout), _calibration_profile_key(template_plan))
        if cache_key not in self._layer_costs:
            plan = self._freeze_layout(canonical_layout)
            self._layer_costs[cache_key] = compute_layer_costs(
                plan, self._get_cost_model(plan.source), self._cost_row_cache
            )
        return self._layer_costs[cache_key]

    def iter_stage_partitions(self, layout: Layout) -> Iterator[Layout]:
        """Yield `layout` with each split of its blocks into stages that is worth an estimate."""
        return iter_stage_partitions(layout, self.get_layer_costs(layout))

    def fit_stages(self, layout: Layout) -> Layout | None:  # noqa: ARG002 - subclasses read it
        """Return `layout` with fewer blocks where its balanced stages are OOM, if GPUs differ."""
        return None

    def _get_blocks_per_stage(self, layout: Layout, costs: LayerCosts) -> StageSizes | None:
        return get_blocks_per_stage(layout, costs)

    def _get_ideal_costs(self, layout: Layout, costs: LayerCosts) -> tuple[CostTable, Ratio]:
        """Return the costs of all layers with the best split, and the imbalance that it leaves."""
        return costs.total, costs.bound_imbalance(layout.pipeline)

    def bound_time(self, layout: Layout, *, has_sends: bool = False) -> Seconds:
        """Return a lower bound on the pipeline's time over all stage splits [s].

        Without `has_sends`, it also holds for fewer virtual stages.
        """
        layer_costs = self.get_layer_costs(layout)
        boundary_bytes = layer_costs.min_boundary_bytes if has_sends else 0.0
        conditions = self._build_conditions(layout, boundary_bytes)
        time = bound_pipeline_time(layout, *self._get_ideal_costs(layout, layer_costs), conditions)
        return self._get_factor(layout) * time

    def _get_factor(self, layout: Layout) -> Ratio:
        """Return the factor that predictions take from measured runs, and estimates must too."""
        if self._factor is None:
            has_profile = self.space.get_template(layout).cluster.profile is not None
            self._factor = find_lowest_factor(self._freeze_layout(layout)) if has_profile else 1.0
        return self._factor

    def bound_activations(self, layout: Layout) -> Bytes:
        """Return a lower bound on the peak activations over all stage splits [B]."""
        layer_costs = self.get_layer_costs(layout)
        num_microbatches = self.space.count_timed_microbatches(layout)
        pp_size = layout.pipeline
        limit = {"naive": 1, "gpipe": num_microbatches}.get(layout.schedule, pp_size)
        num_in_flight = min(num_microbatches, limit)
        activation_bytes = (
            layer_costs.prefix_sums[layer_costs.block_end, CostColumn.SAVED_ACTIVATIONS]
            * num_in_flight
        )
        if SCHEDULES[layout.schedule].splits_backward:
            wgrad_bytes = layer_costs.total[CostColumn.WGRAD_ACTIVATIONS] * min(
                num_microbatches, pp_size / 2
            )
            activation_bytes = max(activation_bytes, wgrad_bytes)
        imbalance_factor = _ACTIVATION_LOWER_BOUND if pp_size > 1 else 1.0
        return float(imbalance_factor * activation_bytes / pp_size)

    def estimate_ideal_pipeline(self, layout: Layout) -> PipelineEstimate:
        """Estimate pipeline time and memory per rank as if all stages were equally large."""
        total_costs, _ = self._get_ideal_costs(layout, self.get_layer_costs(layout))
        mean_costs = (total_costs / layout.pipeline).tolist()
        time = self.bound_time(layout)
        memory = self.bound_activations(layout)
        rank_load = RankMemory(
            memory, mean_costs[CostColumn.PARAMETERS], mean_costs[CostColumn.EXPERT_PARAMETERS]
        )
        num_microbatches = self.space.count_timed_microbatches(layout)
        forward = mean_costs[CostColumn.FORWARD]
        backward = mean_costs[CostColumn.BACKWARD]
        backward = max(backward, mean_costs[CostColumn.HOST_TIME] - forward)
        return PipelineEstimate(time, 0.0, num_microbatches, forward, backward, (rank_load,))

    def estimate_layout_pipeline(self, layout: Layout) -> PipelineEstimate | None:
        """Estimate a layout's pipeline time and memory per rank; None if its stages are invalid."""
        layer_costs = self.get_layer_costs(layout)
        blocks_per_stage = self._get_blocks_per_stage(layout, layer_costs)
        if blocks_per_stage is None:
            return None
        boundary_bytes = layer_costs.mean_boundary_bytes(blocks_per_stage)
        conditions = self._build_conditions(layout, boundary_bytes)
        estimate = self._estimate_stages(layout, layer_costs, blocks_per_stage, conditions)
        site_time = conditions.num_microbatches * self._site_link_time(layout, boundary_bytes)
        combine = add if conditions.has_blocking_sends else max
        return estimate._replace(time=self._get_factor(layout) * combine(estimate.time, site_time))

    def _estimate_stages(
        self, layout: Layout, costs: LayerCosts, sizes: StageSizes, conditions: PipelineConditions
    ) -> PipelineEstimate:
        return estimate_pipeline(layout, costs, costs.stage_costs(sizes), conditions)

    def _get_software(self, layout: Layout) -> _Software:
        template = self.space.get_template(layout)
        # The space keeps its templates alive, so their IDs are stable.
        software = self._software.get(id(template))
        if software is None:
            slowdown = self._get_cost_model(template).profile.overlap_slowdown
            software = self._software[id(template)] = _Software(
                lost_share=slowdown / (1 + slowdown),
                overlaps_sends=template.parallelism.overlaps_sends,
                overlaps_passes=template.parallelism.overlaps_passes,
                sends_shards=sends_activation_shards(
                    template.parallelism, template.training.traits
                ),
            )
        return software

    def _build_conditions(self, layout: Layout, boundary_bytes: Bytes) -> PipelineConditions:
        """Return the conditions of a pipeline with activations of this size between its stages."""
        software = self._get_software(layout)
        num_microbatches = self.space.count_timed_microbatches(layout)
        num_passes = ceil(num_microbatches)
        if num_passes not in self._straggler_factors:
            plan = self._freeze_layout(layout)
            self._straggler_factors[num_passes] = plan_straggler_factor(
                plan, self._get_cost_model(plan.source).profile, num_passes
            )
        send_time = flight_time = nic_time = 0.0
        if boundary_bytes and layout.pipeline > 1:
            send_bytes = software.count_send_bytes(layout, boundary_bytes)
            send_time, flight_time, port_time, num_nodes = self._time_send(layout, send_bytes)
            if self.space.is_behind_switches:  # else the two directions may take different cables
                num_chunks = layout.stages_per_rank
                sends = _count_sends(layout.schedule, layout.pipeline, num_chunks, num_nodes)
                nic_time = sends.per_part * port_time
        return PipelineConditions(
            num_microbatches,
            self._straggler_factors[num_passes],
            send_time,
            nic_time,
            software.lost_share,
            not software.overlaps_sends,
            software.overlaps_passes,
            flight_time if software.overlaps_sends else 0.0,
        )

    def _site_link_time(self, layout: Layout, boundary_bytes: Bytes) -> Seconds:
        """Return the time of one micro-batch's sends from one site to the next [s]."""
        sites = self._get_mesh_cost_model(layout).sites if layout.site_axis == "pipeline" else None
        if sites is None:
            return 0.0
        num_chunks = layout.stages_per_rank
        sends = _count_sends(layout.schedule, layout.pipeline, num_chunks, sites.num_sites)
        send_bytes = self._get_software(layout).count_send_bytes(layout, boundary_bytes)
        stage_bytes = send_bytes * self.space.num_gpus / layout.pipeline
        return sends.per_link * (sites.latency + stage_bytes / sites.bandwidth)

    def peak_memory(self, layout: Layout, pipeline: PipelineEstimate) -> Bytes:
        """Return peak memory per GPU, with allocator and context overhead [B]."""
        return self._get_sharding_estimate(layout).peak_memory(layout, pipeline)

    def step_time(self, layout: Layout, pipeline: PipelineEstimate) -> Seconds:
        """Return a layout's estimated step time, with data parallelism and the optimizer [s]."""
        sharding = self._get_sharding_estimate(layout)
        time = sharding.step_time(layout, pipeline)
        factor = self._get_factor(layout)
        if factor < 1:  # waits may get the factor too
            time = pipeline.time + factor * (time - pipeline.time)
        if not (hook_time := sharding.hook_time(layout)):
            return time
        # The layer costs serve all ZeRO stages, so they lack the hooks.
        host_time = hook_time + float(self.get_layer_costs(layout).total[CostColumn.HOST_TIME])
        return max(time, factor * pipeline.num_microbatches * host_time / layout.pipeline)

    def _time_send(self, layout: Layout, num_bytes: Bytes) -> _SendTimes:
        """Return the mean times of a send to the nearest and the farthest stage at one site."""
        cache_key = (layout[:5], layout.order, layout.site_axis, num_bytes)
        if cache_key not in self._send_times:
            dense_layout = layout._replace(expert=1, expert_tensor=None, zero=0, shard=None)
            cost_model = self._get_mesh_cost_model(dense_layout)
            if cost_model.sites:  # few sends cross them; see `_site_link_time`
                cost_model = replace(cost_model, sites=None)
            self._send_times[cache_key] = _time_sends(cost_model, num_bytes)
        return self._send_times[cache_key]

    def _get_sharding_estimate(self, layout: Layout) -> ShardingEstimate:
        cache_key = (_get_mesh_fields(layout), layout.zero)
        estimate = self._shardings.get(cache_key)
        if estimate is None:
            plan = self.space.build_unvalidated_plan(layout)
            # Freezing the plan of each mesh would take longer than its estimate.
            cost_model = self._get_cost_model(plan)
            estimate = self._shardings[cache_key] = ShardingEstimate(
                ResolvedPlan(plan, self.space.model, cost_model.cluster, cost_model.profile),
                self.get_layer_costs(layout),
                partial(self._get_mesh_cost_model, layout, plan),
            )
        return estimate

    def _get_mesh_cost_model(self, layout: Layout, plan: Plan | None = None) -> CostModel:
        """Return the cost model of a layout's mesh; `plan` is the layout's, if it is at hand."""
        cache_key = _get_mesh_fields(layout)
        if cache_key not in self._mesh_cost_models:
            plan = plan or self.space.build_unvalidated_plan(layout)
            dims = plan.parallelism.parallel_dims
            cost_model = self._get_cost_model(plan)
            sites = locate_sites(plan, cost_model.profile)
            self._mesh_cost_models[cache_key] = replace(cost_model, dims=dims, sites=sites)
        return self._mesh_cost_models[cache_key]

    def _freeze_layout(self, layout: Layout) -> ResolvedPlan:
        """Return one worker's resolved plan with `layout` applied and no automatic choices."""
        return freeze_plan(self.space.build_unvalidated_plan(layout))

    def _get_cost_model(self, plan: Plan) -> CostModel:
        """Return a cost model for the plan's calibration profile; callers set its device mesh."""
        cache_key = _calibration_profile_key(plan)
        if cache_key not in self._cost_models:
            self._cost_models[cache_key] = self._build_cost_model(plan)
        return self._cost_models[cache_key]

    @staticmethod
    def _build_cost_model(plan: Plan, device: str | None = None) -> CostModel:
        # A template is not validated, so its derived sizes can still be 0.
        parallelism = plan.parallelism.with_derived(data=plan.parallelism.data or 1)
        batch = plan.batch.with_derived(micro=plan.batch.micro or 1)
        plan = plan.model_copy(update={"parallelism": parallelism, "batch": batch})
        sync_config = plan.synchronization.with_derived(scheme="all-reduce")
        synchronous_plan = plan.model_copy(update={"synchronization": sync_config})
        # `plan` is a layout's. The cluster is built first, because it depends on the scheme.
        resolved = replace(freeze_plan(plan), source=synchronous_plan)
        cost_model = build_cost_model(build_device_plan(resolved, device) if device else resolved)
        # Stragglers depend on the micro-batch count, so `estimate_layout_pipeline` adds them.
        return replace(cost_model, straggler_factor=1.0, sites=None)


def to_layer_timing_layout(layout: Layout) -> Layout:
    """Return a layout without the settings that the costs of its layers ignore."""
    return layout._replace(
        schedule="1f1b", chunks=1, zero=0, shard=None, stages=None, overlap_passes=None
    )


class _Software(NamedTuple):
    """What a layout's library and profile imply for its pipeline.

    Fields:
        lost_share: As `PipelineConditions.overlap_slowdown`.
        sends_shards: Whether each TP rank sends only its shard to the next stage.
    """

    lost_share: Ratio
    overlaps_sends: bool
    overlaps_passes: bool
    sends_shards: bool

    def count_send_bytes(self, layout: Layout, boundary_bytes: Bytes) -> Bytes:
        """Return the part of the activations between two stages that one GPU sends."""
        return round(boundary_bytes / (layout.tensor if self.sends_shards else 1))


class _SendTimes(NamedTuple):
    """The times of a send between two stages.

    Fields:
        flight: The part of `total` in which it has left.
        port: For how long the sends of a node's GPUs in one stage fill its NICs.
        num_nodes: The nodes that the pipeline spans.
    """

    total: Seconds
    flight: Seconds
    port: Seconds
    num_nodes: int


def _time_sends(cost_model: CostModel, num_bytes: Bytes) -> _SendTimes:
    dims = cost_model.dims
    pp_size = int(dims.pipeline)
    sends = [Message("send", "send", "pipeline", num_bytes, (0, rank)) for rank in (1, pp_size - 1)]
    time = float(sum(map(cost_model.message_time, sends))) / 2
    flight_time = sum(map(cost_model.flight_time, sends)) / 2
    gpus_per_node = cost_model.cluster.gpus_per_node
    bandwidth = node_bandwidth(cost_model.cluster, cost_model.profile, num_nodes=2)
    port_time = min(dims.stage_stride, gpus_per_node) * float(num_bytes / bandwidth)
    num_nodes = ceil(dims.stage_stride * pp_size / gpus_per_node)
    return _SendTimes(time, min(flight_time, time), port_time, num_nodes)


class _SendCounts(NamedTuple):
    """A micro-batch's sends out of the busiest node or site, and one way over the busiest link."""

    per_part: int
    per_link: int


@lru_cache(maxsize=1024)
def _count_sends(schedule: str, pp_size: int, num_chunks: int, num_parts: int) -> _SendCounts:
    """Count a micro-batch's sends between the nodes or sites that a pipeline's ranks span."""
    placement = SCHEDULES[schedule].placement(pp_size, num_chunks)
    # With two copies of each stage, a micro-batch passes all ranks once, from either end.
    path = range(pp_size) if len(placement[0]) > 1 else [ranks[0] for ranks in placement]
    parts = [rank * num_parts // pp_size for rank in path]
    activations = [(source, target) for source, target in pairwise(parts) if source != target]
    sends = activations + [(target, source) for source, target in activations]  # the gradients
    per_part = Counter(source for source, _ in sends)
    per_link = Counter(sends)
    return _SendCounts(max(per_part.values(), default=0), max(per_link.values(), default=0))


def _calibration_profile_key(plan: Plan) -> tuple[object, ...]:
    """Return the plan settings that vary in a search and change the calibration profile."""
    has_hooks = plan.training.traits.has_zero_3_hooks and plan.parallelism.zero == 3
    return plan.model.kernels, plan.moe_dispatcher, has_hooks
