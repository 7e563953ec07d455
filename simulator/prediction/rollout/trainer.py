"""The trainer's phases of an RL step: scoring (forward passes for log-probs) and updates.

Besides its passes, a phase takes the time to receive its samples and to copy offloaded states.

Source: verl 0.7.0, `protocol.py` and `workers/fsdp_workers.py`; NVIDIA-NeMo/RL v0.5.0,
`use_reference_model` and `SequencePackingLossWrapper`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.planning.network.sites import count_sites, list_site_nodes
from rehearsal.simulator.planning.post_training.objectives import Role
from rehearsal.simulator.planning.post_training.rollout_layout import trainer_cluster
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import list_fixed_sizes
from rehearsal.simulator.prediction.post_training_passes import (
    scoring_roles,
    simulate_update,
    time_scoring_pass,
    trained_roles,
)
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.rollout.generators import get_rl_traits, get_rollout
from rehearsal.simulator.prediction.rollout.memory import RolloutMemory
from rehearsal.simulator.prediction.rollout.micro_batches import (
    MicroBatches,
    count_tokens_per_prompt,
    get_padding,
    shape_micro_batch,
)
from rehearsal.simulator.prediction.rollout.record import HostWaits, TrainerPhases
from rehearsal.simulator.timing.generation import get_parameter
from rehearsal.simulator.timing.host_rates import estimate_host_rates
from rehearsal.units import Seconds, parse_quantity

_POSITION_BYTES = 24  # a padded sample's token ids, mask and positions are int64
_SERIALIZATION_RATE = parse_quantity("0.6 GB/s", "B/s")  # measured: `torch.save` on one core
# The gradient of a slice is a zeroed fp32 tensor of all logits (4), added to the others' (12).
_SLICE_GRADIENT_BYTES = 16
_OVERHEAD_STATE_BYTES = parse_quantity("16 GB", "B")  # see `software.rl_update_overhead`


def build_update_plan(plan: ResolvedPlan, micro_batches: MicroBatches) -> ResolvedPlan:
    """Return a plan without `[rollout]` for one optimizer step on the trainer's GPUs."""
    micro_size, length = shape_micro_batch(plan, micro_batches.tokens)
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
    if plan.model.images_per_sample:  # the number of samples must be right too
        mean = count_tokens_per_prompt(plan, length)
        variance = mean * max(changes["batch.mean_length"] - mean, 0.0)
        changes |= {"batch.mean_length": mean, "batch.length_deviation": variance**0.5}
    cluster = trainer_cluster(plan.cluster, plan.source.rollout)
    if cluster.num_devices < plan.cluster.num_devices:
        changes |= list_fixed_sizes(plan.source)
    for name in ("nodes", "gpus_per_node"):
        if getattr(cluster, name) != getattr(plan.cluster, name):
            changes[f"cluster.{name}"] = getattr(cluster, name)
    if plan.cluster.nvlink_domain == plan.cluster.gpus_per_node:  # it still ends at the node
        changes["cluster.nvlink_domain"] = cluster.gpus_per_node
    if cluster.sites != plan.cluster.sites:
        changes["cluster.sites.nodes"] = list_site_nodes(cluster)
        if count_sites(cluster) == 1:
            changes["parallelism.site_axis"] = None
    if cluster.nodes < plan.cluster.nodes:
        changes |= _keep_network(plan, cluster.nodes)
    try:
        update = plan.source.replace(changes)
    except PlanError:  # part of a node has no graph, and one node no background traffic
        sites = cluster.sites and cluster.sites.model_dump(exclude_none=True)
        changes |= {"cluster.topology_file": None, "cluster.sites": sites}
        update = with_ideal_switch(plan.source).replace(changes)
    return resolve_plan(update, plan.explicit_profile)


def _keep_network(plan: ResolvedPlan, num_nodes: int) -> dict[str, Any]:
    """Return the overrides that leave the trainer's nodes on their hosts of the cluster's graph."""
    changes: dict[str, Any] = {}
    cluster = plan.cluster
    order = plan.synchronization.ring_order
    if not isinstance(order, str):
        changes["synchronization.ring_order"] = [node for node in order if node < num_nodes]
    if cluster.network is None or cluster.network.topology == "switch" or count_sites(cluster) > 1:
        return changes  # each site keeps its whole graph
    from rehearsal.simulator.prediction.placement.node_placement import place_nodes  # noqa: PLC0415 - NumPy

    hosts = place_nodes(plan, plan.profile).hosts
    return changes | {
        "cluster.network.spare_hosts": cluster.network.spare_hosts + cluster.nodes - num_nodes,
        "cluster.network.placement": hosts[:num_nodes] + hosts[cluster.nodes :] or "rank",
    }


def time_trainer_phases(
    plan: ResolvedPlan, update: Prediction, micro_batches: MicroBatches, memory: RolloutMemory
) -> TrainerPhases:
    """Time the scoring passes and all updates, given the prediction of one policy update."""
    trainer = update.job.resolved
    profile = update.job.profile
    num_updates = get_rollout(plan).num_samples // plan.batch.global_
    num_sequences = num_updates * trainer.batch.global_ / micro_batches.imbalance
    batch_time = profile.components.host * _time_batch_transfer(plan)
    copy_bandwidth = estimate_host_rates(trainer.built_cluster, profile).copy_bandwidth

    # A scoring pass needs only the weights of an offloaded model.
    scoring: dict[str, Seconds] = {}
    scoring_copies = 0.0
    slowdown = get_parameter(profile, "software.rl_scoring")
    for role in scoring_roles(trainer):
        time = batch_time + time_scoring_pass(trainer, role, num_sequences)
        copy_time = _count_copies(plan, role) * memory.host_states[role].weights / copy_bandwidth
        scoring[role] = slowdown * (time + copy_time)
        scoring_copies += slowdown * copy_time

    # An update also needs its other states. The fitted slowdown excludes the overhead per update.
    host_time = profile.components.host * _time_update_overhead(update)
    updates: dict[str, Seconds] = {}
    update_copies = optimizer_time = 0.0
    slowdown = get_parameter(profile, "software.rl_update")
    for role in trained_roles(trainer):
        if role == "policy":
            step_time = update.step_time_s + _time_logit_slices(plan, update, micro_batches)
        else:
            step_time = simulate_update(trainer, role).step_time
        time = batch_time + num_updates * step_time
        copy_time = _count_copies(plan, role) * sum(memory.host_states[role]) / copy_bandwidth
        updates[role] = slowdown * (time + copy_time) + num_updates * host_time
        update_copies += slowdown * copy_time
        if trainer.training.offloads:  # a critic is taken to wait as long as the policy does
            update_copies += slowdown * num_updates * update.breakdown.host_copies_s
            optimizer_time += slowdown * num_updates * update.breakdown.cpu_optimizer_s
    return TrainerPhases(scoring, updates, HostWaits(scoring_copies, update_copies, optimizer_time))


def _time_update_overhead(update: Prediction) -> Seconds:
    """Return what each update takes beyond its modelled work."""
    size = update.memory.states / _OVERHEAD_STATE_BYTES
    return size * get_parameter(update.job.profile, "software.rl_update_overhead")


def _count_copies(plan: ResolvedPlan, role: Role) -> int:
    """Return how often a model's offloaded states cross the host link in one of its phases."""
    traits = get_rl_traits(plan)
    if role == "reference":
        return 3 if traits.swaps_reference else 1
    return 2 if traits.offloads_after_each_phase else 0


def _time_batch_transfer(plan: ResolvedPlan) -> Seconds:
    """Return the time in which the controller serializes a step's samples for one phase."""
    if not get_rl_traits(plan).serializes_batch:
        return 0.0
    rollout = get_rollout(plan)
    return _POSITION_BYTES * rollout.num_samples * rollout.max_sample_length / _SERIALIZATION_RATE


def _time_logit_slices(
    plan: ResolvedPlan, update: Prediction, micro_batches: MicroBatches
) -> Seconds:
    """Return what a loss that runs sample by sample adds to the backward passes of an update."""
    shape = plan.built_model.shape
    parallelism = plan.parallelism
    assert shape is not None
    if not get_rl_traits(plan).slices_logits or get_padding(plan) != "packed":
        return 0.0
    num_logits = (
        micro_batches.tokens * shape.vocabulary / (parallelism.tensor * parallelism.context)
    )
    num_slices = plan.batch.global_ / parallelism.data
    return num_slices * _SLICE_GRADIENT_BYTES * num_logits / update.job.cost_model.copy_bandwidth


def list_sample_lengths(plan: ResolvedPlan, lengths_by_step: Sequence[Sequence[int]]) -> list[int]:
    """Return the length of prompt plus response for each trained sample of the given steps."""
    rollout = get_rollout(plan)
    prompt_length = round(rollout.prompt_length)
    return [
        prompt_length + length
        for lengths in lengths_by_step
        for length in lengths[: rollout.num_samples]
    ]
