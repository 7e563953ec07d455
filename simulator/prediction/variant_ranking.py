"""Find the fastest of several variants of a plan, simulating only those that are close.

The variants differ in micro-batch size, recomputation and sharding. With the same sharding they
send the same gradients and run the same optimizer, so the time of their passes mostly decides. A
variant is ruled out if its passes take longer than another's by more than the other could lose in
messages. The rest are simulated, on identical nodes and an ideal non-blocking network. That is fast
and gives all topologies the same defaults.

The layout search has estimates of its own, from the same `CostModel`. They are optimistic, need
NumPy and are summed per layer, so that they can order millions of layouts without lowering any.
The bounds here hold on both sides and come from lowered stages, because they decide a default.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import accumulate
from math import inf
from operator import itemgetter
from typing import NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.lowering.pipeline_sends import boundary_activation_bytes
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import pads_to_longest
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, Seconds

_MIN_LEAD: Ratio = 1.002  # for what a `_StepOutline` leaves out, such as the host's step overhead


class _StepOutline(NamedTuple):
    """The parts of a step that depend on the micro-batch size and on recomputation.

    Fields:
        min_passes, max_passes: Bounds on the time of all passes, with the pipeline bubble.
        sends: The time of a rank's pipeline sends if none is hidden.
        reduction: The time of one gradient all-reduce.
        window: The time of the first and last passes, which can hide data-parallel messages.
    """

    min_passes: Seconds
    max_passes: Seconds
    sends: Seconds
    reduction: Seconds
    window: Seconds


class VariantRanking:
    """Compares variants of one plan by step time, and remembers what it has estimated."""

    def __init__(self) -> None:
        self._partitioned: dict[tuple[object, ...], ScheduledPlan] = {}
        self._outlines: dict[tuple[object, ...], _StepOutline] = {}

    def find_fastest(self, variants: Sequence[ResolvedPlan]) -> ResolvedPlan:
        """Return the variant with the shortest step; the first of equally fast ones."""
        close = [variant for variant in variants if not self.is_ruled_out(variant, variants)]
        if len(close) == 1:
            return close[0]
        close = close or [*variants]
        # The most promising variant goes first, because its step time may rule out the others.
        bounds = [*map(self._bound_step_time, close)]
        times = [inf] * len(close)
        for index in sorted(range(len(close)), key=bounds.__getitem__):
            if bounds[index] <= min(times):
                times[index] = self._simulate(close[index])
        return close[times.index(min(times))]

    def find_cheapest(
        self, variants: Sequence[ResolvedPlan], penalty: Callable[[ResolvedPlan], Ratio]
    ) -> ResolvedPlan:
        """Return the variant whose step time x `penalty` is least; in a tie, the least penalty."""
        if len(variants) == 1:
            return variants[0]
        best = variants[0]
        lowest = (inf, inf)
        for factor, variant in sorted(((penalty(v), v) for v in variants), key=itemgetter(0)):
            if factor * self._bound_step_time(variant) > lowest[0]:
                continue
            if (cost := (factor * self._simulate(variant), factor)) < lowest:
                best = variant
                lowest = cost
        return best

    def _bound_step_time(self, variant: ResolvedPlan) -> Seconds:
        """Return a lower bound on a variant's step time; 0 if it has no outline."""
        try:
            return self._get_outline(variant).min_passes if _can_outline(variant) else 0.0
        except RehearsalError:
            return 0.0

    def is_ruled_out(self, variant: ResolvedPlan, rivals: Iterable[ResolvedPlan]) -> bool:
        """Return whether one of `rivals` is faster than `variant`, without simulating either."""
        # A rival with the same micro-batch size decides without an outline.
        rivals = sorted(rivals, key=lambda rival: rival.batch.micro != variant.batch.micro)
        try:
            return _can_outline(variant) and any(self._beats(rival, variant) for rival in rivals)
        except RehearsalError:
            return False

    def _beats(self, rival: ResolvedPlan, variant: ResolvedPlan) -> bool:
        if rival is variant or _get_sharding(rival) != _get_sharding(variant):
            return False
        if rival.batch.micro == variant.batch.micro:  # recomputation only adds kernels
            return variant.parallelism.recompute == "full"
        # ZeRO-2 and ZeRO-3 communicate in every micro-batch.
        if rival.parallelism.zero > 1 and rival.batch.micro < variant.batch.micro:
            return False
        fast = self._get_outline(rival)
        slow = self._get_outline(variant)
        possible_loss = (
            max(fast.sends - slow.sends, 0.0)
            + max(fast.reduction - slow.reduction, 0.0)
            + min(max(slow.window - fast.window, 0.0), fast.reduction)
        )
        return _MIN_LEAD * fast.max_passes + possible_loss < slow.min_passes

    def _get_outline(self, variant: ResolvedPlan) -> _StepOutline:
        if (key := _get_key(variant)) not in self._outlines:
            self._outlines[key] = _outline_step(self._get_partitioned(variant))
        return self._outlines[key]

    def _get_partitioned(self, variant: ResolvedPlan) -> ScheduledPlan:
        if (key := _get_key(variant)) not in self._partitioned:
            job = partition_plan(_on_ideal_cluster(variant))
            if sites := locate_sites(variant, variant.profile):  # in closed form, without a graph
                job = replace(job, cost_model=replace(job.cost_model, sites=sites))
            self._partitioned[key] = job
        return self._partitioned[key]

    def _simulate(self, variant: ResolvedPlan) -> Seconds:
        try:
            if variant.synchronization.spec.has_independent_workers:
                # They have no common step. Without padding, a tie selects the largest micro-batch.
                is_padded = pads_to_longest(variant.batch)
                return self._get_outline(_with_one_worker(variant)).min_passes if is_padded else inf
            return time_step(self._get_partitioned(variant)).step_time
        except RehearsalError:
            return inf


def _get_sharding(plan: ResolvedPlan) -> tuple[int, int]:
    return plan.parallelism.zero, plan.parallelism.shard


def _get_key(plan: ResolvedPlan) -> tuple[object, ...]:
    return plan.batch.micro, plan.parallelism.recompute, *_get_sharding(plan)


def _with_one_worker(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan with one worker's replicas, which do not wait for others' longer samples."""
    num_workers = plan.synchronization.workers or plan.parallelism.data
    sections = {
        "parallelism": plan.parallelism.with_derived(
            data=max(plan.parallelism.data // num_workers, 1)
        ),
        "batch": plan.batch.model_copy(update={"global_": plan.batch.global_ // num_workers}),
    }
    return replace(plan, source=plan.source.model_copy(update=sections))


def _on_ideal_cluster(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan on identical nodes and a non-blocking network."""
    cluster = plan.cluster
    network = plan.cluster.network
    is_switch = not cluster.node and (network is None or network.topology == "switch")
    if is_switch and not (cluster.has_uneven_nodes or cluster.background or cluster.sites):
        return plan
    non_blocking_network = network and network.model_copy(update={"topology": "switch"})
    no_noise = {"groups": (), "stragglers": (), "jitter": 0.0, "pauses": None, "background": ()}
    cluster = cluster.model_copy(
        update={"network": non_blocking_network, "node": None, "sites": None, **no_noise}
    )
    return freeze_plan(plan.source.model_copy(update={"cluster": cluster}), model=plan.built_model)


def _can_outline(plan: ResolvedPlan) -> bool:
    """Return whether a step is plain passes in sequence, followed by an all-reduce."""
    parallelism = plan.parallelism
    cluster = plan.cluster
    return plan.synchronization.scheme == "all-reduce" and not (
        SCHEDULES[parallelism.schedule].splits_backward
        or parallelism.overlaps_passes
        or parallelism.layers
        or plan.training.offloads
        or plan.stage_times
        or plan.device_step
        or cluster.read_rate
        or cluster.shared_cores
    )


def _time_micro_batch(job: ScheduledPlan, lowered: LoweredStage) -> Seconds:
    """Return the time of a stage's forward and backward pass; see `emit_passes` for the waits."""
    parallelism = job.resolved.parallelism
    forward = job.cost_model.sequence_timing(lowered.sequences["F"])
    backward = job.cost_model.sequence_timing(lowered.sequences["B"])
    both = forward.followed_by(backward)
    if parallelism.pipeline == 1:
        return both.end_if_idle
    if parallelism.overlaps_sends:
        return max(both.device_time, both.host_time)
    return forward.end_if_idle + backward.end_if_idle


def _outline_step(job: ScheduledPlan) -> _StepOutline:
    plan = job.resolved
    cost_model = job.cost_model
    pp_size = plan.parallelism.pipeline
    num_microbatches = plan.num_microbatches
    times = [_time_micro_batch(job, lowered) for lowered in job.stages]
    # A rank waits for the first micro-batch to arrive, and the step for the last to return.
    fill_times = accumulate(times[: pp_size - 1], initial=0.0)
    min_passes = max(
        fill_time + num_microbatches * sum(times[rank::pp_size])
        for rank, fill_time in enumerate(fill_times)
    )
    # At worst, every rank keeps the pace of the slowest, in each of its virtual stages.
    paces = [max(times[first : first + pp_size]) for first in range(0, len(times), pp_size)]
    max_passes = num_microbatches * sum(paces) + (pp_size - 1) * max(paces)
    send_bytes = boundary_activation_bytes(plan, job.stages[0].stage)
    sends = (Message("", "send", "pipeline", send_bytes, (r, r + 1)) for r in range(pp_size - 1))
    send_time = max(map(cost_model.message_time, sends), default=0.0)
    grad_bytes = max(
        sum(lowered.grad_bytes for lowered in get_rank_stages(job.stages, rank))
        for rank in range(pp_size)
    )
    return _StepOutline(
        min_passes,
        max_passes,
        sends=2 * (num_microbatches * len(paces) + pp_size) * send_time,
        reduction=cost_model.message_time(Message("", "all-reduce", "data", grad_bytes)),
        window=min(num_microbatches, pp_size) * sum(paces),
    )
