"""Split the layers and the batch by the speed and the memory of their GPUs.

`parallelism.balance = "time"` equalizes the time of the pipeline ranks. A rank that has several GPU
types runs at the pace of the slowest. `batch.balance = "time"` then equalizes the time of the
replicas. Both go by the time of the passes. More layers also mean more gradients to reduce, so the
result is simulated, and the even split stays if it is faster.

Limits: on a large topology graph of equal nodes, the splits are compared by sampled routes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heappush
from itertools import accumulate, product
from math import floor, inf
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.models.transformer_layers.multi_token_prediction import num_mtp_layers
from rehearsal.simulator.lowering.stage_balance import StageCost, split_blocks
from rehearsal.simulator.lowering.stage_lowering import get_rank_stages, lower_layer
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR, utilization_penalty
from rehearsal.simulator.planning.hardware.node_devices import NodeKind
from rehearsal.simulator.planning.hardware.replica_classes import (
    ReplicaClass,
    find_replica_classes,
    list_stage_kinds,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import find_microbatch_steps
from rehearsal.simulator.planning.rules.pipeline import check_even_batch
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.peak_memory import (
    find_step_peak,
    find_worst_device,
    iter_plans_by_device,
)
from rehearsal.simulator.prediction.results.timed_step import time_balanced_step
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.unequal_nodes import build_node_jobs
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.op_timing import concat_timings
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio, Seconds

_SAFE_UTILIZATION: Ratio = 1 / PEAK_ERROR[1]


def needs_work_split(plan: ResolvedPlan) -> bool:
    """Return whether a plan has yet to be balanced. Relaxed workers each balance their own."""
    if plan.work_split or not (plan.batch.balance == "time" or plan.parallelism.balance == "time"):
        return False
    if plan.synchronization.spec.has_independent_workers:
        return False
    return plan.batch.balance == "time" or balances_stages(plan)


def balances_stages(plan: ResolvedPlan) -> bool:
    """Return whether a plan splits its layers by their times."""
    return plan.parallelism.balance == "time" and plan.parallelism.pipeline > 1


def balance_work(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan with the split that equalizes its passes, without simulating a step.

    The split avoids any risk of OOM if it can, and otherwise fits if it can.
    """
    if not needs_work_split(plan):
        return plan
    classes = find_replica_classes(plan)
    balanced = _fit_safely(_Balancer(plan, classes))
    if len(classes) == 1 or plan.batch.balance != "time" or not balances_stages(plan):
        return balanced
    # Stages can instead suit the most common replicas, while the others get fewer micro-batches.
    most_common = max(classes, key=lambda each: len(each.replicas))
    return min(balanced, _fit_safely(_Balancer(plan, [most_common])), key=_rank_split)


def _rank_split(plan: ResolvedPlan) -> tuple[bool, bool, Seconds]:
    """Return a sort key that prefers a split that fits, then a safe one, and then a fast one."""
    utilization = find_worst_device(plan).utilization
    return utilization > 1, utilization > _SAFE_UTILIZATION, _bound_step_time(plan)


def _fit_safely(balancer: _Balancer) -> ResolvedPlan:
    unlimited = balancer.split()
    if (fitting := balancer.fit(unlimited, 1.0)) is None:
        return unlimited
    return balancer.fit(fitting, _SAFE_UTILIZATION) or fitting


def choose_work_split(plans: Sequence[ResolvedPlan]) -> ResolvedPlan:
    """Return the fastest split of a plan that is at least as safe from OOM as the even one.

    If the even split risks OOM, a slightly slower one with more room is preferred.

    Args:
        plans: The plan, and then any variants with smaller micro-batches, which split more finely.
    """
    plan = plans[0]
    balanced = balance_work(plan)
    if len(plans) > 1:
        balanced = min(balanced, *map(balance_work, plans[1:]), key=_rank_split)
    even = _split_evenly(plan)
    if even is None or _has_same_split(balanced, even):
        return balanced
    even_bound = _bound_step_time(even)
    utilization = find_worst_device(balanced).utilization
    if utilization <= _SAFE_UTILIZATION and _time_split(balanced) <= even_bound:
        return balanced
    even_utilization = find_worst_device(even).utilization
    if even_utilization > 1:
        return min(balanced, even, key=lambda each: max(find_worst_device(each).utilization, 1))
    limit = _SAFE_UTILIZATION if even_utilization <= _SAFE_UTILIZATION else 1.0
    candidates = [balanced] if utilization <= limit else []
    if limit == 1:
        balancer = _Balancer(plan, find_replica_classes(plan))
        fitting = balancer.fit(balancer.split(), limit)
        if fitting and not _has_same_split(fitting, balanced):
            candidates.append(fitting)
    if all(_time_split(each) > even_bound for each in candidates):
        candidates.insert(0, even)
    return min(candidates, key=_price_split)


def _price_split(plan: ResolvedPlan) -> Seconds:
    """Return a split's step time, with a penalty if it risks OOM."""
    utilization = max(find_worst_device(plan).utilization, _SAFE_UTILIZATION)
    return _time_split(plan) * utilization_penalty(utilization)


def _has_same_split(plan: ResolvedPlan, other: ResolvedPlan) -> bool:
    return plan.source is other.source and plan.work_split == other.work_split


def _time_split(plan: ResolvedPlan) -> Seconds:
    return time_balanced_step(plan).step_time


def _split_evenly(plan: ResolvedPlan) -> ResolvedPlan | None:
    """Return the plan without its balance; None if the batch does not divide evenly."""
    parallelism = plan.parallelism
    if any(check_even_batch(plan.batch, parallelism, parallelism.data)):
        return None
    if not balances_stages(plan):
        return replace(plan, work_split=WorkSplit())
    model = plan.built_model
    num_extra = num_mtp_layers(model)  # they stay in the last stage
    if model.num_blocks - num_extra < parallelism.num_stages:
        return None
    *blocks, last = _spread(model.num_blocks - num_extra, parallelism.num_stages)
    return replace(plan, work_split=WorkSplit((*blocks, last + num_extra)))


def _spread(total: int, num_parts: int) -> list[int]:
    """Split a count into parts that differ by at most one, the larger ones first."""
    size, num_larger = divmod(total, num_parts)
    return [size + 1] * num_larger + [size] * (num_parts - num_larger)


def _bound_step_time(plan: ResolvedPlan) -> Seconds:
    """Return the time that the busiest rank needs for its passes alone."""
    classes = find_replica_classes(plan)
    paces = _time_microbatches(plan, classes)
    pairs = zip(classes, paces, strict=True)
    return max(replicas.num_microbatches * pace.slowest for replicas, pace in pairs)


class _Pace(NamedTuple):
    """The time of a micro-batch on a replica's slowest pipeline rank, and its pipeline bubble."""

    slowest: Seconds
    bubble: Seconds

    def time_step(self, num_microbatches: int) -> Seconds:
        """Return the time of all passes of a step."""
        return num_microbatches * self.slowest + self.bubble


def _time_microbatches(plan: ResolvedPlan, classes: Sequence[ReplicaClass]) -> list[_Pace]:
    """Return the pace of each class of a plan's replicas."""
    job = partition_plan(plan)
    models = {kind: each.cost_model for kind, each in build_node_jobs(job).items()}
    parallelism = plan.parallelism
    stages_per_rank = parallelism.num_stages // parallelism.pipeline

    def time_rank(kind: NodeKind, rank: int) -> Seconds:
        stages = get_rank_stages(job.stages, rank)
        sequences = (stage.sequences[name] for stage in stages for name in ("F", "B"))
        timing = concat_timings(map(models[kind].sequence_timing, sequences))
        # A stage that two ranks hold runs half of the micro-batches on each.
        return float(max(timing.device_time, timing.host_time)) * stages_per_rank / len(stages)

    rank_kinds = enumerate(list_stage_kinds(classes))
    times = {(kind, rank): time_rank(kind, rank) for rank, kinds in rank_kinds for kind in kinds}
    paces = []
    for replicas in classes:
        shares = enumerate(replicas.kinds)
        rank_times = [max(times[kind, rank] for kind, _ in kinds) for rank, kinds in shares]
        slowest = max(rank_times)
        paces.append(_Pace(slowest, (sum(rank_times) - slowest) / stages_per_rank))
    return paces


class _Balancer:
    """Finds a plan's balanced split, and limits the share of GPUs that need too much memory."""

    def __init__(self, plan: ResolvedPlan, pacing_classes: Sequence[ReplicaClass]) -> None:
        """Balance the stages for the slowest nodes of `pacing_classes`, without any limits yet."""
        self._plan = plan
        self._classes = find_replica_classes(plan)
        self._units = _list_stage_units(plan) if balances_stages(plan) else []
        self._costs = self._time_units(pacing_classes) if self._units else []
        self._unit_blocks = split_blocks(self._costs) if self._units else ()
        self._most_microbatches: dict[str, int] = {}

    def split(self) -> ResolvedPlan:
        """Return the plan with the split that equalizes its passes within the current limits."""
        blocks = [0] * self._plan.parallelism.num_stages
        for unit, num_blocks in zip(self._units, self._unit_blocks, strict=True):
            # The embedding and the head are at the ends, so stages in the middle take more.
            stages = sorted(unit.stages, key=lambda stage: stage in {0, len(blocks) - 1})
            for stage, size in zip(stages, _spread(num_blocks, len(stages)), strict=True):
                blocks[stage] = size
        split = WorkSplit(tuple(blocks) if self._units else None)
        plan = replace(self._plan, work_split=split)
        if plan.batch.balance != "time":
            return plan
        counts = _share_microbatches(plan, self._classes, self._most_microbatches)
        if len(set(counts)) == 1:
            return plan
        return replace(plan, work_split=split._replace(microbatches=counts))

    def fit(self, plan: ResolvedPlan, limit: Ratio) -> ResolvedPlan | None:
        """Change the latest split until it uses at most `limit` of any GPU's memory; else None."""
        if find_worst_device(plan).utilization <= limit:
            return plan
        shed = self._shed_blocks if self._units else self._shed_microbatches
        while overloads := list(_iter_overloads(plan, limit)):
            if not shed(overloads):
                return None
            plan = self.split()
        return plan

    def _shed_blocks(self, overloads: Sequence[_Overload]) -> bool:
        """Limit the blocks of overloaded ranks; return whether the others can take the rest."""
        for overload, (index, unit) in product(overloads, enumerate(self._units)):
            if overload.rank in unit.ranks:
                # Part of the peak is fixed, so this limit still allows all that fits.
                most = floor(self._unit_blocks[index] / overload.excess)
                cost = self._costs[index]
                self._costs[index] = cost._replace(max_blocks=min(most, cost.max_blocks))
        self._unit_blocks = split_blocks(self._costs)
        return bool(self._unit_blocks)

    def _shed_microbatches(self, overloads: Sequence[_Overload]) -> bool:
        """Limit the micro-batches of overloaded GPU types; return whether that may help."""
        if self._plan.parallelism.schedule != "gpipe":  # only GPipe holds all their activations
            return False
        limits = self._most_microbatches
        if any(each.num_microbatches > limits.get(each.device, inf) for each in overloads):
            return False
        for device, _, count, excess in overloads:
            limits[device] = min(floor(count / excess), limits.get(device, count))
        return True

    def _time_units(self, classes: Sequence[ReplicaClass]) -> list[StageCost]:
        plan = self._plan
        layers = plan.built_model.layers
        jobs = build_node_jobs(partition_plan(plan))
        times = {kind: _time_layers(plan, job.cost_model) for kind, job in jobs.items()}
        stage_kinds = list_stage_kinds(classes)
        stage_by_role = {"embedding": 0, "head": plan.parallelism.num_stages - 1}
        costs = []
        for unit in self._units:
            kinds = [kind for rank in unit.ranks for kind in stage_kinds[rank]]
            slowest = {layer: max(times[k][layer] for k in kinds) for layer in times[kinds[0]]}
            block_times = [slowest[layer] for layer in layers if layer.role == "block"]
            own_layers = (each for each in layers if stage_by_role.get(each.role) in unit.stages)
            extra_time = sum(map(slowest.__getitem__, own_layers))
            prefix_times = [0.0, *accumulate(block_times)]
            costs.append(StageCost(prefix_times, extra_time, len(unit.stages), len(block_times)))
        return costs


class _StageUnit(NamedTuple):
    """The stages of a pipeline rank, or a stage that two ranks hold: what is balanced as one."""

    ranks: tuple[int, ...]
    stages: tuple[int, ...]


def _list_stage_units(plan: ResolvedPlan) -> list[_StageUnit]:
    placement = plan.parallelism.placement
    if len(placement) == plan.parallelism.pipeline:
        return [_StageUnit(ranks, (stage,)) for stage, ranks in enumerate(placement)]
    return [
        _StageUnit((rank,), tuple(stage for stage, ranks in enumerate(placement) if rank in ranks))
        for rank in range(plan.parallelism.pipeline)
    ]


def _time_layers(plan: ResolvedPlan, cost_model: CostModel) -> dict[Layer, Seconds]:
    """Return the time of each layer's passes, on the GPU or, if that is slower, on its host."""
    times = {}
    for layer in plan.built_model.layer_counts:
        passes = lower_layer(plan, layer, plan.timing_shard_spec)
        forward = cost_model.items_timing(passes.forward, "forward")
        both = forward.followed_by(cost_model.items_timing(passes.backward, "backward"))
        times[layer] = float(max(both.device_time, both.host_time))
    return times


class _Overload(NamedTuple):
    """A pipeline rank that needs `excess` times the memory that its GPU type may use."""

    device: str
    rank: int
    num_microbatches: int
    excess: Ratio


def _iter_overloads(plan: ResolvedPlan, limit: Ratio) -> Iterator[_Overload]:
    for job, ranks in iter_plans_by_device(plan):
        device = catalogue.resolve_device_name(job.resolved.cluster.device)
        for rank in ranks or range(plan.parallelism.pipeline):
            peak = find_step_peak(job, ranks=(rank,)).breakdown.total
            if (excess := peak / job.cluster.device.memory / limit) > 1:
                yield _Overload(device, rank, job.resolved.num_microbatches, excess)


def _share_microbatches(
    plan: ResolvedPlan, classes: Sequence[ReplicaClass], most_by_device: dict[str, int]
) -> tuple[int, ...]:
    """Return each replica's micro-batches, given one by one to those that would finish first.

    A GPU type gets more than `most_by_device` allows only if no other can take them.
    """
    parallelism = plan.parallelism
    fewest, step = find_microbatch_steps(parallelism)
    total = plan.batch.global_ // plan.batch.micro
    paces = _time_microbatches(plan, classes)

    def rank_next(index: int, count: int) -> tuple[bool, Seconds, int, int]:
        devices = (kind.device for shares in classes[index].kinds for kind, _ in shares)
        is_over = any(count > most_by_device.get(device, total) for device in devices)
        return is_over, paces[index].time_step(count), index, count

    counts = [fewest] * parallelism.data
    num_left = (total - sum(counts)) // step
    queue = [rank_next(index, fewest + step) for index in range(len(classes))]
    heapify(queue)
    while num_left > 0:
        _, _, index, count = heappop(queue)
        # Validation leaves a multiple of the replicas in lockstep, which are consecutive.
        takers = classes[index].replicas[:num_left]
        for replica in takers:
            counts[replica] = count
        num_left -= len(takers)
        heappush(queue, rank_next(index, count + step))
    return tuple(counts)
