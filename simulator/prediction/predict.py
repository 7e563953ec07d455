"""Chooses between the prediction of one step and the simulation of many workers."""

from __future__ import annotations

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.results.of_step import predict_step
from rehearsal.simulator.prediction.results.prediction import ENGINES, Engine, Prediction
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.topologies.profile import Profile


@collector_paused()
def predict(  # noqa: PLR0913 - a plan and five options
    plan: Plan,
    *,
    engine: Engine = "event",
    seed: int = 0,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Prediction:
    """Predict a plan; `simulate` documents the arguments."""
    if engine not in ENGINES:
        raise ValueError(f"unknown engine '{engine}'; allowed: {', '.join(ENGINES)}")
    check_effort(plan)
    plan = with_micro_batches(plan)
    if plan.is_run:
        from rehearsal.simulator.prediction.runs.simulate import simulate_run  # noqa: PLC0415 - NumPy

        return simulate_run(plan, engine=engine, seed=seed, profile=profile)
    return predict_step(
        plan,
        engine=engine,
        seed=seed,
        is_folded=is_folded,
        is_expanded=is_expanded,
        profile=profile,
    )
