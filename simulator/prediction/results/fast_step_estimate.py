"""A fast step-time estimate on a large network topology, for parameter sweeps."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.engines.mapping.sampled_cost_model import build_sampled_cost_model
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.planning.network.random_draws import has_open_hash
from rehearsal.simulator.planning.post_training.objectives import is_reinforcement_learning
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_prediction import build_prediction
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.job import place_on_network
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.topologies.units import Ratio

_NUM_SAMPLED_HASHES = 3
_MAX_GPUS_FOR_TYPICAL_HASH = 2048  # the hashes of larger jobs differ less


@gc_disabled()
def estimate_step(plan: ResolvedPlan, max_overlap: Ratio) -> Prediction | None:
    """Predict a step without link contention, timing collectives on the plan's topology.

    Args:
        max_overlap: Maximum fraction of the step in which messages may be concurrent.

    Returns:
        None if contention could matter: messages overlap for more than `max_overlap`, or the
            topology carries traffic other than the plan's collectives.
    """
    ideal = on_ideal_network(plan)
    if not _has_only_collectives(plan) or ideal.cluster.has_graph:
        return None
    check_simulation_cost(plan.source)
    partitioned = partition_plan(plan)
    num_hashes = 1
    if has_open_hash(plan.cluster) and plan.world_size <= _MAX_GPUS_FOR_TYPICAL_HASH:
        num_hashes = _NUM_SAMPLED_HASHES
    placements = [place_on_network(plan, seed) for seed in range(num_hashes)]
    cost_model = build_sampled_cost_model(plan, partitioned.cost_model, placements)
    timed_step = time_step(replace(partitioned, resolved=ideal, cost_model=cost_model))
    _, timeline = timed_step.extrapolation.longer
    # Stages on one node share its NICs, so their messages may overlap at any time.
    overlap = 1.0 if cost_model.dims.is_pp_before_dp else _message_overlap_fraction(timeline)
    if overlap > max_overlap:
        return None
    return build_prediction(timed_step, "analytical", seed=0)


def on_ideal_network(plan: ResolvedPlan) -> ResolvedPlan:
    """Replace a plan's topology by one switch, and keep the automatic defaults already chosen."""
    cluster = with_ideal_switch(plan.source).cluster
    return replace(plan, source=plan.source.model_copy(update={"cluster": cluster}))


def _has_only_collectives(plan: ResolvedPlan) -> bool:
    """Return whether a plan's inter-node topology carries no traffic but its collectives."""
    cluster = plan.cluster
    return (
        cluster.has_graph
        and not (cluster.node or cluster.background or cluster.shared_cores)
        and not (plan.is_run or is_reinforcement_learning(plan.training))
        and plan.synchronization.scheme == "all-reduce"
    )


def _message_overlap_fraction(timeline: Timeline) -> Ratio:
    """Return the mean fraction of a step in which a rank's messages overlap.

    Sharing links would delay each of two overlapping messages by at most that time.
    """
    overlap = 0.0
    for activity in timeline.activity:
        latest_end = 0.0
        for start, end in sorted(activity.comm_spans):
            overlap += max(min(end, latest_end) - start, 0.0)
            latest_end = max(latest_end, end)
    return overlap / (len(timeline.sim_ranks) * timeline.step_time)
