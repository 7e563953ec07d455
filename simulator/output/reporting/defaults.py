"""Defaults that affect a prediction, and warnings for those that are rarely meant."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.output.reporting.terms import cluster_noun, counted
from rehearsal.simulator.planning.building import has_attention, stores_scores
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.host_memory import HOST_MEMORY
from rehearsal.simulator.planning.libraries import library_defaults, unsupported
from rehearsal.simulator.planning.nvlink_domains import domain_nodes, wanted_nodes
from rehearsal.simulator.planning.plan import Plan

_LARGE_NODE = 8  # devices; such a node usually has several NICs


def chosen_defaults(*plans: Plan) -> list[str]:
    """Values that were chosen for unset keys, each stated once for all plans."""
    micro = [p.batch.micro for p in plans if "micro" not in p.batch.model_fields_set]
    chosen = []
    if micro:
        sizes = " to ".join(map(str, dict.fromkeys((min(micro), max(micro)))))
        chosen.append(f"micro-batch size {sizes}, chosen for speed and memory")
    return [*chosen, *dict.fromkeys(text for plan in plans for text in _chosen(plan))]


def _chosen(plan: Plan) -> Iterator[str]:
    """One plan's chosen defaults, except the micro-batch size."""
    mesh, cluster, network = plan.parallelism, plan.cluster, plan.cluster.network
    if mesh.zero and not ("zero" in mesh.model_fields_set or plan.training.library):
        where = " within each node" if mesh.shard < mesh.replicas else ""
        yield f"parallelism.zero = {mesh.zero}{where}, the fastest layout that fits"
    has_file = cluster.topology_file is not None
    if _recomputes_to_fit(plan):
        yield "full activation checkpointing (parallelism.recompute), to avoid OOM"
    key = "training.offload_activations"
    if plan.training.offload_activations and not plan.is_written(key):
        yield f"activations offloaded to the host ({key}), to avoid OOM"
    if cluster.fabric and not has_file and "fabric" not in cluster.model_fields_set:
        yield f"{cluster.fabric} within a node"
    hosts = 1 if plan.host_level_key else domain_nodes(cluster)
    if hosts > 1 and cluster.nvlink_domain is None:
        size = hosts * cluster.devices_per_node
        yield f"NVLink domains of {size} GPUs across nodes (cluster.nvlink_domain)"
    if (
        cluster.peer_to_peer is None
        and cluster.devices_per_node > 1
        and build_cluster(cluster).fabric.name == HOST_MEMORY
    ):
        yield f"no P2P on {cluster.device}: traffic goes through host memory"
    if network is None or has_file:
        return
    has_choice = cluster.devices_per_node > 1 and network.bandwidth is None
    if "network" not in cluster.model_fields_set or (
        has_choice and cluster.nodes > 1 and _has_default_nics(plan)
    ):
        nics = counted(network.adapters_per_node, f"{network.link} NIC")
        yield f"{nics} per node"


def _recomputes_to_fit(plan: Plan) -> bool:
    """Whether full recomputation is on although neither plan nor library sets it."""
    mesh = plan.parallelism
    is_given = "recompute" in mesh.model_fields_set
    return mesh.recompute == "full" and not (
        is_given or "parallelism.recompute" in library_defaults(dict(plan))
    )


def _has_default_nics(plan: Plan) -> bool:
    cluster, network = plan.cluster, plan.cluster.network
    return network is not None and not (
        "network" in cluster.model_fields_set and "adapters_per_node" in network.model_fields_set
    )


def software_defaults(plan: Plan) -> list[str]:
    """Assumptions about the software that trains a transformer."""
    model = plan.build_model()
    if plan.stage_times or plan.device_step or not has_attention(model):
        return []
    assumed = []
    if stores_scores(model) and "attention" not in plan.model.model_fields_set:
        assumed.append("no FlashAttention (model.attention)")
    mesh = plan.parallelism
    if mesh.expert > 1 and "expert_imbalance" not in mesh.model_fields_set:
        assumed.append("a balanced MoE router (parallelism.expert_imbalance = 1)")
    if plan.training.library is None:
        assumed.append("generic framework settings (training.library is not set)")
    return assumed


def launch_warnings(plan: Plan) -> list[str]:
    """Warnings for settings that `training.library` cannot launch."""
    return [fault.text() for fault in unsupported(plan)]


def _domain_warnings(plan: Plan) -> list[str]:
    """Warnings for NVLink domains that are ignored, or that parallel groups cross."""
    cluster, mesh = plan.cluster, plan.parallelism
    hosts = wanted_nodes(cluster)
    size = hosts * cluster.devices_per_node
    if hosts == 1:
        return []
    if key := plan.host_level_key:
        return [
            (
                f"NVLink between nodes is not modelled with {key}; to include it,"
                f" write each domain as one node (devices_per_node = {size})"
            )
        ]
    spans = {
        "TP": (mesh.tensor, mesh.tensor),
        "CP": (mesh.context, mesh.tensor * mesh.context),
        "EP": (mesh.expert, mesh.tensor * mesh.expert_ranks),
    }
    return [
        (
            f"some {name} groups straddle two NVLink domains of {size} GPUs and use the"
            f" network; cluster.nvlink_domain = {size // span * span} avoids that"
        )
        for name, (degree, span) in spans.items()
        if degree > 1 and span < size < cluster.num_devices and size % span
    ]


def default_warnings(plan: Plan) -> list[str]:
    """Warnings where the default hardware may not be what the user has."""
    return [*_node_warnings(plan), *_domain_warnings(plan)]


def _node_warnings(plan: Plan) -> list[str]:
    """Warnings for nodes that default to one accelerator, or to one NIC for many."""
    cluster, network = plan.cluster, plan.cluster.network
    noun = cluster_noun(cluster)
    if cluster.nodes == 1 or cluster.topology_file is not None or noun == "CPU":
        return []
    if "devices_per_node" not in cluster.model_fields_set:
        return [
            (
                f"cluster.devices_per_node is not set, so each of the {cluster.nodes:,}"
                f" nodes has only 1 {noun}"
            )
        ]
    is_shared = network is not None and network.adapters_per_node == 1
    if is_shared and cluster.devices_per_node >= _LARGE_NODE and _has_default_nics(plan):
        return [
            (
                "cluster.network.adapters_per_node is not set, so the"
                f" {cluster.devices_per_node} {noun}s of a node share 1 NIC"
            )
        ]
    return []
