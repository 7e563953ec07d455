"""The search for a ring's host order minimizes link load on every kind of topology."""

import random
from itertools import pairwise, permutations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.network.rail_relays import RelayRouter
from rehearsal.simulator.engines.network.ring_order import (
    RingSearch,
    best_ring_order,
    ring_load,
    snake_positions,
)
from rehearsal.topologies.cluster_graph import ClusterGraph, single_node_network
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy
from rehearsal.topologies.graphs.topology_registry import build_node

LINK = {"bandwidth": 2.0, "latency": 1e-6}
NODE_LINKS = {"adapter_bandwidth": 1.0, "bandwidth": 12.0, "latency": 1e-6}
RAILS = {"spines": 0, "fabric_bandwidth": 20.0, "fabric_latency": 1e-7}
FAMILIES = [
    ("wheel", {"hosts": 12}),
    ("random", {"hosts": 14, "probability": 0.25, "seed": 4}),
    ("random-regular", {"hosts": 12, "degree": 3}),
    ("torus", {"shape": [3, 5]}),
    ("mesh", {"shape": [3, 3]}),
    ("fat-tree", {"k": 4}),
    ("rail-optimized", {"servers": 4, "rails": 4, **RAILS}),
    ("dragonfly", {"a": 2, "h": 1, "p": 2, "g": 3}),
]


def make_router(family, **parameters):
    network = build_topology(family, **parameters, **LINK)
    return RoutedNetwork(network=network, paths=default_path_policy(network))


def shuffled_hosts(num_hosts, seed=0):
    hosts = list(range(num_hosts))
    random.Random(seed).shuffle(hosts)
    return hosts


def make_cluster_topology(family, num_devices, num_nics, num_nodes, **parameters):
    node_options = {"devices": num_devices, "adapters": num_nics, **NODE_LINKS}
    node = build_node(family, **node_options, **parameters)
    if num_nodes == 1:
        return ClusterGraph(inter_node=single_node_network(), node=node)
    network = build_topology("star", hosts=num_nodes, bandwidth=num_nics * 1.0, latency=1e-6)
    return ClusterGraph(inter_node=RoutedNetwork(network=network), node=node)


def test_natural_order_on_a_ring_loads_each_link_once():
    router = make_router("ring", hosts=8)
    assert ring_load(router, range(8)) == 0.5
    assert ring_load(router, [0, 2, 4, 6, 1, 3, 5, 7]) > 0.5


@pytest.mark.parametrize(
    ("family", "parameters"),
    [
        ("wheel", {"hosts": 6}),
        ("random", {"hosts": 6, "probability": 0.4, "seed": 3}),
        ("mesh", {"shape": [2, 3]}),
    ],
)
def test_ring_order_on_a_small_topology_has_the_lowest_load_of_all_permutations(family, parameters):
    router = make_router(family, **parameters)
    best = best_ring_order(router, range(6))
    loads = [ring_load(router, (0, *rest)) for rest in permutations(range(1, 6))]
    assert best.is_optimal
    assert best.load == min(loads)
    assert best.load == ring_load(router, best.hosts)


@settings(derandomize=True, deadline=None, max_examples=40)
@given(st.sampled_from(FAMILIES), st.integers(1, 16), st.integers(0, 99))
def test_best_order_is_never_worse_than_the_initial_order(family, num_hosts, seed):
    router = make_router(family[0], **family[1])
    hosts = shuffled_hosts(router.num_endpoints, seed)[:num_hosts]
    best = best_ring_order(router, hosts)
    assert sorted(hosts) == sorted(best.hosts)
    assert hosts[0] == best.hosts[0]
    assert best.initial_load == ring_load(router, hosts)
    assert best.load == ring_load(router, best.hosts)
    assert best.load <= best.initial_load


@pytest.mark.parametrize("num_hosts", [6, 8, 9, 16, 33, 64, 300])
def test_shuffled_hosts_on_a_ring_topology_are_put_back_in_physical_order(num_hosts):
    router = make_router("ring", hosts=num_hosts)
    best = best_ring_order(router, shuffled_hosts(num_hosts))
    assert best.load == 0.5
    assert best.initial_load > 0.5
    steps = {abs(a - b) for a, b in pairwise([*best.hosts, best.hosts[0]])}
    assert steps == {1, num_hosts - 1}


@pytest.mark.parametrize("family", ["torus", "mesh"])
@pytest.mark.parametrize("shape", [[4, 4], [5, 7], [4, 2, 3], [10, 12], [5, 5, 5]])
def test_best_order_on_a_grid_uses_no_link_twice(family, shape):
    router = make_router(family, shape=shape)
    best = best_ring_order(router, shuffled_hosts(router.num_endpoints))
    assert best.load == 0.5


@pytest.mark.parametrize("shape", [[4, 5], [3, 4, 5], [2, 2, 2, 2], [7]])
def test_consecutive_hosts_in_snake_order_are_directly_linked(shape):
    network = build_topology("mesh", shape=shape, **LINK)
    positions = snake_positions(network)
    assert sorted(positions) == list(range(network.num_hosts))
    order = np.argsort(positions).tolist()
    assert all(network.links_between(a, b) for a, b in pairwise(order))


def test_best_order_minimizes_leaf_crossings():
    router = make_router("leaf-spine", leaves=2, hosts_per_leaf=4, spines=1, oversubscription=4)
    alternating = [0, 4, 1, 5, 2, 6, 3, 7]
    assert ring_load(router, alternating) == 4 * ring_load(router, range(8))
    assert best_ring_order(router, alternating).load == ring_load(router, range(8))


def test_large_leaf_spine_order_keeps_each_leaf_contiguous():
    router = make_router("leaf-spine", leaves=16, hosts_per_leaf=8, spines=2, oversubscription=4)
    best = best_ring_order(router, shuffled_hosts(128))
    assert best.load == ring_load(router, range(128)) < best.initial_load


def test_best_ring_on_rails_visits_each_node_and_each_group_once():
    rails = make_router("rail-optimized", servers=8, rails=4, groups=2, **RAILS | {"spines": 1})
    hosts = np.array(best_ring_order(RelayRouter(rails, 4, 4), shuffled_hosts(32)).hosts)
    for size, num_visits in ((4, 8), (16, 2)):
        assert np.count_nonzero(hosts // size != np.roll(hosts, 1) // size) == num_visits


def test_best_order_avoids_a_failed_link():
    network = build_topology("torus", shape=[4, 4], **LINK)
    failed_links = network.links_between(0, 1) + network.links_between(1, 0)
    router = RoutedNetwork(network=network, paths="dimension-order", failed=failed_links)
    best = best_ring_order(router, shuffled_hosts(16))
    assert best.load == 0.5 < best.initial_load
    ring_hops = list(pairwise([*best.hosts, best.hosts[0]]))
    assert not np.isin(failed_links, router.routes(ring_hops).link).any()


def test_ring_on_a_hybrid_cube_mesh_uses_only_double_links():
    machine = make_cluster_topology("hybrid-cube-mesh", 8, 4, 1, pcie_bandwidth=1.0)
    best = best_ring_order(machine, range(8))
    assert ring_load(machine, range(8)) == 1.0  # 3 → 4 and 7 → 0 have no direct link
    assert best.load == 0.25  # a pair of links of 2 B/s each
    assert best.is_optimal


@pytest.mark.parametrize("num_nodes", [2, 4, 12])
@pytest.mark.parametrize(
    ("family", "num_nics", "parameters"),
    [
        ("hybrid-cube-mesh", 4, {"pcie_bandwidth": 1.0}),
        ("pcie-dual-root", 1, {}),
        ("switch", 8, {}),
    ],
)
def test_device_ring_enters_and_leaves_each_node_once(family, num_nics, parameters, num_nodes):
    machine = make_cluster_topology(family, 8, num_nics, num_nodes, **parameters)
    best = best_ring_order(machine, shuffled_hosts(8 * num_nodes))
    assert best.load == 1.0  # one hop per NIC
    assert best.initial_load >= best.load
    ring_nodes = [device // 8 for device in best.hosts]
    num_crossings = sum(a != b for a, b in pairwise([*ring_nodes, ring_nodes[0]]))
    assert num_crossings == num_nodes


def test_reordering_a_ring_over_partly_used_nodes_lowers_its_link_load():
    machine = make_cluster_topology("pcie-dual-root", 4, 1, 6)
    members = [0, 20, 3, 21, 1, 9, 22, 2, 10, 23]
    best = best_ring_order(machine, members)
    assert sorted(members) == sorted(best.hosts)
    assert best.load == 1.0 < best.initial_load


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("num_devices", [1, 4])
@pytest.mark.parametrize(
    ("family", "parameters"),
    [("fat-tree", {"k": 6}), ("leaf-spine", {"leaves": 6, "spines": 2, "hosts_per_leaf": 5})],
)
def test_two_opt_cannot_improve_the_order_on_a_healthy_clos(family, parameters, num_devices, seed):
    router = make_router(family, **parameters)
    if num_devices > 1:
        node = build_node("switch", devices=num_devices, adapters=2, **NODE_LINKS)
        router = ClusterGraph(inter_node=router, node=node)
    hosts = shuffled_hosts(router.num_endpoints, seed)[:20]
    order = np.array([hosts.index(host) for host in best_ring_order(router, hosts).hosts])
    search = RingSearch(router, hosts)
    searched = search.two_opt(np.concatenate([order[None], search.greedy_orders()]))
    for heuristic_cost, searched_cost in search.costs(np.stack([order, searched])):
        assert heuristic_cost == pytest.approx(searched_cost)


@pytest.mark.parametrize("seed", range(12))
def test_lower_bound_pruning_keeps_the_best_order(seed):
    sizes = {"leaves": 3, "hosts_per_leaf": 4, "spines": 2, "oversubscription": 4}
    network = build_topology("leaf-spine", bandwidth=1e10, latency=0.0, **sizes)
    router = RoutedNetwork(network=network, spread="hashed", seed=seed)
    search = RingSearch(router, np.random.default_rng(seed).permutation(12)[:7].tolist())
    orders = np.array([(0, *rest) for rest in permutations(range(1, 7))])
    assert search.exhaustive().tolist() == orders[search.costs(orders).argmin()].tolist()
