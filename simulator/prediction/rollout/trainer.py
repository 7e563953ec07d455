"""The trainer's phases of an RL step: scoring (forward passes for log-probs) and updates."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.non_blocking_network import with_ideal_switch
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rollout_layout import round_up_tokens, trainer_cluster
from rehearsal.simulator.planning.sites import count_sites, list_site_nodes
from rehearsal.simulator.prediction.post_training_passes import (
    scoring_roles,
    simulate_update,
    time_scoring_pass,
    trained_roles,
)
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.prediction.rollout.micro_batches import MicroBatches, get_padding
from rehearsal.simulator.prediction.rollout.record import TrainerPhases
from rehearsal.simulator.pricing.generation import get_parameter
from rehearsal.simulator.pricing.host_rates import estimate_host_rates
from rehearsal.topologies.units import Bytes, Seconds


def build_update_plan(plan: ResolvedPlan, micro_batches: MicroBatches) -> ResolvedPlan:
    """Return a plan without `[rollout]` for one optimizer step on the trainer's GPUs."""
    max_length = plan.built_model.tokens_per_sample
    is_padded = get_padding(plan) in {"longest", "max-length"}
    micro_size = plan.batch.micro if is_padded else ceil(micro_batches.tokens / max_length)
    length = min(round_up_tokens(micro_batches.tokens / micro_size, plan.parallelism), max_length)
    changes: dict[str, Any] = {
        **automatic_values(plan),
        **dict.fromkeys(("rollout", "run", "expect", "batch.max_tokens")),
        "model.sequence_length": length,
        "batch.global": micro_batches.number * micro_size * plan.parallelism.data,
        "batch.micro": micro_size,
        # Packed samples of equal length give the same tokens and attention FLOP as the real ones.
        "batch.padding": "packed",
        "batch.mean_length": min(micro_batches.attended_length, length),
        "batch.length_deviation": 0,
    }
    cluster = trainer_cluster(plan.cluster, plan.source.rollout)
    for name in ("nodes", "devices_per_node"):
        if getattr(cluster, name) != getattr(plan.cluster, name):
            changes[f"cluster.{name}"] = getattr(cluster, name)
    if cluster.sites != plan.cluster.sites:
        changes["cluster.sites.nodes"] = list_site_nodes(cluster)
        if count_sites(cluster) == 1:
            changes["parallelism.site_axis"] = None
    try:
        update = plan.source.replace(changes)
    except PlanError:  # the trainer's nodes alone form no valid topology, as in part of a torus
        sites = cluster.sites and cluster.sites.model_dump(exclude_none=True)
        changes |= {"cluster.topology_file": None, "cluster.sites": sites}
        update = with_ideal_switch(plan.source).replace(changes)
    return resolve_plan(update, plan.explicit_profile)


def time_trainer_phases(
    update: Prediction, num_updates: int, offloaded_reference: Bytes
) -> TrainerPhases:
    """Time the scoring passes and all updates, given the prediction of one policy update."""
    plan, profile = update.job.resolved, update.job.profile
    num_sequences = num_updates * plan.batch.global_
    slowdown = get_parameter(profile, "software.rl_scoring")
    scoring: dict[str, Seconds] = {
        role: slowdown * time_scoring_pass(plan, role, num_sequences)
        for role in scoring_roles(plan)
    }
    if offloaded_reference:
        host_rates = estimate_host_rates(plan.built_cluster, profile)
        scoring["reference"] += offloaded_reference / host_rates.copy_bandwidth
    slowdown = get_parameter(profile, "software.rl_update")
    host_time = profile.components.host * get_parameter(profile, "software.rl_update_host")
    step_times = {"policy": update.step_time_s}
    if "critic" in trained_roles(plan):
        step_times["critic"] = simulate_update(plan, "critic").step_time
    updates = {role: num_updates * (slowdown * t + host_time) for role, t in step_times.items()}
    return TrainerPhases(scoring, updates)


def list_sample_lengths(plan: ResolvedPlan, lengths_by_step: Sequence[Sequence[int]]) -> list[int]:
    """Return the length of prompt plus response for each trained sample of the given steps."""
    rollout = get_rollout(plan)
    prompt_length = round(rollout.prompt_length)
    return [
        prompt_length + length
        for lengths in lengths_by_step
        for length in lengths[: rollout.num_samples]
    ]
