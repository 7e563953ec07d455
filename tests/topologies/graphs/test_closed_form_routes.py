"""Closed-form routes of regular topologies equal those of breadth-first search."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.topologies.graphs import PartitionError, build_topology, compute_routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.shortest_paths import (
    build_reduced_graph,
    build_state_graph,
    compute_distances,
    host_hop_matrix,
)

MULTIPATH_POLICIES = ["one", "split", "hashed"]


def random_network(seed):
    rng = np.random.default_rng(seed)

    def random_counts(names):
        return {name: int(rng.integers(1, 4)) for name in names.split()}

    groups = int(rng.integers(1, 4))
    rail_parameters = {
        "servers": groups * int(rng.integers(1, 4)),
        "rails": int(rng.integers(1, 5)),
        "groups": groups,
        "spines": int(rng.integers(groups > 1, 4)),
        "fabric_bandwidth": 9e10,
        "fabric_latency": float(rng.choice([0.0, 5e-7, 9e-7])),
    }
    clos_keys = "pods leaves_per_pod hosts_per_leaf spines_per_pod cores_per_spine"
    family, parameters = [
        ("rail-optimized", rail_parameters),
        ("clos", random_counts(clos_keys)),
        ("leaf-spine", random_counts("leaves hosts_per_leaf spines")),
        ("rail-optimized", rail_parameters),
        ("ring", {"hosts": int(rng.integers(3, 11))}),
        ("fat-tree", {"k": int(rng.choice([2, 4, 6]))}),
        ("star", {"hosts": 3}),
    ][seed % 7]
    return build_topology(family, bandwidth=1e10, latency=5e-7, **parameters), rng


def all_pairs(network):
    return np.indices((network.num_hosts,) * 2).reshape(2, -1).T


@pytest.mark.parametrize("spread", MULTIPATH_POLICIES)
@pytest.mark.parametrize("num_failures", [0, 2])
def test_closed_form_routes_equal_searched_routes(spread, num_failures):
    num_compared = 0
    for seed in range(70):
        network, rng = random_network(seed)
        options = {
            "paths": "up-down" if network.levels and seed % 2 else "shortest",
            "spread": spread,
            "seed": seed,
            "failed": rng.integers(0, network.num_links, num_failures).tolist(),
            "flows": range(1 + seed % 5),
        }
        pairs = all_pairs(network)
        if num_rails := getattr(network.layout, "rails", 0):  # a search lets any GPU forward
            pairs = pairs[(pairs[:, 0] - pairs[:, 1]) % num_rails == 0]
        try:
            expected = compute_routes(replace(network, layout=None), pairs, **options)
        except PartitionError:
            with pytest.raises(PartitionError):
                compute_routes(network, pairs, **options)
            continue
        actual = compute_routes(network, pairs, **options)
        np.testing.assert_array_equal(actual.offsets, expected.offsets, str(seed))
        np.testing.assert_array_equal(actual.link, expected.link, str(seed))
        np.testing.assert_allclose(actual.fraction, expected.fraction, 1e-14)
        np.testing.assert_allclose(actual.latency, expected.latency, 1e-13)
        num_compared += 1
    assert num_compared > 20


def test_closed_form_hop_counts_equal_searched_hop_counts():
    for seed in range(35):
        network, _ = random_network(seed)
        hosts = np.arange(network.num_hosts)
        expected = compute_distances(build_state_graph(network), hosts).hops[:, hosts]
        assert np.array_equal(network.layout.hops(hosts[:, None], hosts), expected)


@pytest.mark.parametrize("spread", MULTIPATH_POLICIES)
def test_link_representing_parallel_links_has_their_load_and_bandwidth(spread):
    for seed in range(70):
        network, rng = random_network(seed)
        slow_links, dead_links = rng.integers(network.num_links // 2, network.num_links, (2, 1))
        network = network.with_degraded_links(dict.fromkeys(slow_links.tolist()[: seed % 2], 0.5))
        failed = tuple(dead_links.tolist()) if seed % 3 == 0 else ()
        routed_network = RoutedNetwork(network=network, spread=spread, failed=failed)
        pairs, num_links = all_pairs(network), network.num_links
        amounts = rng.random(len(pairs))
        try:
            full, bundled = routed_network.routes(pairs), routed_network.routes(pairs, bundled=True)
        except PartitionError:
            continue
        loads = bundled.link_loads(amounts, num_links)[routed_network.representative]
        np.testing.assert_allclose(loads, full.link_loads(amounts, num_links), 1e-12)
        np.testing.assert_allclose(bundled.latency, full.latency, 1e-13)
        assert np.array_equal(
            routed_network.bandwidth[routed_network.representative], routed_network.bandwidth
        )


@pytest.mark.parametrize("spread", MULTIPATH_POLICIES)
def test_rerouting_around_failed_uplinks_matches_search_without_running_it(spread):
    network = build_topology("fat-tree", k=8, bandwidth=1e10, latency=1e-6)
    uplinks = np.arange(2 * network.num_hosts, network.num_links)
    failed = np.random.default_rng(0).choice(uplinks, 6).tolist()
    options = {"paths": "up-down", "spread": spread, "failed": failed}
    pairs = all_pairs(network)
    expected = compute_routes(replace(network, layout=None), pairs, **options)
    build_reduced_graph.cache_clear()
    routed_network = RoutedNetwork(network=network, **options)
    actual = routed_network.routes(pairs, bundled=True)
    assert build_reduced_graph.cache_info().misses == 0
    amounts = np.random.default_rng(1).random(len(pairs))
    loads = actual.link_loads(amounts, network.num_links)[routed_network.representative]
    np.testing.assert_allclose(loads, expected.link_loads(amounts, network.num_links), 1e-12)
    np.testing.assert_allclose(actual.latency, expected.latency, 1e-12)


def test_fat_tree_route_has_six_links_when_parallel_links_are_bundled():
    network = build_topology("fat-tree", k=32, bandwidth=1e10, latency=0.0)
    pair = [(0, network.num_hosts - 1)]
    assert len(compute_routes(network, pair).link) == 2 + 32 + 32**2 // 2
    assert len(compute_routes(network, pair, bundled=True).link) == 6


@pytest.mark.parametrize("failed", [(), (0,), (80, 81, 95)])
def test_dragonfly_search_over_routers_only_gives_correct_hop_counts(failed):
    network = build_topology("dragonfly", a=3, h=1, p=3, g=4, bandwidth=1e10, latency=1e-6)
    num_states = build_reduced_graph(network, up_down=False, failed=failed).graph.num_states
    assert num_states == network.num_switches + (failed == (0,))
    hosts = np.random.default_rng(0).permutation(network.num_hosts)
    expected = compute_distances(build_state_graph(network, failed=failed), hosts).hops[:, hosts].T
    assert np.array_equal(host_hop_matrix(network, hosts, failed), expected)
    if expected.min() >= 0:
        pairs = hosts[all_pairs(network)]
        actual = compute_routes(network, pairs, spread="hashed", failed=failed)
        assert np.array_equal(np.diff(actual.offsets), expected.ravel())


def test_ecmp_on_rail_network_has_same_total_uplink_load_as_even_split():
    bandwidths = {"fabric_bandwidth": 9e10, "bandwidth": 1e10}
    latencies = {"fabric_latency": 0.0, "latency": 0.0}
    network = build_topology(
        "rail-optimized", servers=16, rails=8, spines=8, **bandwidths, **latencies
    )
    split, hashed = (
        compute_routes(network, all_pairs(network), spread=spread).link_loads(
            1.0, network.num_links
        )
        for spread in ("split", "hashed")
    )
    uplinks = slice(4 * network.num_hosts, None)
    assert hashed[uplinks].sum() == pytest.approx(split[uplinks].sum(), rel=0.02)
    assert hashed[uplinks].max() > split[uplinks].max()


@pytest.mark.parametrize("seed", range(14))
def test_closed_form_routes_respect_modified_link_latencies_and_bandwidths(seed):
    network, rng = random_network(seed)
    factors = rng.uniform(0.5, 2.0, (2, network.num_links))
    network = replace(
        network, bandwidth=network.bandwidth * factors[0], latency=network.latency * factors[1]
    )
    pairs = all_pairs(network)
    unbundled = compute_routes(network, pairs)
    pair = np.repeat(np.arange(len(pairs)), np.diff(unbundled.offsets))
    hop_latencies = unbundled.fraction * network.latency[unbundled.link]
    expected = np.bincount(pair, hop_latencies, len(pairs))
    np.testing.assert_allclose(unbundled.latency, expected, 1e-13)
    np.testing.assert_allclose(compute_routes(network, pairs, bundled=True).latency, expected)
    representative = RoutedNetwork(network=network).representative
    np.testing.assert_array_equal(network.bandwidth[representative], network.bandwidth)
