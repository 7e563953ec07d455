"""Dispatch a plan to the single-step prediction, or the multi-worker or RL simulation."""

from __future__ import annotations

from functools import partial

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import (
    ENGINES,
    Engine,
    Prediction,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.step_prediction import predict_step
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_MAX_GPUS_FOR_FULL_SIMULATION = 128  # up to here it is about as fast as an estimate
MAX_OVERLAP: Ratio = 0.05
"""The share of a step in which an estimate's messages may overlap, which bounds its error."""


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
    if resolved.is_run:
        from rehearsal.simulator.prediction.runs.run_prediction import simulate_run  # noqa: PLC0415 - NumPy

        return simulate_run(resolved, engine=engine, seed=seed)
    predict_one_step = partial(
        predict_step, engine=engine, seed=seed, is_folded=is_folded, is_expanded=is_expanded
    )
    if resolved.source.rollout is None:
        return predict_one_step(resolved)
    from rehearsal.simulator.prediction.rollout.rollout_prediction import predict_rollout  # noqa: PLC0415 - only RL needs it

    return predict_rollout(resolved, predict_one_step, seed)


def estimate_if_large(plan: ResolvedPlan, max_overlap: Ratio) -> Prediction | None:
    """Return `estimate_step` for a plan on a large topology graph, and None for other plans."""
    if not plan.cluster.has_graph or plan.world_size <= _MAX_GPUS_FOR_FULL_SIMULATION:
        return None
    from rehearsal.simulator.prediction.results.fast_step_estimate import estimate_step  # noqa: PLC0415 - NumPy

    return estimate_step(plan, max_overlap)


def predict_like(result: Prediction, plan: Plan | ResolvedPlan) -> Prediction:
    """Predict another plan with the engine, seed and calibration profile of `result`."""
    profile = get_resolved_plan(result).explicit_profile
    seed = int(result.provenance["seed"])
    return predict(plan, engine=select_engine(result, plan), seed=seed, profile=profile)


def select_engine(result: Prediction, plan: Plan | ResolvedPlan) -> Engine:
    """Return the engine of `result`, or the faster analytical one if both agree on a plan."""
    cluster = plan.cluster
    network = plan.cluster.network
    may_share_links = cluster.has_graph or (network and network.topology != "switch")
    return result.engine if plan.is_run or may_share_links or cluster.shared_cores else "analytical"


def predict_variant(result: Prediction, variant: Variant) -> Prediction | None:
    """Predict a variant of the plan of `result` in the same way; None if it cannot run."""
    try:
        return predict_like(result, variant.apply(result.plan))
    except RehearsalError:
        return None
