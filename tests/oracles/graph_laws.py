"""Laws for the algorithm that `fastest` selects on a topology graph, through the public API.

    python -m tests.oracles.graph_laws [NODES ...]

The command prints, for every topology, the time of `fastest` over the graph's cut bound and over
that of the best named algorithm, and what one more cable multiplies it by.
"""

import argparse
import json
import sys
from contextlib import suppress
from itertools import product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import networkx as nx

from rehearsal import PlanError, simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.routing.node_bandwidth import get_whole_network

SWITCHLESS = ("ring", "wheel", "random", "random-regular", "full", "torus", "mesh", "hypercube")
SWITCHED = ("star", "fat-tree", "leaf-spine", "clos", "dragonfly")
PATTERNS = ("all-reduce", "all-gather", "reduce-scatter", "broadcast", "all-to-all")
MAX_LOSS_TO_NAMED = 1.02
MAX_LOSS_BY_CABLE = 1.05


def predict(network, nodes, pattern="all-reduce", size=1e9, algorithm="fastest", **cluster):
    """Predict one collective. The links are slow enough that no host limits them."""
    network = {"link": "ethernet-1", **network}
    cluster = {"device": "a100", "nodes": nodes, "gpus_per_node": 1, "network": network, **cluster}
    collective = {"pattern": pattern, "size": f"{size:.0f} B", "algorithm": algorithm}
    return simulate({"collective": collective, "cluster": cluster}).prediction


def loss_to_named(network, nodes, pattern, size, **cluster):
    """Return the time of `fastest` over that of the fastest algorithm that a plan can name."""
    times = []
    for (its_pattern, name), algorithm in COLLECTIVE_ALGORITHMS.items():
        if its_pattern == pattern and not algorithm.is_in_switch:
            with suppress(PlanError):  # it needs a power of two
                times.append(predict(network, nodes, pattern, size, name, **cluster).time_s)
    return predict(network, nodes, pattern, size, **cluster).time_s / min(times)


def build_graph(result):
    """Return the links that a prediction was routed on, with their rates as capacities."""
    network = get_whole_network(result.network.builder.router).network
    graph = nx.DiGraph()
    for source, target, rate in zip(network.source, network.target, network.bandwidth, strict=True):
        known = graph.get_edge_data(int(source), int(target), {"capacity": 0.0})
        graph.add_edge(int(source), int(target), capacity=known["capacity"] + float(rate))
    return graph


def cut_bound(graph, nodes, pattern, size):
    """Return a time that no algorithm can beat, for one rank on each of the first `nodes` hosts.

    A sum or a broadcast must cross every cut once. In the other patterns, each host sends or
    receives all shards but its own. The hosts of an all-reduce send 2 (n - 1) buffers together
    (Patarasuk and Yuan, 2009, from memory), and each block of an all-to-all needs a shortest path.
    """
    ports = [graph.out_degree(host, weight="capacity") for host in range(nodes)]
    if pattern in {"all-reduce", "broadcast"}:
        min_cut = min(nx.maximum_flow_value(graph, 0, host) for host in range(1, nodes))
        return max(size / min_cut, (pattern == "all-reduce") * 2 * (nodes - 1) * size / sum(ports))
    bound = (1 - 1 / nodes) * size / min(ports)
    if pattern == "all-to-all":
        distances = (nx.shortest_path_length(graph, host) for host in range(nodes))
        hops = sum(distance[host] for distance in distances for host in range(nodes))
        bound = max(bound, hops * size / nodes / graph.size(weight="capacity"))
    return bound


def ratio_to_bound(network, nodes, pattern, size=1e9):
    result = predict(network, nodes, pattern, size)
    return result.time_s / cut_bound(build_graph(result), nodes, pattern, size)


def loss_by_cable(network, nodes, pattern, seed, folder):
    """Return the time with one more random cable over the time without it."""
    graph = build_graph(predict(network, nodes, size=1)).to_undirected()
    missing = sorted(nx.non_edges(graph))
    if not missing:
        return 1.0
    times = []
    for edges in (list(graph.edges), [*graph.edges, Random(seed).choice(missing)]):
        path = Path(folder, f"{network['topology']}-{nodes}-{seed}-{len(edges)}.json")
        links = [{"source": source, "target": target} for source, target in edges]
        path.write_text(json.dumps({"nodes": [{"id": i} for i in range(nodes)], "links": links}))
        times.append(predict({"topology": "file", "file": str(path)}, nodes, pattern).time_s)
    return times[1] / times[0]


def iter_lines(topology, node_counts, folder):
    """Yield the range of each ratio over the node counts, one line per pattern."""
    network = {"topology": topology}
    for pattern in PATTERNS:
        ratios = {"bound": [ratio_to_bound(network, nodes, pattern) for nodes in node_counts]}
        if topology in SWITCHLESS:
            by_size, by_seed = product(node_counts, (1e4, 1e9)), product(node_counts, range(3))
            ratios["named"] = [loss_to_named(network, n, pattern, size) for n, size in by_size]
            ratios["cable"] = [loss_by_cable(network, n, pattern, s, folder) for n, s in by_seed]
        cells = (f"{name} {min(each):.2f} to {max(each):.2f}" for name, each in ratios.items())
        yield f"{topology:<16}{pattern:<16}{'   '.join(cells)}\n"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "nodes", metavar="NODES", type=int, nargs="*", default=[4, 6, 8, 16, 27, 64]
    )
    counts = parser.parse_args().nodes
    with TemporaryDirectory() as directory:
        for name in (*SWITCHLESS, *SWITCHED):
            sys.stdout.writelines(iter_lines(name, counts, directory))
            sys.stdout.flush()
