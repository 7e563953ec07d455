"""Notes on a plan: defaults, keys without effect, and what is not modelled."""

# ruff: noqa: PLC0415 - a plan on a switch loads no graphs

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rehearsal.simulator.lowering.replicas.scheme import scheme_of
from rehearsal.simulator.output.reporting.defaults import (
    chosen_defaults,
    default_warnings,
    launch_warnings,
)
from rehearsal.simulator.output.reporting.left_open import left_open_notes
from rehearsal.simulator.output.reporting.terms import cluster_noun, counted
from rehearsal.simulator.planning.libraries import library_defaults
from rehearsal.simulator.planning.link_profiles import profile_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.text.dumping import toml_value
from rehearsal.simulator.planning.workers import workers_on
from rehearsal.simulator.prediction.unused_keys import unused_keys
from rehearsal.simulator.pricing.link_fits import as_measured
from rehearsal.simulator.pricing.textbook import AUTO, usual_algorithm
from rehearsal.topologies import catalogue
from rehearsal.topologies.profile_file import ignored_keys, load_profile
from rehearsal.topologies.units import format_quantity

_MAX_NODES = 4096  # beyond, routes are not looked at just to say something
_MOST_KEYS = 8
_IDLE_ON_A_SWITCH = ("hop_latency", "routing", "multipath")


def plan_notes(plan: Plan, engine: str, seed: int = 0) -> list[str]:
    """All notes to read before a plan's prediction."""
    notes = [
        *left_out_notes(plan),
        *model_notes(plan),
        *node_file_notes(plan.cluster),
        *library_notes(plan),
        *left_open_notes(plan),
        *launch_warnings(plan),
        *default_warnings(plan),
        *profile_notes(plan),
        *link_notes(plan),
        *algorithm_notes(plan),
        *topology_notes(plan),
        *state_notes(plan),
        *engine_notes(plan, engine),
    ]
    explained = {note.partition(" ")[0] for note in notes}
    if any(note.startswith("the topology") for note in notes):
        explained.add("cluster.network.topology")
    unused = unused_keys(plan, "analytical" if engine == "analytical" else "event", seed)
    return notes + unused_notes({k: unused[k] for k in unused if k not in explained})


def unused_notes(reasons: Mapping[str, str]) -> list[str]:
    """A note for each written key that does not affect the prediction."""
    return [f"{key} has no effect: {reason}" for key, reason in reasons.items()]


def engine_notes(plan: Plan, engine: str) -> list[str]:
    """Notes on what the engine does not model."""
    if engine != "analytical":
        return []
    ignores = "the analytical engine ignores"
    notes = [f"{ignores} background traffic; the event engine models it"]
    shared = [f"{ignores} cluster.shared_cores; the event engine models it"]
    cluster = plan.cluster
    return notes * bool(cluster.background) + shared * bool(cluster.shared_cores)


def state_notes(plan: Plan) -> list[str]:
    """Notes on the model states that each data-parallel rank holds."""
    return scheme_of(plan).notes()


def model_notes(plan: Plan) -> list[str]:
    """Features of the model's file that are not modelled."""
    model = plan.build_model()
    source = Path(plan.model.file).name if plan.model.file else model.name
    return [f"{source}: {note}" for note in model.notes]


def node_file_notes(cluster: ClusterSection) -> list[str]:
    """What was read from the node topology file."""
    file, network = cluster.read_topology_file(), cluster.network
    if file is None:
        return []
    links = f"connected by {cluster.fabric}" if cluster.fabric else ""
    devices = counted(cluster.devices_per_node, cluster_noun(cluster))
    parts = [f"{devices} per node", *([links] * bool(links))]
    if file.inside.adapters and network and cluster.nodes > 1:
        used, listed = network.adapters_per_node, file.inside.adapters
        parts.append(f"{used} of {listed} NICs used between nodes")
    return [f"{Path(cluster.topology_file or '').name}: {', '.join(parts)}"]


def left_out_notes(*plans: Plan) -> list[str]:
    """One note on the defaults that change the answer."""
    chosen = chosen_defaults(*plans)
    return [f"defaults used: {'; '.join(chosen)}"] * bool(chosen)


def library_notes(plan: Plan) -> list[str]:
    """Values that `training.library` gives to unset keys."""
    taken = []
    for key, value in library_defaults(dict(plan)).items():
        section, _, name = key.partition(".")
        if value != type(getattr(plan, section)).model_fields[name].default:
            is_size = isinstance(value, float)  # of buckets
            shown = format_quantity(value, "B") if is_size else value
            taken.append(f"{name} = {toml_value(shown)}")
    if not taken:
        return []
    return [f'library = "{plan.training.library}" sets {", ".join(taken)}']


def profile_notes(plan: Plan) -> list[str]:
    """Notes on unknown keys in profile files."""
    notes = []
    profiles = (plan.cluster.profile, plan.build_cluster().device.profile)
    for name in dict.fromkeys(filter(None, profiles)):
        if keys := ignored_keys(name):
            more = ", ..." if len(keys) > _MOST_KEYS else ""
            listed = ", ".join(keys[:_MOST_KEYS])
            notes.append(f"{Path(name).name} has unknown keys, ignored: {listed}{more}")
    return notes


def link_notes(plan: Plan) -> list[str]:
    """Notes on what may surprise about the link between nodes."""
    cluster, network = plan.cluster, plan.cluster.network
    if network is None or cluster.nodes == 1:
        return []
    sheet = catalogue.link(network.link)
    rate = sheet.bandwidth if network.bandwidth is None else network.bandwidth
    whole = rate * network.adapters_per_node
    notes = []
    built = plan.build_cluster()
    link = as_measured(built, profile_of(plan, built.device)).network
    most = link.copy_rate
    if cluster.devices_per_node > 1 and plan.synchronization.spec.reduces_in_step:
        most = min(most, network.adapters_per_node * link.collective_rate)
    if whole > most:
        copied, offered = (format_quantity(r, "B/s") for r in (most, whole))
        notes.append(
            f"{network.link} uses TCP: CPU copies limit a node to {copied}, although "
            f"its NICs carry {offered}; RoCE links (roce-*) avoid the copies"
        )
    is_alone = network.topology == "switch" or "bandwidth" in network.model_fields_set
    if sheet.cables > 1 and not is_alone:
        each = format_quantity(rate / sheet.cables, "B/s")
        notes.append(
            f'each link of the topology "{network.topology}" gets the full '
            f"{format_quantity(rate, 'B/s')} of {network.link}, the sum of its "
            f"{sheet.cables} cables; for one cable per link, set "
            f'cluster.network.bandwidth = "{each}"'
        )
    return notes


def algorithm_notes(plan: Plan) -> list[str]:
    """A note if the plan sets an all-reduce algorithm but uses no all-reduce."""
    sync, instead = plan.synchronization, scheme_of(plan).sums_otherwise
    is_asked = "algorithm" in sync.model_fields_set and sync.algorithm != "ring"
    if not is_asked or not instead:
        return []
    return [f"synchronization.algorithm applies only to all-reduce: {instead}"]


def topology_notes(plan: Plan) -> list[str]:
    """Notes on why the topology of a plan cannot matter, or which keys do nothing."""
    network = plan.cluster.network
    if network is None:
        return []
    if network.topology == "switch":
        return _of_switch(plan, network)
    sync = plan.synchronization
    if sync.spec.has_servers or "neighbors" in sync.spec.keys or sync.groups:
        return []  # their messages are no rings, or several
    workers = workers_on(plan.cluster, sync.workers or plan.parallelism.data)
    if sync.spec.is_relaxed and workers.nodes > 1:
        return []  # there is a ring in each worker, and several between them
    reason = _reason(plan, network)
    return [f'the topology "{network.topology}" has no effect: {reason}'] * bool(reason)


def _of_switch(plan: Plan, network: NetworkSection) -> list[str]:
    set_here = network.model_fields_set
    keys = [f"cluster.network.{n}" for n in _IDLE_ON_A_SWITCH if n in set_here]
    if not isinstance(plan.synchronization.ring_order, str):
        keys.append("synchronization.ring_order")
    why = 'topology = "switch" is non-blocking and has no routes to choose'
    return [f"{key} has no effect: {why}" for key in keys]


def _reason(plan: Plan, network: NetworkSection) -> str:
    """Reason why every topology gives the same; empty if it may not."""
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
        and _sums_around_a_ring(plan)
        and network.hop_latency == 0
        and network.topology != "rail-optimized"
        and cluster.nodes <= _MAX_NODES
    )
    if is_one_ring and _has_links_of_its_own(plan):
        return (
            "all inter-node traffic is one ring whose hops share no link, as on a "
            "non-blocking switch"
        )
    return ""


def _sums_around_a_ring(plan: Plan) -> bool:
    """Whether replicas sum around a ring, whatever the size."""
    if plan.synchronization.algorithm != AUTO:
        return plan.synchronization.algorithm == "ring"
    cluster = plan.build_cluster()
    profile = load_profile(plan.cluster.profile or cluster.device.profile)
    return usual_algorithm("all-reduce", cluster, profile) == "ring"


def _has_links_of_its_own(plan: Plan) -> bool:
    """Whether no two hops of the nodes' ring share a link, nor is one slow."""
    import numpy as np

    from rehearsal.simulator.planning.machine_graph import build_wiring, sheet_rates
    from rehearsal.topologies.graphs.network import CutError

    cluster, order = plan.cluster, plan.synchronization.ring_order
    assert cluster.network is not None
    rates = sheet_rates(cluster)
    wiring = build_wiring(cluster, rates)
    # What `auto` finds is no worse than the order of ranks.
    nodes = np.arange(cluster.nodes) if isinstance(order, str) else np.array(order)
    ends = np.stack([nodes, np.roll(nodes, -1)], 1)
    try:
        loads = wiring.routes(ends).loads(1.0, wiring.network.num_links)
    except CutError:
        return False
    width = rates.network * cluster.network.adapters_per_node
    return bool((loads * width / wiring.bandwidth).max() <= 1 + 1e-9)
