"""A site sums first, as a node does, whether a table or a graph describes it."""

from itertools import combinations

import networkx as nx
import pytest

from rehearsal import simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.planning.network.unseen_links import has_several_sites
from tests.oracles.network_bounds import CABLE_EFFICIENCY
from tests.oracles.simulator_access import collective_json, load_short_keys
from tests.oracles.transfer_bounds import GBIT

DDP = {"model.name": "gpt2-large", "batch.global": 16, "batch.micro": 1, "zero": 0, "nodes": 16}
DDP |= {"device": "a100", "gpus_per_node": 1, "network.link": "roce-100", "algorithm": "fastest"}
SITES = {"sites.count": 4, "sites.bandwidth": "1 Gbit/s", "sites.latency": "1 ms"}
# SHARP needs one tree of switches, which three sites with direct links are not.
ALGORITHMS = [
    key
    for key, algorithm in COLLECTIVE_ALGORITHMS.items()
    if key[0] in {"all-reduce", "all-gather", "reduce-scatter", "broadcast", "all-to-all"}
    and not algorithm.is_in_switch
]


def step_time(plan):
    return simulate(load_short_keys(plan)).step_time_s


def test_four_sites_of_four_nodes_take_as_long_as_four_nodes():
    single_nodes = step_time(DDP | SITES | {"nodes": 4, "batch.global": 4})
    assert step_time(DDP | SITES) == pytest.approx(single_nodes, rel=0.05)
    assert step_time(DDP | SITES | {"algorithm": "auto"}) > 1.4 * single_nodes


@pytest.mark.parametrize(
    ("pattern", "passes", "nodes"),
    [
        ("all-reduce", 2, [2] * 3),
        ("all-reduce", 2, [2] * 8),
        ("all-reduce", 2, [3, 1, 2, 5]),
        ("all-gather", 1, [2] * 4),
        ("reduce-scatter", 1, [1] * 5),
    ],
)
def test_each_link_carries_one_sites_share_per_pass(pattern, passes, nodes):
    plan = {"collective.pattern": pattern, "collective.size": "1 GB", "cluster.device": "h100"}
    plan |= {"collective.algorithm": "fastest"}
    plan |= {"cluster.nodes": sum(nodes), "cluster.gpus_per_node": 4}
    plan |= {"cluster.sites.nodes": nodes, "cluster.sites.bandwidth": "1 Gbit/s"}
    time = collective_json(plan | {"cluster.sites.latency": "50 ms"})["collective_time_s"]
    assert time == pytest.approx(passes * (1e9 / len(nodes) / GBIT + 0.05), rel=0.02)


@pytest.mark.parametrize(("pattern", "algorithm"), [*ALGORITHMS, ("all-reduce", "fastest")])
def test_sites_equal_their_graph_for_every_algorithm(pattern, algorithm):
    plan = {"collective.pattern": pattern, "collective.algorithm": algorithm}
    plan |= {"collective.size": "20 MB", "cluster.device": "a100", "cluster.nodes": 8}
    plan |= {"cluster.gpus_per_node": 2, "cluster.network.link": "roce-10"}
    sites = {"cluster.sites.count": 4, "cluster.sites.latency": "20 ms"}
    sites["cluster.sites.bandwidth"] = f"{CABLE_EFFICIENCY} Gbit/s"
    far = {"bandwidth": "1 Gbit/s", "latency": "20 ms"}
    edges = [[host, 8 + host // 2] for host in range(8)]
    edges += [[*switches, far] for switches in combinations(range(8, 12), 2)]
    nodes = [[vertex, {"kind": "host" if vertex < 8 else "switch"}] for vertex in range(12)]
    graph = {"cluster.network.topology": {"nodes": nodes, "edges": edges}}
    on_sites, on_graph = (collective_json(plan | k)["collective_time_s"] for k in (sites, graph))
    assert on_sites == pytest.approx(on_graph, rel=0.01)


@pytest.mark.parametrize(("latency", "has_sites"), [("10 ms", True), ("1 us", False)])
def test_long_cables_between_switches_divide_a_graph_into_sites(latency, has_sites):
    graph = nx.Graph([(host, 16 + host // 4) for host in range(16)])
    graph.add_edges_from([(leaf, 20) for leaf in range(16, 20)], latency=latency)
    nx.set_node_attributes(graph, dict.fromkeys(range(16, 21), "switch"), "kind")
    assert has_several_sites(load_short_keys(DDP).replace(topology=graph).cluster) == has_sites
