"""The plan in which workers that share an NVLink domain also share a node."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.planning.hardware.nvlink_domains import (
    nodes_per_domain,
    with_domains_as_nodes,
)
from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import list_fixed_sizes
from rehearsal.units import format_exact_quantity


def merge_domains(plan: Plan) -> Plan | None:
    """Return a plan with one node per NVLink domain, if its workers exchange within domains.

    Parameter servers run on the hosts, so their traffic takes the NICs in any case.
    """
    cluster = plan.cluster
    sync = plan.synchronization
    num_hosts = nodes_per_domain(cluster)
    if num_hosts == 1 or not sync.spec.has_independent_workers or sync.uses_servers:
        return None
    # These describe single hosts.
    if cluster.sites or cluster.has_unequal_nodes or one_site(cluster).has_graph:
        return None
    workers = even_worker_layout(cluster, sync.workers or plan.parallelism.data)
    domain_size = num_hosts * cluster.gpus_per_node
    workers_per_domain, rest = divmod(domain_size, workers.devices_per_worker)
    if workers_per_domain < 2 or rest or cluster.nodes % num_hosts:
        return None
    merged = with_domains_as_nodes(cluster)
    changes: dict[str, Any] = {
        **list_fixed_sizes(plan),
        "cluster.groups": None,  # their nodes are equal
        "cluster.stragglers": None,
        "cluster.device": cluster.device,
        "cluster.nodes": merged.nodes,
        "cluster.gpus_per_node": merged.gpus_per_node,
        "cluster.nvlink_domain": None,
        "cluster.read_rate": cluster.read_rate and num_hosts * cluster.read_rate,
    }
    if network := merged.network:
        rates = {
            f"{max(round(num_nodes), 2)}": format_exact_quantity(rate, "B/s")
            for num_nodes, rate in network.bus_bandwidth or ()
        }
        changes["cluster.network.nics_per_node"] = network.nics_per_node
        changes["cluster.network.bus_bandwidth"] = rates or None
    return plan.replace(changes)
