"""Notes on a plan: keys without effect, and what is not modelled."""

# ruff: noqa: PLC0415 - only plans with a topology graph need the graph modules

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.output.reporting.default_notes import (
    describe_automatic_defaults,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.kept_graph import describe_kept_graph
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.network.unseen_links import has_unseen_links
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from rehearsal.simulator.profiles.profile_file import find_unknown_profile_keys, load_profile
from rehearsal.simulator.timing.collective_estimates import default_algorithm
from rehearsal.simulator.timing.connection_and_host_limits import host_limit
from rehearsal.simulator.timing.effective_link_rates import get_bus_bandwidths
from rehearsal.topologies import catalogue
from rehearsal.units import format_quantity

_TOPOLOGY_KEY = "cluster.network.topology"
_MAX_NODES = 4096  # routing more nodes just for a note would be too slow
_MAX_LISTED_KEYS = 8
_KEYS_UNUSED_ON_SWITCH = ("hop_latency", "routing", "multipath", "placement", "spare_hosts")


def list_plan_findings(plan: ResolvedPlan, engine: str, seed: int = 0) -> list[Finding]:
    """Return the findings on unused keys and unmodelled features of a plan."""
    findings = [
        *model_notes(plan),
        *node_file_notes(plan.cluster),
        *profile_notes(plan),
        *link_notes(plan),
        *algorithm_notes(plan),
        *topology_notes(plan),
        *list_kept_graph_findings(plan.cluster),
        *model_state_notes(plan),
        *engine_notes(plan.source, engine),
    ]
    # These findings have a more exact reason than the general check of unused keys.
    explained_keys = {finding.key for finding in findings if finding.kind == "unused"}
    reasons = find_unused_keys(plan, "analytical" if engine == "analytical" else "event", seed)
    unexplained = {key: reason for key, reason in reasons.items() if key not in explained_keys}
    return findings + list_unused_key_findings(unexplained)


def list_unused_key_findings(reasons: Mapping[str, str]) -> list[Finding]:
    """Return a finding for each explicit key that does not affect the prediction."""
    return [
        Finding("unused", f"{key} has no effect: {reason}", key=key)
        for key, reason in reasons.items()
    ]


def list_kept_graph_findings(cluster: ClusterSection) -> list[Finding]:
    """Return a finding if a plan's named cables give it another graph."""
    text = describe_kept_graph(cluster)
    return [Finding("note", text, key=_TOPOLOGY_KEY)] if text else []


def engine_notes(plan: Plan, engine: str) -> list[Finding]:
    """Return a finding for each feature of the plan that the analytical engine ignores."""
    if engine != "analytical":
        return []
    features = (
        ("cluster.background", "background traffic", plan.cluster.background),
        ("cluster.shared_cores", "cluster.shared_cores", plan.cluster.shared_cores),
    )
    return [
        Finding(
            "warning", f"the analytical engine ignores {name}; the event engine models it", key=key
        )
        for key, name, value in features
        if value
    ]


def model_state_notes(plan: ResolvedPlan) -> list[Finding]:
    """Return findings on the model states that each data-parallel rank holds."""
    return select_scheme(plan).list_findings()


def model_notes(plan: ResolvedPlan) -> list[Finding]:
    """Return notes on features of the model file that are not modelled."""
    model = plan.built_model
    model_name = Path(plan.model.file).name if plan.model.file else model.name
    return [Finding("note", f"{model_name}: {note}", key="model") for note in model.notes]


def node_file_notes(cluster: ClusterSection) -> list[Finding]:
    """Summarize what was read from the node topology file."""
    topology_file = cluster.read_topology_file()
    network = cluster.network
    if topology_file is None:
        return []
    devices_text = pluralize(cluster.gpus_per_node, cluster_noun(cluster))
    phrases = [f"{devices_text} per node"]
    if cluster.fabric:
        phrases.append(f"connected by {cluster.fabric}")
    if topology_file.node_topology.num_nics and network and cluster.nodes > 1:
        num_used = network.nics_per_node
        num_listed = topology_file.node_topology.num_nics
        phrases.append(f"{num_used} of {num_listed} NICs used between nodes")
    text = f"{Path(cluster.topology_file or '').name}: {', '.join(phrases)}"
    return [Finding("note", text, key="cluster.topology_file")]


def list_default_findings(*plans: Plan) -> list[Finding]:
    """Return the automatic choices and default hardware of the plans of a sweep, as one detail."""
    descriptions = describe_automatic_defaults(*plans)
    if not descriptions:
        return []
    return [Finding("assumed", f"defaults used: {'; '.join(descriptions)}", is_relevant=False)]


def profile_notes(plan: ResolvedPlan) -> list[Finding]:
    """Return notes on unknown keys in calibration profile files."""
    notes = []
    profile_names = (plan.cluster.profile, *(each.profile for each in plan.cluster.list_devices()))
    for name in dict.fromkeys(filter(None, profile_names)):
        if unknown_keys := find_unknown_profile_keys(name):
            ellipsis = ", ..." if len(unknown_keys) > _MAX_LISTED_KEYS else ""
            key_list = ", ".join(unknown_keys[:_MAX_LISTED_KEYS])
            text = f"{Path(name).name} has unknown keys, ignored: {key_list}{ellipsis}"
            notes.append(Finding("warning", text, key="cluster.profile"))
    return notes


def link_notes(plan: ResolvedPlan) -> list[Finding]:
    """Warn if TCP keeps a node below the plan's bandwidth, or if that sums cables."""
    cluster = plan.cluster
    network = plan.cluster.network
    if network is None or cluster.nodes == 1:
        return []
    link_spec = catalogue.get_link(network.link)
    link_bandwidth = link_spec.bandwidth if network.bandwidth is None else network.bandwidth
    node_bandwidth = link_bandwidth * network.nics_per_node
    notes = []
    if plan.synchronization.whole_variables and not (
        plan.training.library or plan.traits.uses_torch_servers
    ):
        text = "the servers do not use gRPC, as TensorFlow's do"
        overrides = {"training.library": "tensorflow"}
        notes.append(
            Finding("assumed", text, key="training.library", overrides=overrides, plan=plan.source)
        )

    # Over sockets, the host's CPUs may limit a node before its NICs do. A bus bandwidth that is
    # stated for the link replaces that estimate, and so needs no warning.
    profile = select_profile(plan.source, plan.built_cluster.device)
    if plan.profile.measured_line_rate:
        profile = plan.profile
    max_rate = host_limit(
        plan.built_cluster, profile, one_process=plan.synchronization.uses_servers
    )
    stated = get_bus_bandwidths(plan.built_cluster.network, profile)
    if link_spec.uses_sockets and link_spec.efficiency * node_bandwidth > max_rate and not stated:
        limit_text = format_quantity(max_rate, "B/s")
        bandwidth_text = format_quantity(node_bandwidth, "B/s")
        text = (
            f"{network.link} uses TCP: CPU copies limit a node to {limit_text}, although "
            f"its NICs carry {bandwidth_text}; RoCE links (roce-*) avoid the copies"
        )
        notes.append(Finding("note", text, key="cluster.network.link"))

    # A catalogue link may be the sum of several cables, whereas a graph's edge is often one cable.
    is_bandwidth_unambiguous = (
        network.topology == "switch" or "bandwidth" in network.model_fields_set
    )
    if link_spec.num_cables > 1 and not is_bandwidth_unambiguous:
        cable_bandwidth = format_quantity(link_bandwidth / link_spec.num_cables, "B/s")
        text = (
            f'each link of the topology "{network.topology}" gets the full '
            f"{format_quantity(link_bandwidth, 'B/s')} of {network.link}, the sum of its "
            f"{link_spec.num_cables} cables, and not that of one cable"
        )
        key = "cluster.network.bandwidth"
        notes.append(
            Finding("assumed", text, key=key, overrides={key: cable_bandwidth}, plan=plan.source)
        )
    return notes


def algorithm_notes(plan: ResolvedPlan) -> list[Finding]:
    """Return a note if the plan sets an all-reduce algorithm but has no all-reduce."""
    sync_config = plan.synchronization
    replacement = select_scheme(plan).reduction_note
    if sync_config.algorithm in {"ring", *UNNAMED_ALGORITHMS} or not replacement:
        return []
    key = "synchronization.algorithm"
    return [Finding("unused", f"{key} applies only to all-reduce: {replacement}", key=key)]


def topology_notes(plan: ResolvedPlan) -> list[Finding]:
    """Return notes if the network topology or its settings do not affect the prediction."""
    network = plan.cluster.network
    if network is None:
        return []
    if count_sites(plan.cluster) > 1:
        return []  # every plan with sites is routed on a graph
    if network.topology == "switch":
        return _non_blocking_network_notes(plan, network)
    sync_config = plan.synchronization
    if sync_config.spec.has_servers or "neighbors" in sync_config.spec.keys or sync_config.groups:
        return []  # their traffic is not a single ring
    workers = even_worker_layout(plan.cluster, sync_config.workers or plan.parallelism.data)
    if sync_config.spec.has_independent_workers and workers.nodes_per_worker > 1:
        return []  # there is a ring in each worker, and several between them
    reason = _topology_irrelevance_reason(plan, network)
    text = f'the topology "{network.topology}" has no effect: {reason}'
    return [Finding("unused", text, key=_TOPOLOGY_KEY)] if reason else []


def _non_blocking_network_notes(plan: ResolvedPlan, network: NetworkSection) -> list[Finding]:
    explicit_keys = network.model_fields_set
    unused_keys = [
        f"cluster.network.{name}" for name in _KEYS_UNUSED_ON_SWITCH if name in explicit_keys
    ]
    if not isinstance(plan.synchronization.ring_order, str):
        unused_keys.append("synchronization.ring_order")
    reason = 'topology = "switch" is non-blocking and has no routes to choose'
    return list_unused_key_findings(dict.fromkeys(unused_keys, reason))


def _topology_irrelevance_reason(plan: ResolvedPlan, network: NetworkSection) -> str:
    """Return why the network topology cannot affect this plan's time; empty if it can."""
    cluster = plan.cluster
    if cluster.nodes == 1:
        return "there is only one node"
    if cluster.background or network.multipath == "hashed":  # even one ring's flows may collide
        return ""
    if cluster.nodes == 2 and not network.has_own_graph:
        return "there are only two nodes, so no traffic competes for links"
    is_one_ring = (
        plan.parallelism.pipeline * plan.parallelism.expert == 1
        and plan.parallelism.context == 1
        and cluster.gpus_per_node % plan.parallelism.tensor == 0
        and _uses_ring_all_reduce(plan)
        and network.hop_latency == 0
        and network.topology != "rail-optimized"
        and cluster.nodes <= _MAX_NODES
    )
    if is_one_ring and _is_ring_uncontended(plan):
        reason = "all inter-node traffic is one ring whose hops share no link"
        return f"{reason}, as on a non-blocking switch"
    return ""


def _uses_ring_all_reduce(plan: ResolvedPlan) -> bool:
    """Whether the gradient all-reduce uses the ring algorithm at every size."""
    algorithm = resolve_algorithm(plan)
    if algorithm not in UNNAMED_ALGORITHMS:
        return algorithm == "ring"
    if algorithm == FASTEST_ALGORITHM and has_unseen_links(plan.cluster):
        return False
    cluster = plan.built_cluster
    profile = load_profile(plan.cluster.profile or cluster.device.profile)
    return default_algorithm("all-reduce", cluster, profile) == "ring"


def _is_ring_uncontended(plan: ResolvedPlan) -> bool:
    """Whether every hop of the inter-node ring gets the full node bandwidth."""
    import numpy as np

    from rehearsal.simulator.planning.network.link_bandwidths import datasheet_bandwidths
    from rehearsal.simulator.planning.network.routed_graph import build_routed_network
    from rehearsal.simulator.prediction.placement.node_placement import place_nodes
    from rehearsal.topologies.graphs.network import PartitionError

    cluster = plan.cluster
    order = plan.synchronization.ring_order
    assert cluster.network is not None
    rates = datasheet_bandwidths(cluster)
    placement = place_nodes(plan, plan.profile)
    routed_network = build_routed_network(cluster, rates, placement=placement)
    # The ring order that `auto` finds is no worse than rank order, so checking that suffices.
    nodes = np.arange(cluster.nodes) if isinstance(order, str) else np.array(order)
    endpoint_pairs = np.stack([nodes, np.roll(nodes, -1)], 1)
    try:
        loads = routed_network.routes(endpoint_pairs).link_loads(
            1.0, routed_network.network.num_links
        )
    except PartitionError:
        return False
    node_bandwidth = rates.network * cluster.network.nics_per_node
    return bool((loads * node_bandwidth / routed_network.bandwidth).max() <= 1 + 1e-9)
