"""Estimates of layouts on nodes of several GPU types or speeds.

A pipeline rank runs at the speed of its slowest GPU, and has the memory of its smallest. With an
even batch, the slowest replica of each rank decides. With a balanced batch, each class of equal
replicas is a pipeline with its own number of micro-batches.

Memory is stated for `cluster.device`: a rank that fills half of another GPU counts as half of
`SearchRequest.capacity`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from rehearsal.simulator.analyses.search.layer_costs import (
    CostColumn,
    CostRowCache,
    CostTable,
    LayerCosts,
    compute_layer_costs,
)
from rehearsal.simulator.analyses.search.layout_estimator import (
    LayoutEstimator,
    to_layer_timing_layout,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import (
    PipelineConditions,
    PipelineEstimate,
    estimate_pipeline,
    list_rank_memories,
    sum_by_rank,
)
from rehearsal.simulator.analyses.search.space import LayerLayout, SearchSpace
from rehearsal.simulator.analyses.search.stage_partitions import (
    StageSizes,
    balance_by_speed,
    balance_unequal_blocks,
)
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    build_device,
)
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.topologies import catalogue
from rehearsal.units import Bytes, Ratio

_MAX_ESTIMATED_CLASSES = 2  # those that end last; a balanced batch makes the others similar
_MAX_REFITS = 4
_SPEED_DIGITS = 2  # so that layouts share their partitions
_ROUNDING_ALLOWANCE: Ratio = 0.99  # for those speeds, and for the time of the head
_PASS_COLUMNS = [CostColumn.FORWARD, CostColumn.BACKWARD, CostColumn.WGRAD]
_LOCAL_COLUMNS = [CostColumn.COMPUTE, CostColumn.HOST_TIME]  # times without communication


class _ReplicaClass(NamedTuple):
    """Replicas on the same kinds of node. The arrays have an entry for each pipeline rank.

    Fields:
        kinds: The index of the rank's slowest kind.
        model_times: The time of a micro-batch through the whole model on that kind [s].
        capacity_ratios: The memory of `cluster.device` ÷ that of the rank's smallest.
    """

    size: int
    kinds: NDArray[np.intp]
    model_times: CostTable
    capacity_ratios: CostTable


class _Placement(NamedTuple):
    """The replicas of a layout, and what follows for any schedule and split into stages.

    Fields:
        prefix_sums: `LayerCosts.prefix_sums` of each kind.
        rank_times: The time of a block on each pipeline rank, relative to the fastest.
        ideal_total: The costs of all layers if each kind gets work in proportion to its speed.
        imbalance: A lower bound on the busiest rank's time ÷ that ideal, since blocks are whole.
        mirrored_factors: What multiplies those costs if opposite ranks share their stages.
        capacity_ratios: The largest of the classes, for each pipeline rank.
        mean_capacity_ratio: That of a rank with the mean memory.
    """

    classes: Sequence[_ReplicaClass]
    prefix_sums: CostTable
    rank_times: tuple[Ratio, ...]
    ideal_total: CostTable
    imbalance: Ratio
    mirrored_factors: CostTable
    capacity_ratios: CostTable
    mean_capacity_ratio: Ratio


def build_estimator(space: SearchSpace, similar: LayoutEstimator | None = None) -> LayoutEstimator:
    """Return the estimator for a space's nodes; `similar` is as for `LayoutEstimator`."""
    if space.replica_kinds:
        return MixedEstimator(space, similar)
    return LayoutEstimator(space, similar)


class MixedEstimator(LayoutEstimator):
    """Estimates layouts with the speed and the memory of each rank's own GPU."""

    def __init__(self, space: SearchSpace, similar: LayoutEstimator | None = None) -> None:
        super().__init__(space, similar)
        assert space.replica_kinds
        self._replica_kinds = space.replica_kinds
        cluster = space.request.plan.cluster
        self._own_device = catalogue.resolve_device_name(cluster.device)
        self._capacity_ratios = [
            space.request.capacity / build_device(cluster, kind.device).memory
            for kind in self._replica_kinds.kinds
        ]
        self._device_cost_models: dict[tuple[str, int], CostModel] = {}
        self._device_costs: dict[tuple[str, LayerCosts], LayerCosts] = {}
        self._device_row_caches: dict[str, CostRowCache] = {}
        self._placements: dict[tuple[object, ...], _Placement] = {}
        self._pipelines: dict[Layout, PipelineEstimate | None] = {}
        if isinstance(similar, MixedEstimator):
            self._device_costs = similar._device_costs  # noqa: SLF001 - same class
            self._device_row_caches = similar._device_row_caches  # noqa: SLF001 - same class

    @override
    def iter_stage_partitions(self, layout: Layout) -> Iterator[Layout]:
        """Yield `layout` with equal stages, and with stages in proportion to their speed."""
        placement = self._get_placement(layout)
        if max(placement.rank_times) == 1:
            yield from super().iter_stage_partitions(layout)
            return
        costs = self.get_layer_costs(layout)
        even = layout._replace(balance="layers", stages=None)
        if costs.num_blocks % layout.num_stages == 0:
            yield even
        fastest = balance_by_speed(layout, costs, placement.rank_times)
        by_block_times = balance_unequal_blocks(layout, costs, placement.rank_times)
        for sizes in dict.fromkeys([fastest, by_block_times]):
            if sizes and len(set(sizes)) > 1:
                yield even._replace(stages=sizes)

    @override
    def fit_stages(self, layout: Layout) -> Layout | None:
        placement = self._get_placement(layout)
        has_equal_memory = placement.capacity_ratios.min() == placement.capacity_ratios.max()
        if has_equal_memory and max(placement.rank_times) == 1:
            return None
        fastest = balance_by_speed(layout, self.get_layer_costs(layout), placement.rank_times)
        if fastest is None:
            return None
        sizes = self._move_blocks(layout._replace(balance="layers", stages=fastest))
        if sizes is None or len(set(sizes)) == 1:  # equal stages are tried anyway
            return None
        return layout._replace(balance="layers", stages=sizes)

    def _move_blocks(self, layout: Layout) -> StageSizes | None:
        """Move blocks off the ranks that are out of memory; None if that does not help."""
        owners = SCHEDULES[layout.schedule].placement(layout.pipeline, layout.chunks)
        shardings = self.space.shardings(layout)
        if len(owners[0]) > 1 or not shardings:
            return None
        if not layout.zero:  # the sharding may not be chosen yet, and ZeRO-1 is the usual one
            zero, shard = next((pair for pair in shardings if pair[0]), shardings[0])
            layout = layout._replace(zero=zero, shard=shard)
        pipeline = self.estimate_layout_pipeline(layout)
        limit = self.space.request.safe_memory_limit
        if pipeline is None or self.peak_memory(layout, pipeline) <= limit:
            return None
        placement = self._get_placement(layout)
        costs = self.get_layer_costs(layout)
        max_blocks = [costs.num_blocks] * layout.pipeline
        sizes = layout.stages
        for _ in range(_MAX_REFITS):
            if sizes is None:
                return None
            excesses = self._list_rank_peaks(layout, sizes, pipeline) / limit
            if excesses.max() <= 1:
                return sizes
            if np.average(excesses, weights=1 / placement.capacity_ratios) > 1:
                return None  # the other ranks have no room either
            blocks = np.bincount([ranks[0] for ranks in owners], sizes)
            for rank in np.flatnonzero(excesses > 1):
                max_blocks[rank] = int(blocks[rank] / excesses[rank])
            sizes = balance_by_speed(layout, costs, placement.rank_times, tuple(max_blocks))
        return sizes

    def _list_rank_peaks(
        self, layout: Layout, sizes: StageSizes, pipeline: PipelineEstimate
    ) -> CostTable:
        """Return the peak memory of every pipeline rank with the given blocks per stage [B]."""
        costs = self.get_layer_costs(layout)
        stage_costs = costs.stage_costs(sizes)
        ranks = list_rank_memories(layout, costs, stage_costs, pipeline.num_microbatches)
        peaks = [self.peak_memory(layout, pipeline._replace(ranks=(rank,))) for rank in ranks]
        return np.array(peaks) * self._get_placement(layout).capacity_ratios

    @override
    def _get_blocks_per_stage(self, layout: Layout, costs: LayerCosts) -> StageSizes | None:
        if layout.balance == "time" and not layout.stages:
            return balance_by_speed(layout, costs, self._get_placement(layout).rank_times)
        return super()._get_blocks_per_stage(layout, costs)

    @override
    def _get_ideal_costs(self, layout: Layout, costs: LayerCosts) -> tuple[CostTable, Ratio]:
        placement = self._get_placement(layout)
        if layout.schedule == "dualpipe":
            return placement.ideal_total * placement.mirrored_factors, 1.0
        return placement.ideal_total, placement.imbalance

    @override
    def bound_activations(self, layout: Layout) -> Bytes:
        return super().bound_activations(layout) * self._get_placement(layout).mean_capacity_ratio

    @override
    def estimate_ideal_pipeline(self, layout: Layout) -> PipelineEstimate:
        pipeline = super().estimate_ideal_pipeline(layout)
        ratio = self._get_placement(layout).mean_capacity_ratio
        (rank,) = pipeline.ranks
        rank = rank._replace(activation_bytes=rank.activation_bytes / ratio, capacity_ratio=ratio)
        return pipeline._replace(ranks=(rank,))

    @override
    def peak_memory(self, layout: Layout, pipeline: PipelineEstimate) -> Bytes:
        peak = 0.0
        for ratio in {rank.capacity_ratio for rank in pipeline.ranks}:
            ranks = tuple(rank for rank in pipeline.ranks if rank.capacity_ratio == ratio)
            peak = max(peak, ratio * super().peak_memory(layout, pipeline._replace(ranks=ranks)))
        return peak

    @override
    def estimate_layout_pipeline(self, layout: Layout) -> PipelineEstimate | None:
        # `fit_stages` and the search ask for the same layouts, with any sharding.
        unsharded = layout._replace(zero=0, shard=None)
        if unsharded not in self._pipelines:
            self._pipelines[unsharded] = super().estimate_layout_pipeline(layout)
        return self._pipelines[unsharded]

    @override
    def _estimate_stages(
        self, layout: Layout, costs: LayerCosts, sizes: StageSizes, conditions: PipelineConditions
    ) -> PipelineEstimate:
        placement = self._get_placement(layout)
        classes = placement.classes
        costs_by_kind = np.diff(placement.prefix_sums[:, costs.list_stage_rows(sizes)], axis=1)
        stages = np.arange(len(sizes))
        owners = _list_owners(layout.schedule, layout.pipeline, layout.chunks)
        tables = []
        for replicas in classes:
            slowest_owners = owners[stages, replicas.model_times[owners].argmax(axis=1)]
            tables.append(costs_by_kind[replicas.kinds[slowest_owners], stages])
        counts = {0: conditions.num_microbatches}
        if layout.batch_balance == "time":
            counts = self._count_last_microbatches(layout, classes, tables)
        estimates = [
            estimate_pipeline(
                layout,
                costs,
                tables[index],
                conditions._replace(num_microbatches=count),
                classes[index].capacity_ratios,
            )
            for index, count in counts.items()
        ]
        last, *others = sorted(estimates, key=lambda estimate: -estimate.time)
        return last._replace(ranks=(*last.ranks, *(r for other in others for r in other.ranks)))

    def _count_last_microbatches(
        self, layout: Layout, classes: Sequence[_ReplicaClass], tables: Sequence[CostTable]
    ) -> dict[int, float]:
        """Share the batch by speed; return the micro-batches of the classes that end last."""
        fewest, step = self.space.get_microbatch_steps(layout)
        total = self.space.batch_size // layout.micro
        sizes = np.array([replicas.size for replicas in classes])
        times = np.array([_time_passes(sum_by_rank(layout, table)).max() for table in tables])
        fill = (layout.pipeline - 1) / layout.stages_per_rank

        # Round down the counts with which all end together, and give the rest to the earliest.
        end = (total + fill * sizes.sum()) / (sizes / times).sum()
        counts = np.maximum((end / times - fill) // step * step, fewest)
        while sizes @ counts < total:
            counts[((counts + step + fill) * times).argmin()] += step
        latest = np.argsort(-(counts + fill) * times, kind="stable")[:_MAX_ESTIMATED_CLASSES]
        return {int(index): float(counts[index]) for index in latest}

    def _get_placement(self, layout: Layout) -> _Placement:
        cache_key = (
            *(LayerLayout.from_layout(layout), layout.pipeline),
            *(layout.order, layout.batch_balance),
        )
        if cache_key not in self._placements:
            self._placements[cache_key] = self._place_replicas(layout)
        return self._placements[cache_key]

    def _place_replicas(self, layout: Layout) -> _Placement:
        kinds = self._replica_kinds.kinds
        prefix_sums = np.array([self._compute_prefix_sums(layout, kind) for kind in kinds])
        totals = prefix_sums[:, -1]
        kind_times = _time_passes(totals)
        counts = self._replica_kinds.count_replicas(layout)
        if layout.batch_balance != "time":  # every replica waits for the slowest
            merged = tuple(frozenset().union(*cells) for cells in zip(*counts, strict=True))
            counts = {merged: layout.data}
        classes = []
        for cells, size in counts.items():
            slowest = np.array([max(cell, key=kind_times.__getitem__) for cell in cells])
            ratios = [max(map(self._capacity_ratios.__getitem__, cell)) for cell in cells]
            classes.append(_ReplicaClass(size, slowest, kind_times[slowest], np.array(ratios)))

        rank_speeds = np.sum([each.size / each.model_times for each in classes], axis=0)
        rank_times = (np.max(rank_speeds) / rank_speeds).round(_SPEED_DIGITS)
        class_speeds = [
            np.bincount(replicas.kinds, replicas.size / replicas.model_times, len(kinds))
            for replicas in classes
        ]
        kind_speeds = np.sum(class_speeds, axis=0)
        capacity_ratios = np.max([replicas.capacity_ratios for replicas in classes], axis=0)
        mirrored_speeds = np.minimum(rank_speeds, rank_speeds[::-1])
        mirrored_factors = np.ones(len(CostColumn))
        mirrored_factors[_PASS_COLUMNS + _LOCAL_COLUMNS] = rank_speeds.sum() / mirrored_speeds.sum()
        return _Placement(
            classes,
            prefix_sums,
            tuple(rank_times.tolist()),
            kind_speeds @ totals / np.sum(kind_speeds),
            self._bound_imbalance(layout, tuple(rank_times.tolist())),
            mirrored_factors,
            capacity_ratios,
            float(1 / np.mean(1 / capacity_ratios)),
        )

    def _bound_imbalance(self, layout: Layout, rank_times: tuple[Ratio, ...]) -> Ratio:
        """Return the busiest rank's time with whole blocks ÷ that with any fraction of them."""
        costs = self.get_layer_costs(layout)
        if max(rank_times) == 1:
            return costs.bound_imbalance(layout.pipeline)
        embedding_time, block_times, head_time = costs.relative_times
        plain = layout._replace(schedule="1f1b", chunks=1, balance="layers", stages=None)
        sizes = balance_by_speed(plain, costs, rank_times)
        if sizes is None or min(block_times) != max(block_times):
            return 1.0
        loads = np.array(sizes, dtype=float)
        loads[0] += embedding_time
        loads[-1] += head_time
        ideal_time = loads.sum() / np.reciprocal(rank_times).sum()
        return max(float(_ROUNDING_ALLOWANCE * (loads * rank_times).max() / ideal_time), 1.0)

    def _compute_prefix_sums(self, layout: Layout, kind: NodeKind) -> CostTable:
        """Return the `LayerCosts.prefix_sums` of a layout on one kind of node."""
        costs = self.get_layer_costs(layout)
        if kind.device != self._own_device:
            cache_key = (kind.device, costs)
            if cache_key not in self._device_costs:
                self._device_costs[cache_key] = self._compute_device_costs(layout, kind.device)
            costs = self._device_costs[cache_key]
        # Scaling keeps a cluster cheap in which every node has another slowdown.
        total = costs.total
        compute_share = total[CostColumn.COMPUTE] / (
            total[CostColumn.FORWARD] + total[CostColumn.BACKWARD]
        )
        factors = np.ones(len(CostColumn))
        factors[_PASS_COLUMNS] += (kind.slowdown - 1) * compute_share
        factors[_LOCAL_COLUMNS] = kind.slowdown
        return costs.prefix_sums * factors

    def _compute_device_costs(self, layout: Layout, device: str) -> LayerCosts:
        plan = self._freeze_layout(to_layer_timing_layout(layout))
        own_cost_model = self._get_cost_model(plan.source)
        cache_key = (device, id(own_cost_model))  # the estimator keeps it alive
        if cache_key not in self._device_cost_models:
            self._device_cost_models[cache_key] = self._build_cost_model(plan.source, device)
        row_cache = self._device_row_caches.setdefault(device, {})
        return compute_layer_costs(plan, self._device_cost_models[cache_key], row_cache)


def _time_passes(costs: CostTable) -> CostTable:
    """Return the time of a forward and a backward pass for each row of costs [s]."""
    device_times = costs[:, CostColumn.FORWARD] + costs[:, CostColumn.BACKWARD]
    times: CostTable = np.maximum(device_times, costs[:, CostColumn.HOST_TIME])
    return times


@lru_cache(maxsize=1024)
def _list_owners(schedule: str, pp_size: int, num_chunks: int) -> NDArray[np.intp]:
    """Return a row for each virtual stage, with the ranks that hold it."""
    return np.array(SCHEDULES[schedule].placement(pp_size, num_chunks))
