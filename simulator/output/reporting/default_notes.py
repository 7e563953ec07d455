"""Describe default settings that affect a prediction, and warn about unrealistic defaults."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.planning.cluster_builder import build_cluster
from rehearsal.simulator.planning.libraries.application import (
    check_library_support,
    library_defaults,
)
from rehearsal.simulator.planning.model_builder import has_attention, materializes_attention_scores
from rehearsal.simulator.planning.nvlink_domains import nodes_per_domain, requested_nodes_per_domain
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.shm_transport import HOST_MEMORY_LINK_NAME

_MIN_MULTI_NIC_DEVICES = 8  # nodes this large usually have several NICs


def describe_automatic_defaults(*plans: Plan) -> list[str]:
    """Describe the values chosen automatically for unset plan keys, without duplicates."""
    micro_batch_sizes = [
        plan.batch.micro for plan in plans if "micro" not in plan.batch.model_fields_set
    ]
    descriptions = []
    if micro_batch_sizes:
        low, high = min(micro_batch_sizes), max(micro_batch_sizes)
        size_range_text = f"{low} to {high}" if low < high else str(low)
        descriptions.append(f"micro-batch size {size_range_text}, chosen for speed and memory")
    return [
        *descriptions,
        *dict.fromkeys(text for plan in plans for text in _iter_automatic_defaults(plan)),
    ]


def _iter_automatic_defaults(plan: Plan) -> Iterator[str]:
    """Describe one plan's automatic defaults, except the micro-batch size."""
    parallelism, cluster, network = plan.parallelism, plan.cluster, plan.cluster.network
    if parallelism.zero and not ("zero" in parallelism.model_fields_set or plan.training.library):
        scope = " within each node" if parallelism.shard < parallelism.num_replicas else ""
        yield f"parallelism.zero = {parallelism.zero}{scope}, the fastest layout that fits"
    if "period" in plan.synchronization.spec.keys and not plan.is_written("synchronization.period"):
        yield f"synchronization.period = 1, so {plan.synchronization.scheme} averages in every step"
    has_topology_file = cluster.topology_file is not None
    if _recomputes_to_fit(plan):
        yield "full activation checkpointing (parallelism.recompute), to avoid OOM"
    offload_key = "training.offload_activations"
    if plan.training.offload_activations and not plan.is_written(offload_key):
        yield f"activations offloaded to the host ({offload_key}), to avoid OOM"
    if cluster.fabric and not has_topology_file and "fabric" not in cluster.model_fields_set:
        yield f"{cluster.fabric} within a node"
    num_domain_nodes = 1 if plan.host_level_key else nodes_per_domain(cluster)
    if num_domain_nodes > 1 and cluster.nvlink_domain is None:
        domain_size = num_domain_nodes * cluster.devices_per_node
        yield f"NVLink domains of {domain_size} GPUs across nodes (cluster.nvlink_domain)"
    if (
        cluster.peer_to_peer is None
        and cluster.devices_per_node > 1
        and build_cluster(cluster).fabric.name == HOST_MEMORY_LINK_NAME
    ):
        yield f"no P2P on {cluster.device}: traffic goes through host memory"
    if network is None or has_topology_file:
        return
    has_choice = cluster.devices_per_node > 1 and network.bandwidth is None
    has_link = "network" in cluster.model_fields_set and "link" in network.model_fields_set
    if not has_link or (has_choice and cluster.nodes > 1 and _has_default_nics(plan)):
        nics_text = pluralize(network.adapters_per_node, f"{network.link} NIC")
        yield f"{nics_text} per node"


def _recomputes_to_fit(plan: Plan) -> bool:
    """Whether full recomputation is on although neither plan nor library sets it."""
    parallelism = plan.parallelism
    is_explicit = "recompute" in parallelism.model_fields_set
    return parallelism.recompute == "full" and not (
        is_explicit or "parallelism.recompute" in library_defaults(dict(plan))
    )


def _has_default_nics(plan: Plan) -> bool:
    cluster, network = plan.cluster, plan.cluster.network
    return network is not None and not (
        "network" in cluster.model_fields_set and "adapters_per_node" in network.model_fields_set
    )


def describe_software_defaults(plan: ResolvedPlan) -> list[str]:
    """Describe unset software options of a transformer, such as FlashAttention or the library."""
    model = plan.built_model
    if plan.stage_times or plan.device_step or not has_attention(model):
        return []
    descriptions = []
    if materializes_attention_scores(model) and "attention" not in plan.model.model_fields_set:
        descriptions.append("no FlashAttention (model.attention)")
    parallelism = plan.parallelism
    if parallelism.expert > 1 and "expert_imbalance" not in parallelism.model_fields_set:
        descriptions.append("a balanced MoE router (parallelism.expert_imbalance = 1)")
    if plan.training.library is None:
        descriptions.append("generic framework settings (training.library is not set)")
    return descriptions


def launch_warnings(plan: Plan) -> list[str]:
    """Return warnings for settings that `training.library` cannot launch."""
    return [issue.format() for issue in check_library_support(plan)]


def _domain_warnings(plan: Plan) -> list[str]:
    """Warn about NVLink domains that are ignored or that parallel groups straddle."""
    cluster, parallelism = plan.cluster, plan.parallelism
    num_domain_nodes = requested_nodes_per_domain(cluster)
    domain_size = num_domain_nodes * cluster.devices_per_node
    if num_domain_nodes == 1:
        return []
    if key := plan.host_level_key:
        hint = f"write each domain as one node (devices_per_node = {domain_size})"
        return [f"NVLink between nodes is not modelled with {key}; to include it, {hint}"]
    # The size of each group, and the number of consecutive ranks that it spans.
    group_spans = {
        "TP": (parallelism.tensor, parallelism.tensor),
        "CP": (parallelism.context, parallelism.tensor * parallelism.context),
        "EP": (parallelism.expert, parallelism.tensor * parallelism.ep_replicas),
    }
    return [
        (
            f"some {name} groups straddle two NVLink domains of {domain_size} GPUs and use the"
            f" network; cluster.nvlink_domain = {domain_size // span * span} avoids that"
        )
        for name, (group_size, span) in group_spans.items()
        if group_size > 1 and span < domain_size < cluster.num_devices and domain_size % span
    ]


def hardware_default_warnings(plan: Plan) -> list[str]:
    """Return warnings where the default hardware may differ from the user's."""
    return [*_node_warnings(plan), *_domain_warnings(plan)]


def _node_warnings(plan: Plan) -> list[str]:
    """Warn if nodes default to a single accelerator, or to one NIC for many accelerators."""
    cluster, network = plan.cluster, plan.cluster.network
    device_noun = cluster_noun(cluster)
    if cluster.nodes == 1 or cluster.topology_file is not None or device_noun == "CPU":
        return []
    if "devices_per_node" not in cluster.model_fields_set:
        consequence = f"each of the {cluster.nodes:,} nodes has only 1 {device_noun}"
        return [f"cluster.gpus_per_node is not set, so {consequence}"]
    is_shared = network is not None and network.adapters_per_node == 1
    if is_shared and cluster.devices_per_node >= _MIN_MULTI_NIC_DEVICES and _has_default_nics(plan):
        consequence = f"the {cluster.devices_per_node} {device_noun}s of a node share 1 NIC"
        return [f"cluster.network.nics_per_node is not set, so {consequence}"]
    return []
