"""A quick estimate of a step on a large topology graph, for many variants of a plan."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.engines.mapping.domains import in_domains
from rehearsal.simulator.engines.mapping.routing import plan_place
from rehearsal.simulator.engines.mapping.sampled_prices import sampled_pricer
from rehearsal.simulator.planning.ideal_switch import on_a_switch
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.results.of_step import prediction_of
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.topologies.units import Ratio


@collector_paused()
def estimate_step(plan: Plan, max_overlap: Ratio) -> Prediction | None:
    """Predict a plan as on a switch, with messages as slow as they are on its graph.

    Args:
        plan: whose micro-batch size is set.
        max_overlap: share of the step in which messages may run at the same time [1].

    Returns:
        None where that could miss much contention: if messages overlap for longer, or
        the graph carries anything but the plan's own collectives.
    """
    # Only the cluster is taken over, to keep the automatic defaults that were chosen.
    switched = plan.model_copy(update={"cluster": on_a_switch(plan).cluster})
    if not _has_only_collectives(plan) or switched.cluster.has_graph:
        return None
    check_effort(plan)
    stages = staged(plan)
    hardware = (plan.cluster, stages.cluster, stages.profile)
    place = in_domains(plan_place(*hardware, seed=0), *hardware)
    pricer = sampled_pricer(plan, stages.pricer, place)
    timed = time_step(replace(stages, plan=switched, pricer=pricer))
    _, timeline = timed.rounds.one_more
    # Stages on one node share its NICs, so their messages may overlap at any time.
    overlap = 1.0 if pricer.degrees.has_near_stages else _overlap(timeline)
    if overlap > max_overlap:
        return None
    return prediction_of(timed, "analytical", seed=0)


def _has_only_collectives(plan: Plan) -> bool:
    """Whether a plan has a graph between its nodes that carries only collectives."""
    cluster = plan.cluster
    return (
        cluster.has_graph
        and not (cluster.node or cluster.background or cluster.shared_cores)
        and not plan.is_run
        and plan.synchronization.scheme == "all-reduce"
    )


def _overlap(timeline: Timeline) -> Ratio:
    """Share of a step in which a rank's messages overlap; the mean over ranks [1].

    Sharing links would delay each of two overlapping messages by at most that time.
    """
    overlap = 0.0
    for busy in timeline.busy:
        latest = 0.0
        for start, end in sorted(busy.sent):
            overlap += max(min(end, latest) - start, 0.0)
            latest = max(latest, end)
    return overlap / (len(timeline.roles) * timeline.step_time)
