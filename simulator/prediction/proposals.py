"""Predict a proposal: a set of overrides, whose effect is the prediction of the overridden plan.

On a large topology graph, a simulation takes seconds. If messages seldom overlap there, the time is
scaled by the ratio of two estimates that time each collective alone, and is marked as an estimate.

Limits: contention between a blocking and an overlapped collective is not detected, so estimates for
ZeRO-3 with TP or CP across nodes can be a quarter too short.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.planning.network.random_draws import Draws, has_open_hash
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.prediction.intervals.draw_range import (
    choose_cluster_draws,
    list_other_draws,
)
from rehearsal.simulator.prediction.predict import MAX_OVERLAP, estimate_if_large, predict_like
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_hash_draws,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.worker_balance import may_depend_on_start
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.topologies.units import Ratio, Seconds

_ratios_by_result: WeakKeyDictionary[Prediction, tuple[Ratio, ...]] = WeakKeyDictionary()


class Outcome(NamedTuple):
    """The prediction of a proposal. Read its step time here, because it may be corrected."""

    prediction: Prediction
    step_time_s: Seconds
    is_estimate: bool


def resolve_proposal(result: Prediction, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return the plan of `result` with exactly these overrides, as `--set` would.

    Raises:
        PlanError: That plan is invalid, or too costly to simulate.
    """
    plan = result.plan.replace(overrides)
    check_simulation_cost(plan)  # first, because choosing defaults is slow on such a plan too
    return resolve_plan(plan, get_resolved_plan(result).explicit_profile)


def predict_proposal(result: Prediction, plan: ResolvedPlan) -> Outcome:
    """Predict a plan from `resolve_proposal` in the same way as `result`."""
    baseline = None
    if not _changes_collisions(result.plan.cluster, plan.cluster):
        baseline = _estimate_like(result, get_resolved_plan(result))
    if baseline and (estimate := _estimate_like(result, plan)):
        ratio = estimate.step_time_s / baseline.step_time_s
        return Outcome(estimate, ratio * result.step_time_s, is_estimate=True)
    prediction = predict_like(result, plan)
    return Outcome(prediction, prediction.step_time_s, is_estimate=False)


def _estimate_like(result: Prediction, plan: ResolvedPlan) -> Prediction | None:
    """Estimate a plan on a large graph, with the ECMP hash of `result`."""
    if has_open_hash(plan.cluster):
        seed = int(result.provenance["seed"]) or get_hash_draws(result).typical
        assert plan.cluster.network
        cluster = plan.cluster.with_derived(network=plan.cluster.network.with_derived(seed=seed))
        plan = replace(plan, source=plan.source.model_copy(update={"cluster": cluster}))
    return estimate_if_large(plan, MAX_OVERLAP)


def _changes_collisions(cluster: ClusterSection, other: ClusterSection) -> bool:
    """Return whether ECMP's flows collide elsewhere, which an estimate's sample would miss."""
    networks = {cluster.network, other.network}
    return len(networks) > 1 and any(each and each.multipath == "hashed" for each in networks)


def list_fixed_choices(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the overrides that keep a plan's automatic choices, if overrides can."""
    if plan.synchronization.spec.has_independent_workers:
        return {}  # each worker makes its own choices
    if plan.source.rollout and not plan.source.is_written("batch.micro"):
        return {}  # a stated size would count samples instead of packed sequences
    choices = automatic_values(plan)
    if "parallelism.recompute" in plan.source.automatic_keys:
        choices["parallelism.recompute"] = plan.parallelism.recompute
    return {key: value for key, value in choices.items() if not plan.source.is_written(key)}


def get_draws(result: Prediction) -> Draws:
    """Return the draws of a prediction's ECMP hash or random graph."""
    cluster = result.plan.cluster
    return get_hash_draws(result) if has_open_hash(cluster) else choose_cluster_draws(cluster)


def predict_draw_ratios(result: Prediction) -> tuple[Ratio, ...]:
    """Return the step times on the draws of `list_other_draws` ÷ that of `result`."""
    if result not in _ratios_by_result:
        plans = (resolve_proposal(result, draw) for draw in list_other_draws(get_draws(result)))
        times = (predict_proposal(result, plan).step_time_s for plan in plans)
        _ratios_by_result[result] = tuple(time / result.step_time_s for time in times)
    return _ratios_by_result[result]


def predict_random_start(result: Prediction) -> Seconds | None:
    """Return the step time from random starts, if the start decides it."""
    if result.run is None or not may_depend_on_start(result.plan, result.breakdown):
        return None
    from rehearsal.simulator.prediction.runs.standard_error import run_replicates  # noqa: PLC0415 - NumPy

    with show_elapsed_time("simulating random starts"):
        replicates = run_replicates(result.run.resolved, result.step_time_s, result.engine)
    return replicates.random_start_step_time_s
