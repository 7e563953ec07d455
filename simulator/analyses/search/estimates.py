"""Quick estimates of step time and memory, which decide the order of predictions.

Layers and collectives are priced by the engines' cost models; closed forms combine
them. Whatever these do not cover (shared links, slow nodes, a relaxed scheme's
exchanges) is taken to be free, so an estimate errs on the low side and excludes no
layout. Estimates are never shown to the user.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layer_costs import Cost, KnownRows, LayerCosts, layer_costs
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import (
    PAIR_OVERLAP,
    Execution,
    PipelineEstimate,
    RankLoad,
    pipeline_estimate,
)
from rehearsal.simulator.analyses.search.sharding_estimate import ShardingEstimate
from rehearsal.simulator.analyses.search.space import LayerLayout, Space
from rehearsal.simulator.analyses.search.stages import stage_sizes
from rehearsal.simulator.lowering.stage_work import sends_parts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import make_pricer, plan_lateness, plan_profile
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_LEAST_FILL: Ratio = 0.9  # of the bubble of equal stages
_LEAST_SHARE: Ratio = 0.7  # of the activations of equal stages


class Estimate(NamedTuple):
    """Step time [s], peak memory per GPU [B], and data parallelism's time [s]."""

    time: Seconds
    memory: Bytes
    data_parallel: Seconds = 0.0


class Estimator:
    """Estimates the layouts of one space, and caches what they have in common."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._pricers: dict[tuple[object, ...], Pricer] = {}
        self._mesh_pricers: dict[tuple[object, ...], Pricer] = {}
        self._costs: dict[tuple[object, ...], LayerCosts] = {}
        self._shardings: dict[tuple[object, ...], ShardingEstimate] = {}
        self._rows: KnownRows = {}
        self._lateness: dict[int, Ratio] = {}
        self._sends: dict[tuple[object, ...], Seconds] = {}

    def __call__(self, layout: Layout) -> Estimate | None:
        """Estimate one layout; None if its stages do not suit the model."""
        passes = self.pipeline(layout)
        if passes is None:
            return None
        time = self.step_time(layout, passes)
        return Estimate(time, self.memory(layout, passes), time - passes.time)

    def costs(self, layout: Layout) -> LayerCosts:
        """The costs of each layer."""
        key = (LayerLayout.of(layout), layout.pipeline > 1)
        if key not in self._costs:
            self._costs[key] = self._new_costs(layout)
        return self._costs[key]

    def _new_costs(self, layout: Layout) -> LayerCosts:
        # Some libraries use other kernels in a pipeline; the others share the costs.
        usual = layout._replace(
            schedule="1f1b", chunks=1, zero=0, shard=None, stages=None
        )._replace(overlap_passes=None)
        template = self._space.template(usual)
        key = (LayerLayout.of(layout), _software(template))
        if key not in self._costs:
            plan = self._space.sketch(usual)
            self._costs[key] = layer_costs(plan, self._pricer(plan), self._rows)
        return self._costs[key]

    def bounds(self, layout: Layout) -> Estimate:
        """Optimistic values from the passes alone, for any stages and sharding."""
        costs, count = self.costs(layout), self._space.microbatches(layout)
        total, ranks = costs.total, layout.pipeline
        work = total[Cost.FORWARD] + total[Cost.BACKWARD]
        if self._space.template(layout).parallelism.passes_overlap:
            work -= PAIR_OVERLAP * min(total[Cost.COMPUTE], work - total[Cost.COMPUTE])
        exposed = work
        if SCHEDULES[layout.schedule].has_parts:
            exposed = total[Cost.FORWARD] / 2

        fill = exposed * (ranks - 1) / layout.num_stages * _LEAST_FILL
        in_flight = count if layout.schedule == "gpipe" else min(count, ranks)
        kept = costs.sums[costs.last, Cost.SAVED] * in_flight
        if SCHEDULES[layout.schedule].has_parts:
            kept = max(kept, total[Cost.DEFERRED] * min(count, ranks / 2))
        share = _LEAST_SHARE if ranks > 1 else 1.0
        return Estimate(
            float(count * max(work, total[Cost.HOST]) / ranks + fill), float(share * kept / ranks)
        )

    def ideal(self, layout: Layout) -> PipelineEstimate:
        """The passes of a layout if all its stages were equal, within `bounds`."""
        mean = (self.costs(layout).total / layout.pipeline).tolist()
        time, memory, _ = self.bounds(layout)
        rank = RankLoad(memory, mean[Cost.PARAMETERS], mean[Cost.EXPERTS])
        count = self._space.microbatches(layout)
        forward, backward = mean[Cost.FORWARD], mean[Cost.BACKWARD]
        backward = max(backward, mean[Cost.HOST] - forward)
        return PipelineEstimate(time, 0.0, count, forward, backward, (rank,))

    def pipeline(self, layout: Layout) -> PipelineEstimate | None:
        """The passes of a layout; None if its stages do not suit the model."""
        costs = self.costs(layout)
        sizes = stage_sizes(layout, costs)
        if sizes is None:
            return None
        stages, boundaries = costs.stages(sizes)
        template, count = self._space.template(layout), self._space.microbatches(layout)
        if count not in self._lateness:
            plan = self._space.sketch(layout)
            self._lateness[count] = plan_lateness(plan, self._pricer(plan).profile, count)
        send = 0.0
        if layout.pipeline > 1:
            parts = layout.tensor if sends_parts(template) else 1
            send = self._send(layout, round(boundaries.mean() / parts))
        mesh = template.parallelism
        slowdown = self._pricer(template).profile.overlap_slowdown
        run = Execution(
            count,
            self._lateness[count],
            send,
            slowdown / (1 + slowdown),
            not mesh.sends_overlap,
            mesh.passes_overlap,
        )
        return pipeline_estimate(layout, costs, stages, run)

    def memory(self, layout: Layout, passes: PipelineEstimate) -> Bytes:
        """Peak memory per GPU, with the allocator's and the context's share [B]."""
        profile = self._pricer(self._space.template(layout)).profile
        tensors = self._sharding(layout).memory(layout, passes)
        return (1 + profile.allocator_share) * tensors + profile.device_overhead

    def step_time(self, layout: Layout, passes: PipelineEstimate) -> Seconds:
        """Time of the whole step [s]."""
        return self._sharding(layout).step_time(layout, passes)

    def _send(self, layout: Layout, size: Bytes) -> Seconds:
        """Mean time of a transfer between stages, within and across nodes [s]."""
        plain = layout._replace(expert=1, expert_tensor=None, zero=0, shard=None)
        key = (*_mesh(plain), size)
        if key not in self._sends:
            pricer = self._mesh_pricer(plain)
            near, far = (
                pricer.message_time(Message("send", "send", "pipeline", size, (0, rank)))
                for rank in (1, layout.pipeline - 1)
            )
            self._sends[key] = float(near + far) / 2
        return self._sends[key]

    def _sharding(self, layout: Layout) -> ShardingEstimate:
        key = (*_mesh(layout), layout.zero)
        if key not in self._shardings:
            self._shardings[key] = ShardingEstimate(
                self._space.sketch(layout), self.costs(layout), partial(self._mesh_pricer, layout)
            )
        return self._shardings[key]

    def _mesh_pricer(self, layout: Layout) -> Pricer:
        key = _mesh(layout)
        if key not in self._mesh_pricers:
            plan = self._space.sketch(layout)
            degrees = plan.parallelism.degrees
            self._mesh_pricers[key] = replace(self._pricer(plan), degrees=degrees)
        return self._mesh_pricers[key]

    def _pricer(self, plan: Plan) -> Pricer:
        """A pricer with the plan's profile; callers set its degrees."""
        name = _software(plan)
        if name not in self._pricers:
            cluster = plan.build_cluster()
            usual = plan.synchronization.with_derived(scheme="all-reduce")
            mesh = plan.parallelism.with_derived(data=plan.parallelism.data or 1)
            batch = plan.batch.with_derived(micro=plan.batch.micro or 1)
            plan = plan.model_copy(
                update={"synchronization": usual, "parallelism": mesh, "batch": batch}
            )
            pricer = make_pricer(plan, cluster, plan_profile(plan, cluster))
            self._pricers[name] = replace(pricer, lateness=1.0)
        return self._pricers[name]


def _software(plan: Plan) -> tuple[object, ...]:
    """What the layouts of one search may differ in that changes their profile."""
    has_hooks = plan.training.library == "deepspeed" and plan.parallelism.zero == 3
    return plan.model.kernels, plan.moe_dispatcher, has_hooks


def _mesh(layout: Layout) -> tuple[object, ...]:
    """The fields that decide which GPUs form each group."""
    return layout[:6], layout.expert_tensor, layout.order, layout.shard
