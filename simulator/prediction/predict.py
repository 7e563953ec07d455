"""Dispatch a plan to the single-step prediction, or the multi-worker or RL simulation."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.measured_job import with_job_factor
from rehearsal.simulator.prediction.results.prediction import ENGINES, Engine, Prediction
from rehearsal.simulator.prediction.results.step_prediction import predict_step
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.profiles.profile import Profile


@gc_disabled()
def predict(  # noqa: PLR0913 - a plan and five options
    plan: Plan | ResolvedPlan,
    *,
    engine: Engine = "event",
    seed: int = 0,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Prediction:
    """Predict a plan's step time and memory; `simulate` documents the arguments."""
    if engine not in ENGINES:
        raise ValueError(f"unknown engine '{engine}'; allowed: {', '.join(ENGINES)}")
    if isinstance(plan, Plan):
        check_simulation_cost(plan)  # first, because choosing defaults is slow on such a plan too
    resolved = resolve_plan(plan, profile)
    if resolved.source is not plan:
        check_simulation_cost(resolved.source)  # an automatic ZeRO-3 costs more to simulate
    simulate = partial(
        _simulate, engine=engine, seed=seed, is_folded=is_folded, is_expanded=is_expanded
    )
    return with_job_factor(simulate(resolved), simulate)


def _simulate(plan: ResolvedPlan, **options: Any) -> Prediction:
    if plan.simulates_workers:
        from rehearsal.simulator.prediction.workers.workers_prediction import simulate_workers  # noqa: PLC0415 - NumPy

        return simulate_workers(plan, **options)
    predict_one_step: Callable[[ResolvedPlan], Prediction] = partial(predict_step, **options)
    if plan.source.rollout is None:
        return predict_one_step(plan)
    from rehearsal.simulator.prediction.rollout.rollout_prediction import predict_rollout  # noqa: PLC0415 - only RL needs it

    return predict_rollout(plan, predict_one_step, options["seed"])
