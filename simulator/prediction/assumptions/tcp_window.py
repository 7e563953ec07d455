"""The assumption about TCP's window, where a long latency makes it a limit."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sites import locate_cluster_sites
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.pricing.measured_rates import load_cluster_profile
from rehearsal.simulator.pricing.transport import connection_bandwidth
from rehearsal.topologies.units import Seconds, format_memory

_KEY = "cluster.network.sockets"


def iter_tcp_window(*plans: Plan | CollectivePlan | None) -> Iterator[Assumption]:
    """Yield the default of one socket once, if its window is slower than the NIC in any plan."""
    for plan in plans:
        network = plan.cluster.network if plan else None
        if not (plan and network) or network.sockets or plan.cluster.nodes == 1:
            continue
        cluster = plan.build_cluster()
        if not (link := cluster.network).uses_sockets:
            continue
        profile = load_cluster_profile(plan.cluster)
        if connection_bandwidth(link, profile, _find_longest_latency(plan)) < link.socket_rate:
            window = f"a TCP window of {format_memory(link.send_buffer, 1)} per round trip"
            yield Assumption(_KEY, 1, "hardware", f"one socket per connection: {window}")
            return


def describe_tcp_window(*plans: Plan | CollectivePlan | None) -> list[str]:
    """Describe that assumption with its key, for reports that predict no alternative."""
    return [f"{each.description} ({each.key})" for each in iter_tcp_window(*plans)]


def _find_longest_latency(plan: Plan | CollectivePlan) -> Seconds:
    """Return the longest latency of a hop, between sites or between workers."""
    network, sites = plan.cluster.network, locate_cluster_sites(plan.cluster)
    assert network
    latency = network.hop_latency
    if network.has_own_graph:
        from rehearsal.simulator.planning.cluster_graph import load_own_graph  # noqa: PLC0415 - NumPy

        latency = float(load_own_graph(network).latency.max(initial=0))
    between_workers = plan.synchronization.latency if isinstance(plan, Plan) else None
    return max(latency, sites.latency if sites else 0.0, between_workers or 0.0)
