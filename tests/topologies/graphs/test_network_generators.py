"""Sizes, theoretical metrics and argument errors of every network family."""

import inspect
import math

import networkx as nx
import numpy as np
import pytest

from rehearsal.topologies.graphs import GraphError, build_topology
from rehearsal.topologies.graphs.topology_metrics import (
    _iter_all_halves,
    compute_metrics,
    cut_bandwidth,
    find_bisection,
)
from rehearsal.topologies.graphs.topology_registry import (
    NETWORK_FAMILIES,
    describe_topologies,
    get_network_parameters,
)

LINK = {"bandwidth": 12.5e9, "latency": 5e-7}
CLOS = {"pods": 4, "leaves_per_pod": 2, "hosts_per_leaf": 2}
CLOS |= {"spines_per_pod": 2, "cores_per_spine": 1}
RAILS = {"servers": 4, "rails": 2, "spines": 2}
RAILS |= {"fabric_bandwidth": 9e11, "fabric_latency": 1e-7}

# family, parameters: hosts, switches, cables, diameter, bisection in links
CASES = [
    ("ring", {"hosts": 2}, (2, 0, 1, 1, 1)),
    ("ring", {"hosts": 9}, (9, 0, 9, 4, 2)),
    ("wheel", {"hosts": 9}, (9, 0, 16, 2, 6)),
    ("star", {"hosts": 6}, (6, 1, 6, 2, 3)),
    ("full", {"hosts": 7}, (7, 0, 21, 1, 12)),
    ("torus", {"shape": [4, 4]}, (16, 0, 32, 4, 8)),
    ("torus", {"shape": [4, 4, 2]}, (32, 0, 80, 5, 16)),
    ("torus", {"shape": [2, 2]}, (4, 0, 4, 2, 2)),
    ("mesh", {"shape": [4, 3]}, (12, 0, 17, 5, 3)),
    ("mesh", {"shape": [3, 3]}, (9, 0, 12, 4, 4)),
    ("hypercube", {"dimension": 4}, (16, 0, 32, 4, 8)),
    ("fat-tree", {"k": 4}, (16, 20, 48, 6, 8)),
    ("clos", CLOS | {"core_oversubscription": 2.0}, (16, 18, 40, 6, 4)),
    (
        "leaf-spine",
        {"leaves": 4, "hosts_per_leaf": 4, "spines": 2, "oversubscription": 4.0},
        (16, 6, 24, 4, 2),
    ),
    ("dragonfly", {"a": 2, "h": 1, "p": 2, "g": 3}, (12, 6, 18, 5, None)),
    ("rail-optimized", RAILS, (8, 8, 20, 4, None)),
    ("random-regular", {"hosts": 12, "degree": 3}, (12, 0, 18, None, None)),
    ("random", {"hosts": 3, "probability": 1.0}, (3, 0, 3, 1, 2)),
]


@pytest.mark.parametrize(("family", "parameters", "expected"), CASES)
def test_size_diameter_and_bisection_match_theory(family, parameters, expected):
    num_hosts, num_switches, num_cables, diameter, bisection_links = expected
    network = build_topology(family, **parameters, **LINK)
    metrics = compute_metrics(network)
    assert (metrics.num_hosts, metrics.num_switches) == (num_hosts, num_switches)
    assert metrics.num_links == 2 * num_cables
    if diameter is not None:
        assert metrics.diameter == diameter
    if bisection_links is not None:
        expected_bandwidth = bisection_links * LINK["bandwidth"]
        assert metrics.bisection_bandwidth == pytest.approx(expected_bandwidth, rel=1e-12)


@pytest.mark.parametrize(("family", "parameters", "expected"), CASES)
def test_path_lengths_and_connectivity_match_networkx(family, parameters, expected):
    network = build_topology(family, **parameters, **LINK)
    graph = nx.Graph(zip(network.source.tolist(), network.target.tolist(), strict=True))
    assert nx.is_connected(graph)
    assert len(graph) == network.num_nodes == len(network.labels)
    lengths = dict(nx.all_pairs_shortest_path_length(graph))
    hosts = range(network.num_hosts)
    host_distances = [lengths[a][b] for a in hosts for b in hosts if a != b]
    metrics = compute_metrics(network)
    assert metrics.diameter == max(host_distances)
    assert metrics.mean_path_length == pytest.approx(sum(host_distances) / len(host_distances))


@pytest.mark.parametrize(
    ("family", "parameters"),
    [case[:2] for case in CASES if case[2][0] <= 12 or case[0] in {"torus", "clos"}],
)
def test_known_bisection_is_the_minimum_balanced_cut(family, parameters):
    network = build_topology(family, **parameters, **LINK)
    if not network.bisection_half or network.num_hosts > 16:
        return
    assert len(network.bisection_half) == network.num_hosts // 2
    halves = list(_iter_all_halves(network.num_hosts))[:: 1 if len(network.levels) < 1 else 7]
    min_cut = min(cut_bandwidth(network, half) for half in halves)
    assert find_bisection(network).bandwidth <= min_cut * (1 + 1e-12)


def test_links_come_in_reverse_pairs_and_are_read_only():
    network = build_topology("torus", shape=[3, 4], **LINK)
    assert np.array_equal(network.source[::2], network.target[1::2])
    assert np.array_equal(network.target[::2], network.source[1::2])
    assert network.link_name(0) == "host 0 → host 4"
    assert network.links_between(4, 0) == (1,)
    with pytest.raises(ValueError, match="read-only"):
        network.bandwidth[0] = 1.0


@pytest.mark.parametrize(
    ("oversubscription", "core_oversubscription", "expected"), [(1, 1, 1), (2, 1, 2), (2, 3, 6)]
)
def test_clos_oversubscription_is_product_of_leaf_and_core_ratios(
    oversubscription, core_oversubscription, expected
):
    network = build_topology(
        "clos",
        **CLOS,
        oversubscription=oversubscription,
        core_oversubscription=core_oversubscription,
        **LINK,
    )
    metrics = compute_metrics(network)
    assert metrics.oversubscription == pytest.approx(expected)
    full_bisection = network.num_hosts / 2 * LINK["bandwidth"]
    assert metrics.bisection_bandwidth == pytest.approx(full_bisection / expected)
    assert compute_metrics(build_topology("ring", hosts=4, **LINK)).oversubscription is None


def test_random_graphs_are_reproducible_by_seed():
    sparse = {"hosts": 16, "probability": 0.15, **LINK}
    network, same_seed = (build_topology("random", seed=5, **sparse) for _ in range(2))
    other_seed = build_topology("random", seed=6, **sparse)
    assert np.array_equal(network.source, same_seed.source)
    assert not np.array_equal(network.source, other_seed.source)
    regular = build_topology("random-regular", hosts=20, degree=3, seed=1, **LINK)
    assert np.all(np.bincount(regular.source) == 3)


def test_bisection_of_large_random_graph_is_marked_as_upper_bound():
    network = build_topology("random-regular", hosts=64, degree=4, **LINK)
    cut = find_bisection(network)
    assert not cut.is_exact
    assert cut.method.startswith("upper bound")
    assert len(cut.half) == 32
    assert cut_bandwidth(network, cut.half) == cut.bandwidth
    rank_order_cut = cut_bandwidth(network, range(32))
    assert cut.bandwidth < rank_order_cut


def test_degraded_link_reduces_bisection_bandwidth():
    ring = build_topology("ring", hosts=8, **LINK)
    slow = ring.with_degraded_links({6: 0.5, 7: 0.5})
    assert find_bisection(slow).bandwidth == 1.5 * LINK["bandwidth"]
    assert find_bisection(slow).is_exact
    one_way = build_topology("star", hosts=4, **LINK).with_degraded_links({0: 0.1})
    assert find_bisection(one_way).bandwidth == pytest.approx(1.1 * LINK["bandwidth"])


def test_dragonfly_connects_every_pair_of_groups():
    network = build_topology("dragonfly", a=4, h=2, p=2, g=9, **LINK)
    is_router_link = network.source >= network.num_hosts
    is_router_link &= network.target >= network.num_hosts
    groups = [
        (endpoints[is_router_link] - network.num_hosts) // 4
        for endpoints in (network.source, network.target)
    ]
    pairs = [pair for pair in zip(*groups, strict=True) if pair[0] != pair[1]]
    assert len(pairs) == len(set(pairs)) == 9 * 8
    ports = np.bincount(network.source, minlength=network.num_nodes)
    assert set(ports[network.num_hosts :].tolist()) == {2 + 3 + 2}


def test_topology_listing_has_summary_and_parameters_of_every_family():
    descriptions = describe_topologies()
    assert [row["name"] for row in descriptions] == list(NETWORK_FAMILIES)
    assert all(row["topology"] and row["parameters"] for row in descriptions)
    assert get_network_parameters("ring") == {"hosts": inspect.Parameter.empty}
    random = next(row for row in descriptions if row["name"] == "random")
    assert random["parameters"] == "hosts, probability, seed = 0"


@pytest.mark.parametrize(
    ("family", "parameters", "message"),
    [
        ("tours", {}, "did you mean 'torus'"),
        ("blob", {}, "allowed: ring, wheel"),
        ("ring", {"host": 3}, "it takes hosts"),
        ("ring", {}, "ring needs hosts"),
        ("ring", {"hosts": 1}, "at least 2"),
        ("wheel", {"hosts": 1}, "at least 2"),
        ("star", {"hosts": 1}, "at least 2"),
        ("full", {"hosts": 1}, "at least 2"),
        ("torus", {"shape": []}, "list of positive sizes"),
        ("mesh", {"shape": [0, 4]}, "list of positive sizes"),
        ("hypercube", {"dimension": 0}, "1 to 20"),
        ("fat-tree", {"k": 3}, "even"),
        ("clos", CLOS | {"pods": 0}, "pods must be above 0, got 0"),
        ("leaf-spine", {"leaves": 2, "hosts_per_leaf": 2, "spines": 0}, "spines must"),
        ("dragonfly", {"a": 2, "h": 1, "p": 1, "g": 4}, "at most a · h"),
        ("rail-optimized", RAILS | {"groups": 3, "hosts_per_leaf": 1}, "cannot hold"),
        ("rail-optimized", RAILS | {"groups": 2, "spines": 0}, "at least 1 spine"),
        ("random", {"hosts": 1, "probability": 0.5}, "at least 2"),
        ("random", {"hosts": 5, "probability": 0.0}, "above 0"),
        ("random", {"hosts": 50, "probability": 0.001}, "none of 100 random graphs"),
        ("random-regular", {"hosts": 5, "degree": 3}, "even"),
    ],
)
def test_invalid_network_parameters_are_rejected(family, parameters, message):
    with pytest.raises(GraphError, match=message):
        build_topology(family, **parameters, **LINK)


@pytest.mark.parametrize(("bandwidth", "latency"), [(0.0, 0.0), (math.inf, 0.0), (1.0, -1.0)])
def test_invalid_bandwidth_or_latency_is_rejected(bandwidth, latency):
    with pytest.raises(GraphError, match=r"link (bandwidth|latency) must be"):
        build_topology("ring", hosts=4, bandwidth=bandwidth, latency=latency)


@pytest.mark.parametrize("factors", [{0: 0.0}, {99: 0.5}])
def test_degrading_unknown_link_or_by_zero_factor_is_rejected(factors):
    with pytest.raises(GraphError, match="link"):
        build_topology("ring", hosts=4, **LINK).with_degraded_links(factors)
