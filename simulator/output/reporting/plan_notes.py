"""Notes on a plan: defaults, keys without effect, and what is not modelled."""

# ruff: noqa: PLC0415 - only plans with a topology graph need the graph modules

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.output.reporting.default_notes import (
    describe_automatic_defaults,
    hardware_default_warnings,
    launch_warnings,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.planning.libraries.application import (
    describe_default_source,
    library_defaults,
)
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.model_builder import has_attention, materializes_attention_scores
from rehearsal.simulator.planning.moe_implementation import iter_grouped_gemm_settings
from rehearsal.simulator.planning.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sites import count_sites
from rehearsal.simulator.planning.tables.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.planning.worker_layout import even_worker_layout
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from rehearsal.simulator.pricing.collective_estimates import AUTO_ALGORITHM, default_algorithm
from rehearsal.simulator.pricing.link_calibration import get_bus_bandwidths
from rehearsal.simulator.pricing.profile_layers import resolve_attention_kernel
from rehearsal.simulator.pricing.transport import host_limit
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import exceeds_line_rate
from rehearsal.topologies.kernel_rates.attention import attention_kernels
from rehearsal.topologies.profile_file import find_unknown_profile_keys, load_profile
from rehearsal.topologies.units import format_quantity

_MAX_NODES = 4096  # routing more nodes just for a note would be too slow
_MAX_LISTED_KEYS = 8
_KEYS_UNUSED_ON_SWITCH = ("hop_latency", "routing", "multipath")

_FULLY_SHARDED_STAGE = 3  # the ZeRO stage that also shards parameters


def optional_setting_notes(plan: ResolvedPlan) -> list[str]:
    """Suggest optional settings that the user's job may use but `training.library` omits.

    They depend on the software's release year or on launch flags. Each one moved the prediction of
    a published run by more than five percentage points.
    """
    library = plan.training.library
    if library is None or plan.stage_times or plan.device_step:
        return []
    if not has_attention(plan.built_model):
        return []
    suggestions = [*_iter_megatron_flags(plan, LIBRARIES[library]), *_iter_release_settings(plan)]
    note = f"optional settings, if your job uses them: {'; '.join(suggestions)}"
    return [note] if suggestions else []


def _iter_megatron_flags(plan: ResolvedPlan, library: Library) -> Iterator[str]:
    """Yield plan settings, unset here, that large Megatron-LM runs commonly use."""
    parallelism = plan.parallelism
    if not library.has_tuning_flags:
        return
    has_default_optimizer = library.sharded_recipe and "zero" not in parallelism.model_fields_set
    if has_default_optimizer and parallelism.num_replicas > 1:
        yield f'training.library = "{library.sharded_recipe}" (distributed optimizer)'
    if not plan.model.fused_loss and "fused_loss" not in plan.model.model_fields_set:
        yield "model.fused_loss = true"
    num_blocks = len(plan.built_model.layers) - 2  # without the embedding and the head
    if "schedule" not in parallelism.model_fields_set and 1 < parallelism.pipeline < num_blocks:
        yield 'parallelism.schedule = "interleaved" with virtual_stages'


def _iter_release_settings(plan: ResolvedPlan) -> Iterator[str]:
    """Yield plan settings that match older or newer releases of the training software."""
    model, cluster = plan.built_model, plan.cluster
    has_default_profile = "profile" not in cluster.model_fields_set
    device = plan.built_cluster.device
    is_attention_set = "attention" in plan.model.model_fields_set
    if materializes_attention_scores(model):
        if not is_attention_set and "bf16" in device.peak:
            yield 'model.attention = "flash" (most runs since 2023)'
    elif has_default_profile and plan.training.attention_kernel is None:
        profile = select_profile(plan.source, device)
        default_kernel = resolve_attention_kernel(plan.source, device, profile)
        kernels = attention_kernels(device, plan.training.precision)
        if other_kernels := [kernel for kernel in kernels if kernel != default_kernel]:
            kernel_names_text = " or ".join(f'"{kernel}"' for kernel in other_kernels)
            yield f"training.attention_kernel = {kernel_names_text}"
    yield from iter_grouped_gemm_settings(plan.source, model)
    is_deepspeed_zero3 = (
        plan.traits.has_zero_3_hooks and plan.parallelism.zero == _FULLY_SHARDED_STAGE
    )
    if has_default_profile and device.profile == "a100" and is_deepspeed_zero3:
        yield 'cluster.profile = "deepspeed-2021" (ZeRO-3 as of 2021)'


def plan_notes(plan: ResolvedPlan, engine: str, seed: int = 0) -> list[str]:
    """Return the notes on defaults, unused keys and unmodelled features of a plan."""
    notes = [
        *automatic_default_notes(plan.source),
        *model_notes(plan),
        *node_file_notes(plan.cluster),
        *library_notes(plan.source),
        *optional_setting_notes(plan),
        *launch_warnings(plan.source),
        *hardware_default_warnings(plan.source),
        *profile_notes(plan),
        *link_notes(plan),
        *algorithm_notes(plan),
        *topology_notes(plan),
        *model_state_notes(plan),
        *engine_notes(plan.source, engine),
    ]
    # A note that starts with a key already explains it; do not report the key as unused too.
    explained_keys = {note.partition(" ")[0] for note in notes}
    if any(note.startswith("the topology") for note in notes):
        explained_keys.add("cluster.network.topology")
    unused_key_reasons = find_unused_keys(
        plan, "analytical" if engine == "analytical" else "event", seed
    )
    return notes + unused_key_notes(
        {key: unused_key_reasons[key] for key in unused_key_reasons if key not in explained_keys}
    )


def unused_key_notes(reasons: Mapping[str, str]) -> list[str]:
    """Return a note for each explicit key that does not affect the prediction."""
    return [f"{display_key(key)} has no effect: {reason}" for key, reason in reasons.items()]


def engine_notes(plan: Plan, engine: str) -> list[str]:
    """Return a note for each feature of the plan that the analytical engine ignores."""
    if engine != "analytical":
        return []
    features = {
        "background traffic": plan.cluster.background,
        "cluster.shared_cores": plan.cluster.shared_cores,
    }
    return [
        f"the analytical engine ignores {name}; the event engine models it"
        for name, value in features.items()
        if value
    ]


def model_state_notes(plan: ResolvedPlan) -> list[str]:
    """Return notes on the model states that each data-parallel rank holds."""
    return select_scheme(plan).notes()


def model_notes(plan: ResolvedPlan) -> list[str]:
    """Return notes on features of the model file that are not modelled."""
    model = plan.built_model
    model_name = Path(plan.model.file).name if plan.model.file else model.name
    return [f"{model_name}: {note}" for note in model.notes]


def node_file_notes(cluster: ClusterSection) -> list[str]:
    """Summarize what was read from the node topology file."""
    topology_file, network = cluster.read_topology_file(), cluster.network
    if topology_file is None:
        return []
    devices_text = pluralize(cluster.devices_per_node, cluster_noun(cluster))
    phrases = [f"{devices_text} per node"]
    if cluster.fabric:
        phrases.append(f"connected by {cluster.fabric}")
    if topology_file.node_topology.num_nics and network and cluster.nodes > 1:
        num_used, num_listed = network.adapters_per_node, topology_file.node_topology.num_nics
        phrases.append(f"{num_used} of {num_listed} NICs used between nodes")
    return [f"{Path(cluster.topology_file or '').name}: {', '.join(phrases)}"]


def automatic_default_notes(*plans: Plan) -> list[str]:
    """Return one note on the automatic defaults that affect the result."""
    descriptions = describe_automatic_defaults(*plans)
    return [f"defaults used: {'; '.join(descriptions)}"] if descriptions else []


def library_notes(plan: Plan) -> list[str]:
    """List the values that `training.library` and `training.tool` assign to unset keys."""
    assignments = []
    for key, value in library_defaults(dict(plan)).items():
        section, _, name = key.partition(".")
        if value != type(getattr(plan, section)).model_fields[name].default:
            is_size = isinstance(value, float)  # bucket sizes
            display_value = format_quantity(value, "B") if is_size else value
            assignments.append(f"{name} = {toml_value(display_value)}")
    if not assignments:
        return []
    return [f"{describe_default_source(plan.training)} sets {', '.join(assignments)}"]


def profile_notes(plan: ResolvedPlan) -> list[str]:
    """Return notes on unknown keys in calibration profile files."""
    notes = []
    profile_names = (plan.cluster.profile, plan.built_cluster.device.profile)
    for name in dict.fromkeys(filter(None, profile_names)):
        if unknown_keys := find_unknown_profile_keys(name):
            ellipsis = ", ..." if len(unknown_keys) > _MAX_LISTED_KEYS else ""
            key_list = ", ".join(unknown_keys[:_MAX_LISTED_KEYS])
            notes.append(f"{Path(name).name} has unknown keys, ignored: {key_list}{ellipsis}")
    return notes


def link_notes(plan: ResolvedPlan) -> list[str]:
    """Warn if TCP or the NICs keep a node below the plan's bandwidth, or if that sums cables."""
    cluster, network = plan.cluster, plan.cluster.network
    if network is None or cluster.nodes == 1:
        return []
    link_spec = catalogue.get_link(network.link)
    link_bandwidth = link_spec.bandwidth if network.bandwidth is None else network.bandwidth
    node_bandwidth = link_bandwidth * network.adapters_per_node
    notes = []
    profile = select_profile(plan.source, plan.built_cluster.device)
    max_rate = host_limit(
        plan.built_cluster, profile, one_process=plan.synchronization.uses_servers
    )
    stated = get_bus_bandwidths(plan.built_cluster.network, profile)
    if exceeds_line_rate(network.bus_bandwidth or (), node_bandwidth * nodes_per_domain(cluster)):
        notes.append(
            "cluster.network.bus_bandwidth is more than a node's NICs carry"
            f" ({format_quantity(node_bandwidth, 'B/s')}): check the link and nics_per_node"
        )
    elif link_spec.uses_sockets and link_spec.efficiency * node_bandwidth > max_rate and not stated:
        limit_text = format_quantity(max_rate, "B/s")
        bandwidth_text = format_quantity(node_bandwidth, "B/s")
        notes.append(
            f"{network.link} uses TCP: CPU copies limit a node to {limit_text}, although "
            f"its NICs carry {bandwidth_text}; RoCE links (roce-*) avoid the copies"
        )
    is_bandwidth_unambiguous = (
        network.topology == "switch" or "bandwidth" in network.model_fields_set
    )
    if link_spec.num_cables > 1 and not is_bandwidth_unambiguous:
        cable_bandwidth = format_quantity(link_bandwidth / link_spec.num_cables, "B/s")
        notes.append(
            f'each link of the topology "{network.topology}" gets the full '
            f"{format_quantity(link_bandwidth, 'B/s')} of {network.link}, the sum of its "
            f"{link_spec.num_cables} cables; for one cable per link, set "
            f'cluster.network.bandwidth = "{cable_bandwidth}"'
        )
    return notes


def algorithm_notes(plan: ResolvedPlan) -> list[str]:
    """Return a note if the plan sets an all-reduce algorithm but has no all-reduce."""
    sync_config, replacement = plan.synchronization, select_scheme(plan).reduction_note
    is_explicit = "algorithm" in sync_config.model_fields_set and sync_config.algorithm != "ring"
    if not is_explicit or not replacement:
        return []
    return [f"synchronization.algorithm applies only to all-reduce: {replacement}"]


def topology_notes(plan: ResolvedPlan) -> list[str]:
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
    return [f'the topology "{network.topology}" has no effect: {reason}'] if reason else []


def _non_blocking_network_notes(plan: ResolvedPlan, network: NetworkSection) -> list[str]:
    explicit_keys = network.model_fields_set
    unused_keys = [
        f"cluster.network.{name}" for name in _KEYS_UNUSED_ON_SWITCH if name in explicit_keys
    ]
    if not isinstance(plan.synchronization.ring_order, str):
        unused_keys.append("synchronization.ring_order")
    reason = 'topology = "switch" is non-blocking and has no routes to choose'
    return [f"{key} has no effect: {reason}" for key in unused_keys]


def _topology_irrelevance_reason(plan: ResolvedPlan, network: NetworkSection) -> str:
    """Return why the network topology cannot affect this plan's time; empty if it can."""
    cluster = plan.cluster
    if cluster.nodes == 1:
        return "there is only one node"
    if cluster.background:
        return ""
    if cluster.nodes == 2 and network.topology != "file":
        return "there are only two nodes, so no traffic competes for links"
    is_one_ring = (
        plan.parallelism.pipeline * plan.parallelism.expert == 1
        and plan.parallelism.context == 1
        and cluster.devices_per_node % plan.parallelism.tensor == 0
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
    if plan.synchronization.algorithm != AUTO_ALGORITHM:
        return plan.synchronization.algorithm == "ring"
    cluster = plan.built_cluster
    profile = load_profile(plan.cluster.profile or cluster.device.profile)
    return default_algorithm("all-reduce", cluster, profile) == "ring"


def _is_ring_uncontended(plan: ResolvedPlan) -> bool:
    """Whether every hop of the inter-node ring gets the full node bandwidth."""
    import numpy as np

    from rehearsal.simulator.planning.cluster_graph import (
        build_routed_network,
        datasheet_bandwidths,
    )
    from rehearsal.topologies.graphs.network import PartitionError

    cluster, order = plan.cluster, plan.synchronization.ring_order
    assert cluster.network is not None
    rates = datasheet_bandwidths(cluster)
    routed_network = build_routed_network(cluster, rates)
    # The ring order that `auto` finds is no worse than rank order, so checking that suffices.
    nodes = np.arange(cluster.nodes) if isinstance(order, str) else np.array(order)
    endpoint_pairs = np.stack([nodes, np.roll(nodes, -1)], 1)
    try:
        loads = routed_network.routes(endpoint_pairs).link_loads(
            1.0, routed_network.network.num_links
        )
    except PartitionError:
        return False
    node_bandwidth = rates.network * cluster.network.adapters_per_node
    return bool((loads * node_bandwidth / routed_network.bandwidth).max() <= 1 + 1e-9)
