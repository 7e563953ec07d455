"""Closed-form cost of data parallelism: states, their collectives and the optimizer.

Source: Rajbhandari et al., arXiv:1910.02054, sections 5 and 7 (ZeRO); Zhao et al.,
arXiv:2304.11277, section 3.2.2 (HSDP).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from rehearsal.simulator.analyses.search.layer_costs import Cost, LayerCosts
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import PipelineEstimate, RankLoad
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.compression import Gradients, sent_bytes
from rehearsal.simulator.lowering.replicas.sharding.holding import divided_states
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.replicas.states import (
    bucket_bytes,
    host_update,
    plan_traffic,
    step_bytes,
    whole_states,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.new_gradients import frees_gradients
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.workload import Axis, Message, Pattern
from rehearsal.topologies.units import Bytes, Count, Seconds


class ShardingEstimate:
    """The data-parallel costs of one mesh, ZeRO stage and shard group.

    Collectives are priced on first use, because most layouts are out of memory.

    Args:
        plan: with that mesh and sharding.
        costs: of its layers; only their parameters are used.
        pricer: returns the pricer of that mesh.
    """

    def __init__(self, plan: Plan, costs: LayerCosts, pricer: Callable[[], Pricer]) -> None:
        self._plan, self._pricer = plan, pricer
        self._rule = rule = sharding_of(plan)
        self._zero = rule.stage if rule else 0
        self._gradient = element_bytes(plan.training.gradient_precision)
        self._element = element_bytes(plan.training.precision)
        self._shards = (rule.shards, rule.expert_shards) if rule else (1, 1)
        if rule:
            self._states = tuple(
                sum(divided_states(plan, rule, rule.stage, of_experts=each))
                for each in (False, True)
            )
        else:
            whole = sum(whole_states(plan))
            has_buckets = plan.parallelism.replicas > 1
            self._states = (whole + has_buckets * bucket_bytes(plan), whole)
        self._updating = step_bytes(plan)
        blocks = costs.sums[costs.last] - costs.sums[costs.first]
        self._block = max(float(blocks[Cost.PARAMETERS]) / max(costs.num_blocks, 1), 1.0)
        total = max(float(costs.total[Cost.PARAMETERS]), 1.0)
        self._expert_share = float(costs.total[Cost.EXPERTS]) / total
        # Parameters of one collective.
        bucket = max(plan.synchronization.bucket / self._gradient, self._block)
        stage = total / plan.parallelism.pipeline
        self._mean = RankLoad(0.0, stage, stage * self._expert_share)
        self._unit = min(bucket, stage) if plan.synchronization.overlap else stage
        frozen = float(blocks[Cost.FROZEN]) / max(costs.num_blocks, 1)
        self._gathered = self._element * self._block + frozen
        if self._zero == 3:
            self._unit = self._gathered / self._element

    def _reduces_each(self, microbatches: int) -> bool:
        """Whether gradients are reduced after every micro-batch."""
        mesh = self._plan.parallelism
        each = mesh.pipeline == 1 if mesh.reduce_each is None else mesh.reduce_each
        return self._zero > 1 and (each or microbatches == 1)

    def _updated(self, rank: RankLoad) -> Count:
        dense = rank.parameters - rank.experts
        return dense / self._shards[0] + rank.experts / self._shards[1]

    def _frozen(self, rank: RankLoad) -> Bytes:
        """A GPU's share of a rank's frozen weights [B]."""
        if self._plan.training.offload_parameters:
            return 0.0
        dense, experts = self._shards if self._zero == 3 else (1, 1)
        return (rank.frozen - rank.frozen_experts) / dense + rank.frozen_experts / experts

    def memory(self, layout: Layout, passes: PipelineEstimate) -> Bytes:
        """Tensors on the fullest GPU at their peak [B]."""
        count, unsharded = passes.microbatches, 0.0
        if self._zero > 1 and not self._reduces_each(count):
            # Unsharded gradients accumulate until the last micro-batch.
            chunks = layout.num_stages // layout.pipeline
            is_long = layout.pipeline == 1 or count > min(chunks, 2) * layout.pipeline
            share = is_long if self._zero == 3 else 1 / chunks
            unsharded = share * self._gradient * (1 - 1 / self._shards[1])
        elif not self._zero and count == layout.pipeline == 1:
            unsharded = -self._gradient * frees_gradients(self._plan)
        gathered = 2 * self._gathered if self._zero == 3 else 0.0
        return max(
            self._states[0] * (rank.parameters - rank.experts)
            + self._states[1] * rank.experts
            + self._frozen(rank)
            + max(
                rank.other + gathered + unsharded * rank.parameters,
                self._updating * self._updated(rank),
            )
            for rank in passes.ranks
        )

    def step_time(self, layout: Layout, passes: PipelineEstimate) -> Seconds:
        """Time of the whole step [s]."""
        mesh, count = self._plan.parallelism, passes.microbatches
        largest = max(passes.ranks, key=lambda rank: rank.parameters)
        reduce, across, gather = self._rates_on(largest)
        time = passes.time + self._update * self._updated(largest)
        if self._zero > 1:  # passes with collectives between their layers do not pair
            time += passes.hidden
        forward, backward = passes.forward, passes.backward
        chunks = layout.num_stages // layout.pipeline
        overlaps = self._plan.synchronization.overlap
        size, slots = largest.parameters, count + (layout.pipeline - 1) / chunks
        if self._zero == 3:
            is_ahead, rule = mesh.prefetch > 0, self._rule
            assert rule
            # Frozen weights are gathered, but have no gradients to reduce.
            gather *= 1 + largest.frozen / (self._element * max(size, 1.0))
            again = gather * (mesh.reshard and not rule.stays_behind)
            first = gather if mesh.reshard or not rule.is_lasting else gather / count
            each = max(again + reduce, across) if self._reduces_each(count) else again
            longer = self._exposed(first, size, forward * is_ahead)
            longer += self._exposed(each, size, backward * (is_ahead or overlaps))
            time += slots * longer
            if self._reduces_each(count):
                return time
            backward = max(backward - again * size, 0.0)
        else:
            hiding = forward * mesh.overlap_gather
            # With overlap, each rank starts to gather when a micro-batch reaches it.
            mean = self._rates_on(self._mean)[2], self._mean.parameters / chunks
            chunk = self._exposed(*mean, forward / chunks)
            in_turn = layout.pipeline * chunk * mesh.overlap_gather
            time += max(self._exposed(gather, size, hiding), in_turn)
        reduce = max(reduce, across) if overlaps else reduce + across
        if self._reduces_each(count):
            hiding = (forward + backward) * overlaps
            time += (count - 1) * self._exposed(reduce, size, hiding, has_tail=False)
        elif chunks > 1 and self._rule and self._rule.is_reduced_in_runs:
            rounds = count / layout.pipeline
            hiding = layout.pipeline * (forward + backward) * overlaps
            time += (rounds - 1) * self._exposed(reduce, size, hiding, has_tail=False)
        # Rank 0 ends its backward passes last; other ranks reduce in the bubble.
        size, (reduce, across, _) = (passes.ranks[0].parameters, self._rates_on(passes.ranks[0]))
        reduce = max(reduce, across) if overlaps else reduce + across
        # With virtual stages, a chunk's gradients are final up to a round earlier.
        earlier = (chunks - 1) * min(layout.pipeline, count) * (backward + forward / 2)
        return time + self._exposed(reduce, size, (backward + earlier) / chunks * overlaps)

    def _exposed(
        self, rate: Seconds, parameters: Count, compute: Seconds, *, has_tail: bool = True
    ) -> Seconds:
        """Time that collectives add to the compute that they overlap with [s].

        Args:
            rate: their time per parameter [s].
            parameters: of all of them [1].
            compute: that can hide them [s].
            has_tail: whether one of them has nothing to overlap with.
        """
        total = rate * parameters
        tail = rate * min(self._unit, parameters) * has_tail
        hidden = min(total - tail, compute)
        return total - hidden * self._hidden_share

    @cached_property
    def _hidden_share(self) -> float:
        return 1 / (1 + self._pricer().profile.overlap_slowdown)

    @cached_property
    def _update(self) -> Seconds:
        """Time of the optimizer step per parameter [s]."""
        plan, pricer = self._plan, self._pricer()
        if plan.training.has_cpu_optimizer:
            return pricer.item(host_update(plan, self._unit), "step").busy / self._unit
        return plan_traffic(plan) / pricer.copy_bandwidth

    def _rates_on(self, rank: RankLoad) -> list[Seconds]:
        """`_rates` for a rank's mix of dense and expert parameters [s]."""
        share = rank.experts / max(rank.parameters, 1.0)
        return [dense + share * (expert - dense) for dense, expert in self._rates]

    @cached_property
    def _rates(self) -> list[tuple[Seconds, Seconds]]:
        """Time per dense and per expert parameter [s].

        The entries are the gradient reduction, HSDP's all-reduce and the all-gather.
        """
        rule, none = self._rule, (0.0, 0.0)
        unit = Gradients(self._unit, self._gradient)
        sent = sent_bytes(self._plan.synchronization, unit)
        if rule is None:
            return [self._rate("all-reduce", ("data", "expert-data"), sent), none, none]
        axes: tuple[Axis, Axis] = ("shard", rule.expert_axis)
        pattern: Pattern = "all-reduce" if rule.sums_whole else "reduce-scatter"
        across = none
        if rule.copies > 1:
            part = self._updated(self._mean) / self._mean.parameters
            message = Message("gradients", "all-reduce", "replicate", sent * part)
            rate = self._pricer().message_time(message) / (self._unit * part)
            across = rate / self._shards[0], rate / self._shards[1]
        gather = self._rate("all-gather", axes, self._element * self._unit)
        return [self._rate(pattern, axes, sent), across, gather]

    def _rate(
        self, pattern: Pattern, axes: tuple[Axis, Axis], size: Bytes
    ) -> tuple[Seconds, Seconds]:
        """Time per dense and per expert parameter of a collective of one unit [s]."""
        price, shares = self._pricer().message_time, self._expert_share
        dense, expert = (
            share and price(Message("states", pattern, axis, size * share)) / share
            for axis, share in zip(axes, (1 - shares, shares), strict=True)
        )
        return float(dense) / self._unit, float(expert) / self._unit
