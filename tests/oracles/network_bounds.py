"""The graph of a plan of `network_plans.py`, and bounds on its step time on that graph.

Nothing here imports the simulator: NetworkX builds the graphs and finds their paths and cuts.
"""

from collections import Counter
from itertools import combinations, count, pairwise, permutations, product
from math import ceil, log2

import networkx as nx
import numpy as np

from tests.oracles import bounds
from tests.oracles.network_plans import count_hosts
from tests.oracles.transfer_bounds import to_rate, to_seconds

PAYLOAD_FRACTION = 0.9  # of the line rate
CABLE_EFFICIENCY = 0.918  # of a graph's cables; between sites, a plan states the payload's rate
RING_PASSES = {"all-reduce": 2, "all-gather": 1, "reduce-scatter": 1}


def build_graph(plan):
    """Return a plan's graph: hosts first, and each cable's `capacity` in units of a NIC's rate."""
    keys = {key.removeprefix("cluster.network."): value for key, value in plan.items()}
    topology = keys["topology"]
    hosts = keys["leaves"] * keys["hosts_per_leaf"] if "leaves" in keys else count_hosts(plan)
    graph = nx.Graph()
    graph.add_nodes_from(range(hosts), kind="host")
    if sites := plan.get("cluster.sites.count"):
        switches = range(hosts, hosts + sites)
        graph.add_nodes_from(switches, kind="switch")
        cables = [(host, switches[host * sites // hosts]) for host in range(hosts)]
        graph.add_edges_from(cables, capacity=1)
        line_rate = to_rate(plan["cluster.sites.bandwidth"]) / CABLE_EFFICIENCY
        capacity = line_rate / to_rate(keys["bandwidth"])
        latency = plan["cluster.sites.latency"]
        graph.add_edges_from(combinations(switches, 2), capacity=capacity, latency=latency)
    elif topology == "star":
        graph.add_node(hosts, kind="switch")
        graph.add_edges_from(((host, hosts) for host in range(hosts)), capacity=1)
    elif topology == "leaf-spine":
        leaves = range(hosts, hosts + keys["leaves"])
        spines = range(leaves.stop, leaves.stop + keys["spines"])
        graph.add_nodes_from([*leaves, *spines], kind="switch")
        size = keys["hosts_per_leaf"]
        graph.add_edges_from(((host, leaves[host // size]) for host in range(hosts)), capacity=1)
        uplink = size / (len(spines) * keys["oversubscription"])
        graph.add_edges_from(product(leaves, spines), capacity=uplink)
    else:
        graph.add_edges_from(_build_switchless(keys, hosts).edges, capacity=1)
    return graph


def _build_switchless(keys, hosts):
    fixed = {"ring": nx.cycle_graph, "wheel": nx.wheel_graph, "full": nx.complete_graph}
    if keys["topology"] in fixed:
        return fixed[keys["topology"]](hosts)
    if keys["topology"] == "torus":
        grid = nx.grid_2d_graph(*keys["shape"], periodic=True)
        return nx.convert_node_labels_to_integers(grid, ordering="sorted")
    # A stated seed must keep its graph, so this repeats the draw that releases have made.
    for attempt in count():
        rng = np.random.default_rng([keys["seed"], attempt])
        if "degree" in keys:
            graph = nx.random_regular_graph(keys["degree"], hosts, seed=rng)
        else:
            graph = nx.empty_graph(hosts)
            pairs = combinations(range(hosts), 2)
            graph.add_edges_from(pair for pair in pairs if rng.random() < keys["probability"])
        if nx.is_connected(graph):
            return graph
    raise AssertionError


def list_hosts(graph):
    return [vertex for vertex, kind in graph.nodes(data="kind") if kind == "host"]


class MinGraphTraffic(bounds.MinNicTraffic):
    """A lower bound on the time of collectives on a graph, wherever their ranks are placed."""

    def __init__(self, plan, graph):
        super().__init__(plan)
        self.graph, self.nodes = graph, plan["cluster.nodes"]
        ports = (graph.degree(host, weight="capacity") for host in list_hosts(graph))
        self.node_rates = sorted((self.link_rate * each for each in ports), reverse=True)
        self.spanning_bytes = Counter()  # by pattern, of the groups with ranks on every host

    def add(self, pattern, ranks, size):
        super().add(pattern, ranks, size)
        ranks_by_node = Counter(rank // self.gpus_per_node for rank in ranks)
        if len(ranks_by_node) == len(self.node_rates) and len(set(ranks_by_node.values())) == 1:
            self.spanning_bytes[pattern] += size * (len(ranks) if pattern == "all-to-all" else 1)

    def seconds(self):
        """Return the largest bound of ports and cuts. At best, busy nodes have the most cables."""
        loads = (max(self.sent[node], self.received[node]) for node in range(self.nodes))
        ports = zip(sorted(loads, reverse=True), self.node_rates, strict=False)
        times = [load / rate for load, rate in ports]
        return max(*times, self.total_bytes / sum(self.node_rates), *self._iter_cut_times())

    def _iter_cut_times(self):
        """Yield the time to cross the cuts around each host's nearest vertices."""
        hosts, sizes = set(list_hosts(self.graph)), self.spanning_bytes
        for source in hosts if sizes else ():
            nearest = list(nx.single_source_shortest_path_length(self.graph, source))
            for inside in (nearest[:end] for end in range(1, len(nearest))):
                share = len(hosts.intersection(inside)) / len(hosts)
                if share < 1:
                    size = sizes["all-reduce"] + share * (1 - share) * sizes["all-to-all"]
                    size += share * sizes["all-gather"] + (1 - share) * sizes["reduce-scatter"]
                    capacity = nx.cut_size(self.graph, inside, weight="capacity")
                    yield size / (capacity * self.link_rate)


def lower_bound_seconds(plan, settings, graph):
    """Return the time that a step's bytes need for the ports and cuts of its graph."""
    return bounds.network_seconds(plan, settings, MinGraphTraffic(plan, graph))


def estimate_by_hand(plan, graph, messages):
    """Return the time of a step's bytes and that of its latencies, as one would estimate them.

    Node k is on host k or where the plan places it. Collectives are rings in rank order, and a
    message takes one shortest path. All groups of a kind send at once, and one kind after another.
    `messages` are the report's rows, of which only the sizes and counts are read.
    """
    hosts = plan.get("cluster.network.placement")
    if isinstance(hosts, list):
        graph = nx.relabel_nodes(graph, {host: node for node, host in enumerate(hosts)})
    paths = dict(nx.all_pairs_shortest_path(graph))
    rate = PAYLOAD_FRACTION * to_rate(plan["cluster.network.bandwidth"])
    latency = to_seconds(plan["cluster.network.latency"])
    route_latency = longest_route_seconds(plan, graph)
    latency += route_latency
    has_ring_slots = runs_nccl(plan) and "roce" in plan["cluster.network.link"]
    transfer_time = latency_time = 0.0
    for row in messages:
        loads = Counter()
        for source, target, share in _iter_flows(plan, graph, row):
            for link in pairwise(paths[source][target]):
                loads[link] += share / graph.edges[link]["capacity"]
        if loads:
            transfer_time += row["count"] * row["bytes"] * max(loads.values()) / rate
            latency_time += row["count"] * 2 * min(row["ranks"], len(graph)) * latency
            # Over RDMA, NCCL's ring has two steps in flight, so those within a node wait too.
            if has_ring_slots and row["algorithm"] == "ring":
                latency_time += row["count"] * 2 * max(row["ranks"] - len(graph), 0) * route_latency
    stages = plan.get("parallelism.pipeline", 1)
    fill = 2 - 1 / stages  # (m + p - 1) / m, with at least as many micro-batches as stages
    return fill * transfer_time, fill * latency_time


def long_hop_seconds(plan):
    """Return the latency of the link between sites, or else of a cable."""
    latency = plan.get("cluster.sites.latency") or plan.get("cluster.network.hop_latency", "0 s")
    return to_seconds(latency)


def longest_route_seconds(plan, graph):
    hops = 1 if "cluster.sites.count" in plan else nx.diameter(graph)
    return hops * long_hop_seconds(plan)


def _count_places(plan, row):
    """Return the most sites, or nodes if there are none, that a group of a row spans."""
    world = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
    places = plan.get("cluster.sites.count", plan["cluster.nodes"])
    groups = _list_groups(plan, row)
    return max(len({rank * places // world for rank in group}) for group in groups)


def window_bound_seconds(plan, messages, window):
    """Return the time that a step's rings and pipeline sends need with `window` bytes in flight.

    A ring has two connections to the next node, and a stage has one in each direction.
    """
    sizes = [0.0]
    for row in messages:
        if row["algorithm"] == "ring" and row["op"] in RING_PASSES:
            share = RING_PASSES[row["op"]] * (1 - 1 / row["ranks"])
        elif row["op"] == "send" and row["axis"] == "pipeline":
            share = 1
        else:
            continue
        if "each_s" in row:  # each rank of a worker sends its part
            world = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
            share *= plan["synchronization.workers"] / world
        if _count_places(plan, row) > 1:
            sizes.append(row["count"] * row["bytes"] * share / 2)
    return max(sizes) / window * 2 * long_hop_seconds(plan)


def count_serial_routes(plan, messages):
    """Return the most long routes that can lie on the critical path of a step."""
    stages = plan.get("parallelism.pipeline", 1)
    is_gpipe = plan.get("parallelism.schedule") == "gpipe"
    total = 2 * (stages - 1)
    for row in messages:
        if row["op"] == "send" and is_gpipe and plan["parallelism.overlap_sends"]:
            continue  # no pass waits for a reply, so only the first micro-batch counts
        # The path may run through the same message of every stage.
        total += min(stages, 4) * row["count"] * _count_routes_of_message(plan, row)
    return total


def _count_routes_of_message(plan, row):
    if row["op"] in {"push", "pull"}:
        # Each bucket is a request, and a server acknowledges a push. A run's row has all buckets.
        buckets = plan.get("model.layers", 2) + 1 if "each_s" in row else 1
        return 2 * buckets if row["op"] == "push" else buckets
    if row["op"] in {"send", "neighbour-exchange"}:
        return 1
    if row["algorithm"] in {"double-binary-tree", "tree", "halving-doubling", "recursive-doubling"}:
        return 2 * (ceil(log2(row["ranks"])) + 1)
    passes = RING_PASSES.get(row["op"], 1)
    # Data enters each place once per pass. NCCL also has a window of two steps per round trip.
    if row["algorithm"] == "ring" and not runs_nccl(plan):
        return passes * min(row["ranks"], plan.get("cluster.sites.count", plan["cluster.nodes"]))
    return passes * row["ranks"]


def runs_nccl(plan):
    """Return whether a plan's collectives are NCCL's, and not the user's own sends."""
    names = {"auto", "library", "library-fastest", "ring", "double-binary-tree", "nvls-tree"}
    return plan.get("synchronization.algorithm", "auto") in {*names, "in-network"}


def _iter_flows(plan, graph, row):
    """Yield the source host, target host and share of a row's bytes of each of its flows."""
    nodes, gpus = plan["cluster.nodes"], plan["cluster.gpus_per_node"]
    if row["op"] in {"push", "pull"} and "synchronization.servers" not in plan:
        row = row | {"op": "send"}  # elastic averaging with neighbors
    if row["op"] in {"push", "pull"}:
        servers, hosts = plan["synchronization.servers"], count_hosts(plan)
        # Each worker pushes its own gradients; in a synchronous step, each node.
        senders = max(plan.get("synchronization.workers", nodes), nodes)
        share = 1 / servers * min(plan.get("synchronization.workers", nodes) / nodes, 1)
        for sender, server in product(range(senders), range(servers)):
            host = nodes + server if hosts > nodes else server * nodes // servers
            yield sender * nodes // senders, host, share
        return
    for group in _list_groups(plan, row):
        size, ring = len(group), list(pairwise([*group, group[0]]))
        if row["op"] == "send" and "each_s" in row:
            pairs = _list_neighbors(plan, graph, group)
            share = size / max(len(pairs), 1)  # the row counts the messages of a mean worker
            if plan.get("synchronization.exchange") == "sgp":
                share = 1  # one whole message per step, so a worker's other cables idle
            share /= nodes * gpus // size  # each rank of a worker sends its part
        elif row["op"] == "send":
            pairs, share = ring, 1
        elif row["op"] == "all-to-all":
            pairs, share = permutations(group, 2), 1 / size
        else:
            passes = {"all-reduce": 2}.get(row["op"], 1)
            pairs, share = ring, 1 if row["op"] == "neighbour-exchange" else passes * (1 - 1 / size)
            share /= nodes * gpus // plan["synchronization.workers"] if "each_s" in row else 1
        yield from ((source // gpus, target // gpus, share) for source, target in pairs)


def _list_neighbors(plan, graph, ranks):
    """Return the pairs of ranks, one of each worker, that gossip."""
    size, gpus = len(ranks), plan["cluster.gpus_per_node"]
    neighbors = plan.get("synchronization.neighbors", "ring")
    if neighbors == "topology" and size == plan["cluster.nodes"] == len(graph):
        return [(a, b) for a, b in permutations(ranks, 2) if graph.has_edge(a // gpus, b // gpus)]
    distances = {"ring": {1}, "exponential": {2**k for k in range(size.bit_length())}}
    allowed = distances.get(neighbors, range(size))
    pairs = permutations(range(size), 2)
    return [
        (ranks[a], ranks[b]) for a, b in pairs if min((b - a) % size, (a - b) % size) in allowed
    ]


def _list_groups(plan, row):
    """Return the ranks of all groups that send a row's message."""
    world, size = plan["cluster.nodes"] * plan["cluster.gpus_per_node"], row["ranks"]
    worker = world // plan.get("synchronization.workers", 1)
    stage = worker // plan.get("parallelism.pipeline", 1)
    if "each_s" in row:
        size, stride = world // worker if row["op"] == "send" else size, worker
    elif row["axis"] == "pipeline" or row["op"] == "send":
        size, stride = worker // stage, stage
    elif row["axis"] == "tensor":
        stride = 1
    elif row["axis"] in {"context", "expert", "shard"}:
        stride = plan.get("parallelism.tensor", 1)
    else:  # the outermost axis of a stage, or all of its ranks
        stride = max(stage // size, 1)
    span = size * stride
    firsts = (block + offset for block in range(0, world, span) for offset in range(stride))
    return [range(first, first + span, stride) for first in firsts if first + span - stride < world]
