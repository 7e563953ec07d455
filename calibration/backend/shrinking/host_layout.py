"""Choose the few emulated hosts that stand for a plan's nodes, and the network between them.

A host runs one rank. It stands for a node, a worker of a relaxed scheme, a stage of a pipeline
across sites, or a GPU of a single node. Whatever happens inside it is part of its timed compute.
"""

from __future__ import annotations

from itertools import product
from math import gcd, prod
from typing import Any, NamedTuple

from rehearsal.calibration.backend.async_training.worker_plans import count_workers
from rehearsal.simulator.algorithms.collectives.algorithm_choice import FASTEST_ALGORITHM
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.inter_node_graph import load_own_graph
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.planning.network.sites import (
    count_shares,
    count_sites,
    list_site_nodes,
    one_site,
)
from rehearsal.simulator.planning.network.topology_defaults import resolve_topology_parameters
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import NIC_KEYS, ClusterSection

MAX_HOSTS = 8
_MAX_HOSTS_WITH_SERVERS = 10
_MAX_SITES = 4
_SIZE_FREE_KEYS = {"topology", "routing", "seed", "oversubscription", "core_oversubscription"}
# One route can use only one of several parallel uplinks, so a single one gets their bandwidth.
_SINGLE_UPLINKS: dict[str, dict[str, Any]] = {
    "leaf-spine": {"spines": 1},
    "rail-optimized": {"spines": 1},
    "clos": {"spines_per_pod": 1, "cores_per_spine": 1},
    "fat-tree": {"topology": "clos", "k": None, "spines_per_pod": 1, "cores_per_spine": 1},
}


class HostLayout(NamedTuple):
    """The parallel sizes across hosts; `data` counts the workers of a relaxed scheme."""

    tensor: int = 1
    context: int = 1
    data: int = 1
    pipeline: int = 1

    @property
    def num_hosts(self) -> int:
        """The number of hosts that train."""
        return prod(self)

    def count_groups(self, axis: str) -> int:
        """Return the process groups along `data` or `pipeline`. CP ranks reduce with DP ranks."""
        return self.num_hosts // (self.pipeline if axis == "pipeline" else self.data * self.context)


def count_devices_per_host(plan: ResolvedPlan) -> int:
    """Return the devices that one host of a synchronous plan stands for."""
    cluster = plan.built_cluster
    is_one_node = cluster.num_nodes == 1 and not plan.synchronization.dedicated_servers
    return 1 if is_one_node else int(cluster.gpus_per_node)


def find_full_layout(plan: ResolvedPlan) -> HostLayout:
    """Return the part of each parallel size that crosses the network."""
    if plan.synchronization.spec.shares_memory:
        return HostLayout(data=plan.world_size * plan.built_cluster.device.num_units)
    if plan.synchronization.spec.has_independent_workers:
        return HostLayout(data=count_workers(plan))
    axes = ["tensor", "context", "data", "pipeline"]
    if plan.parallelism.parallel_dims.is_pp_before_dp:
        axes = ["tensor", "pipeline", "context", "data"]
    room = count_devices_per_host(plan)
    sizes = {}
    for axis in axes:
        size = getattr(plan.parallelism, axis)
        inside = gcd(size, room)
        sizes[axis] = size // inside
        room = room // inside
    layout = HostLayout(**sizes)
    return HostLayout(pipeline=layout.pipeline) if has_stage_hosts(plan, layout) else layout


def has_stage_hosts(plan: ResolvedPlan, layout: HostLayout) -> bool:
    """Return whether a host stands for a whole stage, because the pipeline crosses sites.

    The reduced sends of separate replicas would be a few packets each. They would soon take turns
    on the link between the sites, which large messages share.
    """
    is_crossing = count_sites(plan.cluster) > 1 and find_site_axis(plan, layout) == "pipeline"
    return is_crossing and layout.pipeline > 1 and plan.synchronization.spec.reduces_in_step


def list_site_shares(plan: ResolvedPlan) -> list[int]:
    """Return the relative sizes of the reduced sites."""
    site_nodes = list_site_nodes(plan.cluster)
    if count_shares(plan.cluster) <= MAX_HOSTS:
        return [nodes // gcd(*site_nodes) for nodes in site_nodes]
    return [1] * min(len(site_nodes), _MAX_SITES)


def find_site_axis(plan: ResolvedPlan, layout: HostLayout) -> str:
    """Return the parallel axis that crosses between sites."""
    is_pp_outermost = layout.pipeline > 1 and not plan.parallelism.parallel_dims.is_pp_before_dp
    return plan.parallelism.site_axis or ("pipeline" if is_pp_outermost else "data")


def count_servers(plan: ResolvedPlan, small: HostLayout) -> int:
    """Return the reduced number of parameter servers, in proportion to the nodes."""
    sync = plan.synchronization
    if not sync.uses_servers:
        return 0
    servers_per_node = min((sync.servers or plan.cluster.nodes) / plan.cluster.nodes, 1)
    return max(round(servers_per_node * small.num_hosts), 1)


def shrink_layout(plan: ResolvedPlan, full: HostLayout) -> HostLayout:
    """Return the largest layout within the limit on hosts that keeps every axis and site."""
    num_shares = sum(list_site_shares(plan))
    site_axis = find_site_axis(plan, full)

    def rank(small: HostLayout) -> tuple[bool, int, bool, int, int]:
        num_dedicated = count_servers(plan, small) if plan.synchronization.dedicated_servers else 0
        excess = max(
            small.num_hosts - MAX_HOSTS, small.num_hosts + num_dedicated - _MAX_HOSTS_WITH_SERVERS
        )
        splits_axis = getattr(small, site_axis) % num_shares > 0
        is_uneven = small.num_hosts % num_shares > 0
        return is_uneven, max(excess, 0), splits_axis, -small.num_hosts, -small.pipeline

    if plan.synchronization.uses_servers:  # each host pushes its shard, as a worker of its own
        full = HostLayout(data=full.num_hosts)
        site_axis = "data"
    sizes = (range(min(size, 2), min(size, MAX_HOSTS) + 1) for size in full)
    return min(map(HostLayout._make, product(*sizes)), key=rank)


def count_expert_hosts(plan: ResolvedPlan, full: HostLayout) -> int:
    """Return the hosts that an EP group spans at full size."""
    return _count_spanned_hosts(plan, full, plan.parallelism.expert)


def _count_spanned_hosts(plan: ResolvedPlan, full: HostLayout, num_replicas: int) -> int:
    if plan.synchronization.spec.has_independent_workers:
        return 1
    return max(num_replicas * full.data * full.context // plan.parallelism.num_replicas, 1)


def shrink_parallelism(plan: ResolvedPlan, full: HostLayout, small: HostLayout) -> dict[str, Any]:
    """Return the keys of `[parallelism]` that decide the traffic between hosts."""
    parallelism = plan.parallelism
    num_replicas = small.data * small.context

    def shrink_group(size: int) -> int:
        """Keep a group of replicas within one host, over all hosts, or over some of them."""
        num_hosts = _count_spanned_hosts(plan, full, size)
        if 1 < num_hosts == full.data * full.context:
            return num_replicas
        sizes = range(1, min(num_hosts, max(num_replicas // 2, 2)) + 1)
        return max(size for size in sizes if num_replicas % size == 0)

    keys: dict[str, Any] = {name: size for name, size in small._asdict().items() if size > 1}
    keys.pop("data", None)
    if (ep_size := shrink_group(parallelism.expert)) > 1:
        keys["expert"] = ep_size
    if parallelism.zero and (num_shards := shrink_group(parallelism.shard)) > 1:
        keys |= {"zero": parallelism.zero, "shard": num_shards}
    if small.pipeline > 1 and small.data > 1 and len(list_site_shares(plan)) > 1:
        axis = find_site_axis(plan, full)  # the reduced plan has the default rank order
        if axis == "data":
            keys["site_axis"] = axis

    # Keep the options of each kind of parallelism that crosses hosts.
    kept: set[str] = set()
    if "zero" in keys:
        kept |= {"zero", "reshard", "reduce_each", "overlap_gather", "prefetch"}
    if small.pipeline > 1:
        kept |= {"schedule", "virtual_stages", "overlap_sends"}
    if small.tensor > 1:
        kept.add("sequence")
    if small.context > 1:
        kept.add("context_method")
    keys |= parallelism.model_dump(include=kept, exclude_defaults=True)
    if "virtual_stages" in keys:
        keys["virtual_stages"] = 2
    return keys


def measure_cables(
    plan: ResolvedPlan, cluster: ClusterSection, layout: HostLayout
) -> tuple[int, float]:
    """Return the cables that a host's messages use at once, and the hops that each one takes."""
    routed = build_routed_network(one_site(cluster))
    sync = plan.synchronization
    network = routed.network
    num_peers = max(layout.tensor, layout.context, layout.data) - 1
    is_spread = resolve_algorithm(plan) == FASTEST_ALGORITHM and sync.scheme != "gossip"
    is_direct = network.num_links and not network.num_switches
    if not (is_direct and num_peers and (is_spread or sync.uses_servers)):
        return 1, 1.0
    pairs = [(0, host) for host in range(1, routed.num_endpoints)] or [(0, 0)]
    hops = max(routed.routes(pairs).fraction.sum() / len(pairs), 1) if sync.uses_servers else 1
    return min(round(network.num_links / network.num_hosts), num_peers), hops


def shrink_network(plan: ResolvedPlan, num_hosts: int) -> dict[str, Any]:
    """Return the topology's keys for `num_hosts` at one site."""
    if num_hosts == 1:
        return {}
    cluster = one_site(plan.cluster)
    network = cluster.network
    sync = plan.synchronization
    has_own_uplinks = sync.bandwidth and not sync.groups
    if network is None or network.topology == "switch" or has_own_uplinks:
        return {"topology": "star"}
    keys = network.model_dump(exclude_unset=True, exclude_none=True, exclude={*NIC_KEYS})
    if network.has_own_graph:  # only a function has smaller instances; stated rates do not scale
        fits = num_hosts == cluster.nodes or getattr(network.topology, "function", None)
        if not fits or load_own_graph(network).bandwidth.max() > 1:
            return {"topology": "star"}
    if num_hosts != cluster.nodes:
        keys = {name: keys[name] for name in keys.keys() & {*_SIZE_FREE_KEYS, "failed", "degraded"}}
        if network.degree:
            keys["degree"] = min(network.degree, num_hosts // 2)
        if network.placement == "rank":
            keys["placement"] = "rank"
    if network.topology == "rail-optimized":
        num_groups = resolve_topology_parameters(cluster, network)["groups"]
        if "hosts_per_leaf" not in keys:
            keys["groups"] = min(num_groups, max(num_hosts // 2, 1))
    if network.multipath == "split" and not network.names_cables:
        keys |= _SINGLE_UPLINKS.get(network.topology, {})
    return keys
