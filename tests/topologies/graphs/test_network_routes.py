"""Multipath, single-path and dimension-order routing, with and without failures."""

from collections import defaultdict
from dataclasses import replace
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest

from rehearsal.topologies.graphs import GraphError, PartitionError, build_topology, compute_routes
from rehearsal.topologies.graphs.route_table import Routes

LINK = {"bandwidth": 12.5e9, "latency": 5e-7}
RAILS = {"servers": 4, "rails": 2, "spines": 2}
RAILS |= {"fabric_bandwidth": 9e11, "fabric_latency": 1e-7}
FAMILIES = [
    ("ring", {"hosts": 6}),
    ("wheel", {"hosts": 7}),
    ("random", {"hosts": 9, "probability": 0.35}),
    ("torus", {"shape": [4, 4]}),
    ("hypercube", {"dimension": 3}),
    ("fat-tree", {"k": 4}),
    ("leaf-spine", {"leaves": 3, "hosts_per_leaf": 2, "spines": 2}),
    ("rail-optimized", RAILS),
    ("dragonfly", {"a": 2, "h": 1, "p": 2, "g": 3}),
]
parametrize_families = pytest.mark.parametrize(("family", "parameters"), FAMILIES)


def all_pairs(network):
    hosts = range(network.num_hosts)
    return [(a, b) for a in hosts for b in hosts]


def fractions_by_networkx(network, a, b):
    """Return the link fractions of an even split over NetworkX's shortest paths."""
    edges = zip(network.source.tolist(), network.target.tolist(), strict=True)
    graph = nx.DiGraph(edges)
    paths = list(nx.all_shortest_paths(graph, a, b))
    fractions = defaultdict(float)
    for path in paths:
        for hop in pairwise(path):
            fractions[network.links_between(*hop)[0]] += 1 / len(paths)
    return dict(fractions)


def route_fractions(routes: Routes, pair):
    links, fractions = routes.for_pair(pair)
    return dict(zip(links.tolist(), fractions.tolist(), strict=True))


def net_outflow(network, routes, pair):
    """Return each node's outflow minus its inflow."""
    links, fractions = routes.for_pair(pair)
    outflow = np.bincount(network.source[links], fractions, network.num_nodes)
    return outflow - np.bincount(network.target[links], fractions, network.num_nodes)


@parametrize_families
def test_split_routing_divides_traffic_evenly_over_all_shortest_paths(family, parameters):
    network = build_topology(family, **parameters, **LINK)
    pairs = all_pairs(network)
    routes = compute_routes(network, pairs)
    for pair, (a, b) in enumerate(pairs):
        if family == "rail-optimized" and (a - b) % parameters["rails"]:
            continue  # the next test covers a change of rails
        expected = fractions_by_networkx(network, a, b) if a != b else {}
        assert route_fractions(routes, pair) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(
    ("spines", "vertices"),
    [(1, {"leaf 0.0", "spine 0", "leaf 0.1"}), (0, {"server 0", "host 0.1", "leaf 0.1"})],
)
def test_network_changes_rails_at_a_spine_or_else_in_the_senders_server(spines, vertices):
    rails = build_topology("rail-optimized", **RAILS | {"spines": spines}, **LINK)
    links = compute_routes(rails, [(0, 3)]).link
    assert {rails.labels[node] for node in rails.target[links]} == {*vertices, "host 1.1"}


@parametrize_families
@pytest.mark.parametrize("spread", ["one", "split", "hashed"])
def test_routes_conserve_flow(family, parameters, spread):
    network = build_topology(family, **parameters, **LINK)
    pairs = all_pairs(network)
    routes = compute_routes(network, pairs, spread=spread, seed=3)
    for pair, (a, b) in enumerate(pairs):
        expected = np.zeros(network.num_nodes)
        expected[a] += 1
        expected[b] -= 1
        assert net_outflow(network, routes, pair) == pytest.approx(expected, abs=1e-12)


@parametrize_families
@pytest.mark.parametrize("spread", ["one", "hashed"])
def test_single_path_routing_takes_one_of_the_shortest_paths(family, parameters, spread):
    network = build_topology(family, **parameters, **LINK)
    pairs = all_pairs(network)
    split, routes = compute_routes(network, pairs), compute_routes(network, pairs, spread=spread)
    for pair in range(len(pairs)):
        links, fractions = routes.for_pair(pair)
        assert np.all(fractions == 1)
        assert set(links) <= set(split.for_pair(pair)[0])
        assert len(links) == pytest.approx(split.for_pair(pair)[1].sum())


def test_single_path_routing_breaks_ties_by_latency():
    rails = replace(build_topology("rail-optimized", **RAILS, **LINK), layout=None)
    links, _ = compute_routes(rails, [(0, 3)], spread="one").for_pair(0)
    # Two links inside a server and two of the rail, rather than over a spine.
    assert sorted(rails.latency[links]) == [1e-7, 1e-7, 5e-7, 5e-7]
    assert compute_routes(rails, [(0, 3)], spread="one").latency == pytest.approx(1.2e-6)


def test_ecmp_depends_on_seed_and_uses_many_core_switches():
    network = build_topology("fat-tree", k=8, **LINK)
    pairs = [(host, 127 - host) for host in range(64)]
    routes, same_seed = (compute_routes(network, pairs, spread="hashed", seed=1) for _ in range(2))
    assert np.array_equal(routes.link, same_seed.link)
    other_seed = compute_routes(network, pairs, spread="hashed", seed=2)
    assert not np.array_equal(routes.link, other_seed.link)
    cores = set(network.target[routes.link]) & set(range(192, 208))
    assert len(cores) > 8


@pytest.mark.parametrize("spread", ["one", "split", "hashed"])
def test_up_down_equals_shortest_paths_on_healthy_fat_tree(spread):
    network = build_topology("fat-tree", k=4, **LINK)
    pairs = all_pairs(network)
    up_down = compute_routes(network, pairs, paths="up-down", spread=spread)
    shortest = compute_routes(network, pairs, spread=spread)
    assert np.array_equal(up_down.offsets, shortest.offsets)
    if spread != "hashed":
        assert np.array_equal(up_down.link, shortest.link)
        assert up_down.fraction == pytest.approx(shortest.fraction, rel=1e-12)


def test_up_down_never_ascends_after_descending():
    network = build_topology("leaf-spine", leaves=3, hosts_per_leaf=1, spines=2, **LINK)
    leaf, spine = 3, 6
    # Leaf 0 keeps only spine 0 and leaf 1 only spine 1, so their path needs leaf 2.
    failed = [
        *(network.links_between(leaf, spine + 1) + network.links_between(7, leaf)),
        *(network.links_between(leaf + 1, spine) + network.links_between(6, leaf + 1)),
    ]
    links, _ = compute_routes(network, [(0, 1)], failed=failed, spread="one").for_pair(0)
    assert len(links) == 6
    with pytest.raises(PartitionError, match="host 0 cannot reach host 1 over") as caught:
        compute_routes(network, [(0, 1)], paths="up-down", failed=failed)
    assert caught.value.isolated_hosts == (0,)


def test_failed_links_cause_detour_or_partition():
    network = build_topology("ring", hosts=6, **LINK)
    first_link = network.links_between(0, 1)
    links, _ = compute_routes(network, [(0, 1)], failed=first_link).for_pair(0)
    assert len(links) == 5
    failed_links = {*first_link, first_link[0] ^ 1}
    second_link = network.links_between(2, 3)
    failed_links |= {*second_link, second_link[0] ^ 1}
    with pytest.raises(PartitionError, match=r"host 1, host 2 cannot reach") as caught:
        compute_routes(network, [(0, 1)], failed=failed_links)
    assert caught.value.isolated_hosts == (1, 2)
    # Pairs on one side of the cut still have their route.
    assert len(compute_routes(network, [(1, 2), (0, 4)], failed=failed_links).link) == 3


@pytest.mark.parametrize(
    ("family", "parameters"),
    [
        ("torus", {"shape": [4, 5]}),
        ("torus", {"shape": [2, 3, 4]}),
        ("mesh", {"shape": [3, 4]}),
        ("hypercube", {"dimension": 4}),
    ],
)
def test_dimension_order_is_shortest_and_visits_axes_in_order(family, parameters):
    network = build_topology(family, **parameters, **LINK)
    pairs = all_pairs(network)
    routes = compute_routes(network, pairs, paths="dimension-order", spread="one")
    shortest = compute_routes(network, pairs, spread="one")
    assert np.array_equal(routes.offsets, shortest.offsets)
    coords = np.stack(np.unravel_index(np.arange(network.num_hosts), network.shape), 1)
    for pair, (a, _) in enumerate(pairs):
        links = list(routes.for_pair(pair)[0])
        node, axes = a, []
        while links:
            (link,) = (candidate for candidate in links if network.source[candidate] == node)
            links.remove(link)
            next_node = network.target[link]
            axes.append(int(np.flatnonzero(coords[node] != coords[next_node])[0]))
            node = next_node
        assert axes == sorted(axes)


def test_dimension_order_detours_around_failed_link():
    network = build_topology("torus", shape=[4, 4], **LINK)
    failed = network.links_between(0, 1)
    for spread in ("one", "hashed", "split"):
        routes = compute_routes(
            network, [(0, 1), (0, 4)], paths="dimension-order", spread=spread, failed=failed
        )
        assert [routes.for_pair(pair)[1].sum() for pair in (0, 1)] == pytest.approx([3, 1])
        assert not np.isin(routes.link, failed).any()


def all_to_all_loads(network, **options):
    return compute_routes(network, all_pairs(network), **options).link_loads(1, network.num_links)


@pytest.mark.parametrize("shape", [[4, 4], [6], [4, 6], [2, 4, 3], [4, 4, 4]])
def test_dimension_order_splits_ties_on_a_torus_as_shortest_paths_do(shape):
    network = build_topology("torus", shape=shape, **LINK)
    loads = all_to_all_loads(network, paths="dimension-order")
    assert loads == pytest.approx(all_to_all_loads(network, paths="shortest"))


def test_single_paths_on_a_torus_take_both_ways_on_ties():
    network = build_topology("torus", shape=[4, 4], **LINK)
    assert set(all_to_all_loads(network, paths="dimension-order", spread="one")) == {8}
    hashed = [
        all_to_all_loads(network, paths="dimension-order", spread="hashed", seed=seed)
        for seed in range(32)
    ]
    assert not np.array_equal(*hashed[:2])
    assert np.mean(hashed, 0) == pytest.approx(8, abs=1)


def test_link_load_is_sum_of_traffic_of_host_pairs_that_cross_it():
    network = build_topology("star", hosts=4, **LINK)
    routes = compute_routes(network, [(0, 3), (1, 3), (2, 2)])
    load = routes.link_loads([1.0, 2.0, 4.0], network.num_links)
    assert load[network.links_between(4, 3)[0]] == 3.0
    assert load.sum() == 6.0
    assert routes.latency.tolist() == [1e-6, 1e-6, 0.0]


@pytest.mark.parametrize(
    ("pairs", "options", "message"),
    [
        ([(0, 9)], {}, "host indices are 0 to 3"),
        ([(0, 1)], {"failed": [99]}, "link indices are 0 to 7"),
        ([(0, 1)], {"paths": "up-down"}, "requires switch tiers"),
        ([(0, 1)], {"paths": "longest"}, "allowed paths: shortest"),
        ([(0, 1)], {"spread": "most"}, "one, split, hashed"),
    ],
)
def test_invalid_routing_arguments_are_rejected(pairs, options, message):
    network = build_topology("ring", hosts=4, **LINK)
    with pytest.raises(GraphError, match=message):
        compute_routes(network, pairs, **options)


def test_dimension_order_requires_a_grid():
    network = build_topology("ring", hosts=4, **LINK)
    with pytest.raises(GraphError, match="requires a torus or mesh"):
        compute_routes(network, [(0, 1)], paths="dimension-order")
