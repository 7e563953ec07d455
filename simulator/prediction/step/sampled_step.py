"""Partition a plan on a topology graph so that only a sample of its messages is routed."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.post_training.objectives import is_reinforcement_learning
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.job import place_on_network
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan

MAX_GPUS_ALWAYS_ROUTED = 128
"""On a smaller graph, a sample saves too little to stand in for the step."""
_NUM_SAMPLED_HASHES = 3
_MAX_GPUS_FOR_TYPICAL_HASH = 2048  # the hashes of larger jobs differ less


def can_sample_messages(plan: ResolvedPlan) -> bool:
    """Return whether a plan's inter-node topology carries no traffic but its collectives."""
    cluster = plan.cluster
    return (
        cluster.has_graph
        and not (cluster.node or cluster.background or cluster.shared_cores)
        and not (plan.simulates_workers or is_reinforcement_learning(plan.training))
        and plan.synchronization.scheme == "all-reduce"
    )


def partition_with_sampled_messages(plan: ResolvedPlan, seed: int | None) -> ScheduledPlan:
    """Return `partition_plan` with a cost model that scales messages by routed samples.

    Args:
        seed: The ECMP hash. If None, each message takes its median time on a few.
    """
    from rehearsal.simulator.engines.routing.sampled_cost_model import build_sampled_cost_model  # noqa: PLC0415 - NumPy

    partitioned = partition_plan(plan)
    seeds = [seed or 0]
    is_open = seed is None and has_open_hash(plan.cluster)
    if is_open and plan.world_size <= _MAX_GPUS_FOR_TYPICAL_HASH:
        seeds = list(range(_NUM_SAMPLED_HASHES))
    placements = [place_on_network(plan, each) for each in seeds]
    cost_model = build_sampled_cost_model(plan, partitioned.cost_model, placements)
    return replace(partitioned, cost_model=cost_model)
