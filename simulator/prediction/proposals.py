"""Predict a proposal: a set of overrides, whose effect is the prediction of the overridden plan.

Reports, the notes of sweeps and searches, HTML pages and `explore` all predict their variants here.
A variant is simulated, unless an estimate can stand in for it on a large topology graph:

1. The estimate of the unchanged plan has matched its simulation.
2. The variant has the same groups and algorithms on the same cluster, so that match applies to it.
3. In both estimates, messages seldom overlap.

Its time is then scaled by the remaining mismatch, and is shown with "about".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import isclose
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.typical_random_graph import Draws, has_open_hash
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.draw_range import (
    choose_cluster_draws,
    list_other_draws,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.fast_step_estimate import (
    estimate_step,
    measure_message_overlap,
)
from rehearsal.simulator.prediction.results.prediction import (
    Engine,
    Prediction,
    get_hash_draws,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.worker_balance import may_depend_on_start
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.sampled_step import MAX_GPUS_ALWAYS_ROUTED
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.units import Ratio, Seconds

_MAX_MISMATCH: Ratio = 0.02
_MAX_OVERLAP: Ratio = 0.05  # of a step; it bounds the delay that an estimate leaves out

_baselines: WeakKeyDictionary[Prediction, Baseline] = WeakKeyDictionary()
_ratios_by_result: WeakKeyDictionary[Prediction, tuple[Ratio, ...]] = WeakKeyDictionary()


class Outcome(NamedTuple):
    """The prediction of a proposal. Read its step time here, because it may be corrected."""

    prediction: Prediction
    step_time_s: Seconds
    is_estimate: bool


@dataclass(frozen=True, slots=True)
class Baseline:
    """How to predict the variants of a plan. Unlike its prediction, it is small enough to pickle.

    Fields:
        engine, seed: Those of the plan's own prediction.
        traffic: What a variant must share with the plan to be estimated; None if none may be.
        correction: The plan's simulated step time ÷ its estimate.
        hash_seed: The ECMP hash of that simulation.
    """

    engine: Engine
    seed: int = 0
    traffic: tuple[object, ...] | None = None
    correction: Ratio = 1.0
    hash_seed: int = 0

    def predict(self, plan: ResolvedPlan) -> Outcome:
        """Predict a variant."""
        is_alike = self.traffic is not None and self.traffic == _describe_traffic(plan)
        if is_alike and (estimate := _estimate_if_uncontended(plan, self.hash_seed)):
            return Outcome(estimate, self.correction * estimate.step_time_s, is_estimate=True)
        engine = self.engine
        if not (plan.simulates_workers or plan.cluster.has_graph or plan.cluster.shared_cores):
            engine = "analytical"  # it gives the same result here, and is faster
        prediction = predict(plan, engine=engine, seed=self.seed)
        return Outcome(prediction, prediction.step_time_s, is_estimate=False)


def get_baseline(result: Prediction) -> Baseline:
    """Return how to predict the variants of `result`; the first call tests the estimate on it."""
    if result not in _baselines:
        _baselines[result] = _build_baseline(result)
    return _baselines[result]


def _build_baseline(result: Prediction) -> Baseline:
    plan = get_resolved_plan(result)
    baseline = Baseline(result.engine, int(result.provenance["seed"]))
    if not plan.cluster.has_graph or plan.world_size <= MAX_GPUS_ALWAYS_ROUTED:
        return baseline
    hash_seed = baseline.seed
    if has_open_hash(plan.cluster) and not hash_seed:
        hash_seed = get_hash_draws(result).typical
    estimate = _estimate_if_uncontended(plan, hash_seed)
    if estimate is None:
        return baseline
    correction = result.step_time_s / estimate.step_time_s
    if not isclose(correction, 1, abs_tol=_MAX_MISMATCH):
        return baseline
    traffic = _describe_traffic(plan)
    return replace(baseline, traffic=traffic, correction=correction, hash_seed=hash_seed)


def _describe_traffic(plan: ResolvedPlan) -> tuple[object, ...]:
    """Return what decides which GPUs send to each other, over which links, and roughly when."""
    parallelism = plan.parallelism
    layout = (parallelism.parallel_dims, parallelism.zero, parallelism.schedule)
    return plan.cluster, *layout, resolve_algorithm(plan), plan.synchronization.overlap


def _estimate_if_uncontended(plan: ResolvedPlan, hash_seed: int) -> Prediction | None:
    estimate = estimate_step(plan, hash_seed)
    if estimate is None or measure_message_overlap(estimate) > _MAX_OVERLAP:
        return None
    return estimate


def resolve_proposal(base: Prediction | ResolvedPlan, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return a plan, or that of a prediction, with exactly these overrides, as `--set` would.

    Raises:
        PlanError: That plan is invalid, or too costly to simulate.
    """
    resolved = base if isinstance(base, ResolvedPlan) else get_resolved_plan(base)
    plan = resolved.source.replace(overrides)
    check_simulation_cost(plan)  # first, because choosing defaults is slow on such a plan too
    return resolve_plan(plan, resolved.explicit_profile)


def predict_proposal(result: Prediction, plan: ResolvedPlan) -> Outcome:
    """Predict a plan from `resolve_proposal` in the same way as `result`."""
    return get_baseline(result).predict(plan)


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
    from rehearsal.simulator.prediction.workers.standard_error import run_replicates  # noqa: PLC0415 - NumPy

    with show_elapsed_time("simulating random starts"):
        replicates = run_replicates(result.run.resolved, result.step_time_s, result.engine)
    return replicates.random_start_step_time_s
