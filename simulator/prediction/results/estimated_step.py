"""A quick estimate of a step on a large topology graph, for many variants of a plan."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.engines.mapping.domains import in_domains
from rehearsal.simulator.engines.mapping.routing import plan_place
from rehearsal.simulator.engines.mapping.sampled_prices import sampled_pricer
from rehearsal.simulator.planning.ideal_switch import on_a_switch
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.of_step import prediction_of
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.process.collector import collector_paused


@collector_paused()
def estimate_step(plan: Plan, seed: int = 0) -> Prediction:
    """Predict a plan as on a switch, with messages as slow as they are on its graph.

    A plan for which that is not possible is simulated in full.

    Args:
        plan: whose micro-batch size is set.
        seed: of hashed routes.
    """
    switched = on_a_switch(plan)
    if not can_estimate(plan) or switched.cluster.has_graph:
        return predict(plan, seed=seed)
    check_effort(plan)
    stages = staged(plan)
    hardware = (plan.cluster, stages.cluster, stages.profile)
    place = in_domains(plan_place(*hardware, seed), *hardware)
    pricer = sampled_pricer(plan, stages.pricer, place)
    timed = time_step(replace(stages, plan=switched, pricer=pricer))
    return prediction_of(timed, "analytical", seed)


def can_estimate(plan: Plan) -> bool:
    """Whether a plan has a graph between its nodes that carries only collectives."""
    cluster = plan.cluster
    return (
        cluster.has_graph
        and not (cluster.node or cluster.background or cluster.shared_cores)
        and not plan.is_run
        and plan.synchronization.scheme == "all-reduce"
    )
