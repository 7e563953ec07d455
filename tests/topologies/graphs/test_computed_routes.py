"""Routes that regular topologies compute equal those that the search finds."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.topologies.graphs import CutError, build, routes
from rehearsal.topologies.graphs.paths import core, distances, host_hops, moves
from rehearsal.topologies.graphs.wiring import Wiring

SPREADS = ["one", "split", "hashed"]


def random_network(seed):
    rng = np.random.default_rng(seed)

    def counts(names):
        return {name: int(rng.integers(1, 4)) for name in names.split()}

    groups = int(rng.integers(1, 4))
    rails = {
        "servers": groups * int(rng.integers(1, 4)),
        "rails": int(rng.integers(1, 5)),
        "groups": groups,
        "spines": int(rng.integers(groups > 1, 4)),
        "fabric_bandwidth": 9e10,
        "fabric_latency": float(rng.choice([0.0, 5e-7, 9e-7])),
    }
    clos = "pods leaves_per_pod hosts_per_leaf spines_per_pod cores_per_spine"
    family, parameters = [
        ("rail-optimized", rails),
        ("clos", counts(clos)),
        ("leaf-spine", counts("leaves hosts_per_leaf spines")),
        ("rail-optimized", rails),
        ("ring", {"hosts": int(rng.integers(3, 11))}),
        ("fat-tree", {"k": int(rng.choice([2, 4, 6]))}),
        ("star", {"hosts": 3}),
    ][seed % 7]
    return build(family, bandwidth=1e10, latency=5e-7, **parameters), rng


def all_pairs(network):
    return np.indices((network.num_hosts,) * 2).reshape(2, -1).T


@pytest.mark.parametrize("spread", SPREADS)
@pytest.mark.parametrize("failures", [0, 2])
def test_computed_routes_equal_searched_routes(spread, failures):
    compared = 0
    for seed in range(70):
        network, rng = random_network(seed)
        options = {
            "paths": "up-down" if network.levels and seed % 2 else "shortest",
            "spread": spread,
            "seed": seed,
            "failed": rng.integers(0, network.num_links, failures).tolist(),
        }
        pairs = all_pairs(network)
        try:
            expected = routes(replace(network, layout=None), pairs, **options)
        except CutError:
            with pytest.raises(CutError):
                routes(network, pairs, **options)
            continue
        found = routes(network, pairs, **options)
        np.testing.assert_array_equal(found.start, expected.start, str(seed))
        np.testing.assert_array_equal(found.link, expected.link, str(seed))
        np.testing.assert_allclose(found.fraction, expected.fraction, 1e-14)
        np.testing.assert_allclose(found.latency, expected.latency, 1e-13)
        compared += 1
    assert compared > 20


def test_computed_distances_equal_searched_distances():
    for seed in range(35):
        network, _ = random_network(seed)
        hosts = np.arange(network.num_hosts)
        expected = distances(moves(network), hosts).hops[:, hosts]
        assert np.array_equal(network.layout.hops(hosts[:, None], hosts), expected)


@pytest.mark.parametrize("spread", SPREADS)
def test_a_representative_has_the_load_and_bandwidth_of_its_whole_bundle(spread):
    for seed in range(70):
        network, rng = random_network(seed)
        slow, gone = rng.integers(network.num_links // 2, network.num_links, (2, 1))
        network = network.degraded(dict.fromkeys(slow.tolist()[: seed % 2], 0.5))
        failed = tuple(gone.tolist()) if seed % 3 == 0 else ()
        wiring = Wiring(network=network, spread=spread, failed=failed)
        pairs, count = all_pairs(network), network.num_links
        amounts = rng.random(len(pairs))
        try:
            full, bundled = wiring.routes(pairs), wiring.routes(pairs, bundled=True)
        except CutError:
            continue
        loads = bundled.loads(amounts, count)[wiring.representative]
        np.testing.assert_allclose(loads, full.loads(amounts, count), 1e-12)
        np.testing.assert_allclose(bundled.latency, full.latency, 1e-13)
        assert np.array_equal(wiring.bandwidth[wiring.representative], wiring.bandwidth)


@pytest.mark.parametrize("spread", SPREADS)
def test_failed_uplinks_need_no_search_of_the_whole_network(spread):
    network = build("fat-tree", k=8, bandwidth=1e10, latency=1e-6)
    uplinks = np.arange(2 * network.num_hosts, network.num_links)
    failed = np.random.default_rng(0).choice(uplinks, 6).tolist()
    options = {"paths": "up-down", "spread": spread, "failed": failed}
    pairs = all_pairs(network)
    expected = routes(replace(network, layout=None), pairs, **options)
    core.cache_clear()
    wiring = Wiring(network=network, **options)
    found = wiring.routes(pairs, bundled=True)
    assert core.cache_info().misses == 0
    amounts = np.random.default_rng(1).random(len(pairs))
    loads = found.loads(amounts, network.num_links)[wiring.representative]
    np.testing.assert_allclose(loads, expected.loads(amounts, network.num_links), 1e-12)
    np.testing.assert_allclose(found.latency, expected.latency, 1e-12)


def test_a_bundled_route_across_a_large_fat_tree_has_six_links():
    network = build("fat-tree", k=32, bandwidth=1e10, latency=0.0)
    pair = [(0, network.num_hosts - 1)]
    assert len(routes(network, pair).link) == 2 + 32 + 32**2 // 2
    assert len(routes(network, pair, bundled=True).link) == 6


@pytest.mark.parametrize("failed", [(), (0,), (80, 81, 95)])
def test_a_dragonfly_is_searched_between_its_routers(failed):
    network = build("dragonfly", a=3, h=1, p=3, g=4, bandwidth=1e10, latency=1e-6)
    states = core(network, up_down=False, failed=failed).moves.num_states
    assert states == network.num_switches + (failed == (0,))
    hosts = np.random.default_rng(0).permutation(network.num_hosts)
    expected = distances(moves(network, failed=failed), hosts).hops[:, hosts].T
    assert np.array_equal(host_hops(network, hosts, failed), expected)
    if expected.min() >= 0:
        pairs = hosts[all_pairs(network)]
        found = routes(network, pairs, spread="hashed", failed=failed)
        assert np.array_equal(np.diff(found.start), expected.ravel())


def test_hashed_paths_on_rails_load_the_spines_as_split_paths_do_on_average():
    speeds = {"fabric_bandwidth": 9e10, "bandwidth": 1e10}
    delays = {"fabric_latency": 0.0, "latency": 0.0}
    network = build("rail-optimized", servers=16, rails=8, spines=8, **speeds, **delays)
    split, hashed = (
        routes(network, all_pairs(network), spread=spread).loads(1.0, network.num_links)
        for spread in ("split", "hashed")
    )
    uplinks = slice(4 * network.num_hosts, None)
    assert hashed[uplinks].sum() == pytest.approx(split[uplinks].sum(), rel=0.02)
    assert hashed[uplinks].max() > split[uplinks].max()


@pytest.mark.parametrize("seed", range(14))
def test_computed_routes_follow_replaced_latencies_and_bandwidths(seed):
    network, rng = random_network(seed)
    factors = rng.uniform(0.5, 2.0, (2, network.num_links))
    network = replace(
        network, bandwidth=network.bandwidth * factors[0], latency=network.latency * factors[1]
    )
    pairs = all_pairs(network)
    every = routes(network, pairs)
    pair = np.repeat(np.arange(len(pairs)), np.diff(every.start))
    delays = every.fraction * network.latency[every.link]
    expected = np.bincount(pair, delays, len(pairs))
    np.testing.assert_allclose(every.latency, expected, 1e-13)
    np.testing.assert_allclose(routes(network, pairs, bundled=True).latency, expected)
    representative = Wiring(network=network).representative
    np.testing.assert_array_equal(network.bandwidth[representative], network.bandwidth)
