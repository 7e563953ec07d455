"""How much of the simulated pushes, pulls and sends of workers crosses the network.

A worker on a server's node, or beside its neighbour, may exchange far more often than the others,
so the share follows from what each has sent, and not from the number of links.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from statistics import fmean

from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.units import Ratio


def compute_inter_node_share(simulation: WorkerSimulation) -> Ratio:
    """Return the share of the bytes of pushes, pulls and sends that leaves the sender's node."""
    context = simulation.context
    if context.sync.dedicated_servers:
        return 1.0
    if context.inter_worker_cluster.num_nodes == 1:
        return 0.0
    if context.sync.has_central_servers:
        return _compute_server_share(simulation)
    if context.workers_per_port == 1:
        return 1.0
    route_rates = chain.from_iterable(worker.iter_route_rates() for worker in simulation.workers)
    return simulation.links.compute_inter_node_share(route_rates)


def _compute_server_share(simulation: WorkerSimulation) -> Ratio:
    """Return that share for servers on the workers' nodes, whose pushes may have no routes."""
    context = simulation.context
    servers = context.servers
    fraction_by_node: defaultdict[int, Ratio] = defaultdict(float)
    for node, fraction in zip(servers.nodes, servers.shard_fractions, strict=True):
        fraction_by_node[node] += fraction
    shares = []
    traffic = []
    for worker, rates in enumerate(simulation.worker_rates):
        first_node = worker * context.nodes_per_worker // context.workers_per_port
        nodes = range(first_node, first_node + context.nodes_per_worker)
        shares.append(1 - fmean(fraction_by_node[node] for node in nodes))
        traffic.append(rates.sent_bytes_per_s + rates.received_bytes_per_s)
    return fmean(shares, traffic if any(traffic) else None)
