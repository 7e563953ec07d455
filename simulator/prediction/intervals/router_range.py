"""How much a prediction depends on an MoE router whose imbalance nobody has measured."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.expert_shard import (
    assumes_real_router,
    estimate_router_imbalance,
)
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import NO_RANGE
from rehearsal.units import Ratio

_SPREAD_FACTORS: tuple[Ratio, Ratio] = (0.5, 1.5)
"""On the spread of the experts' loads. Measured routers have 0.35 to 1.2 times the usual one, and
the first steps of training more (Dots-Infra/UltraEP @94cab09)."""


def router_time_range(plan: ResolvedPlan) -> tuple[Ratio, Ratio]:
    """Return the step time with a well and a badly balanced router, relative to the usual one."""
    if not assumes_real_router(plan.source):
        return NO_RANGE
    usual, fast, slow = (
        step_time_with_profile(varied, plan.profile)
        for varied in (plan, *(_with_spread(plan, factor) for factor in _SPREAD_FACTORS))
    )
    return fast / usual, slow / usual


def _with_spread(plan: ResolvedPlan, factor: Ratio) -> ResolvedPlan:
    imbalance = estimate_router_imbalance(plan.built_model, plan.shard_spec.experts.ep_size, factor)
    parallelism = plan.parallelism.with_derived(expert_imbalance=imbalance)
    return replace(plan, source=plan.source.model_copy(update={"parallelism": parallelism}))
