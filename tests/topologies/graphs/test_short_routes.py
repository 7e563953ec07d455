"""The fast path for short routes gives the same routes as the search."""

import sys
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.topologies.graphs import PartitionError, build_topology, compute_routes
from rehearsal.topologies.graphs.network import Cable, build_network

LINK = {"bandwidth": 12.5e9, "latency": 5e-7}
ROUTING_MODULE = sys.modules["rehearsal.topologies.graphs.routing"]
property_settings = settings(derandomize=True, deadline=None, max_examples=100, database=None)


def no_short_routes(graph, start, end, selection):
    return np.zeros(len(start), bool), []


def route_with_and_without_fast_path(network, pairs, **options):
    actual = compute_routes(network, pairs, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ROUTING_MODULE, "route_short_pairs", no_short_routes)
        return actual, compute_routes(network, pairs, **options)


def assert_same_routes(actual, expected):
    assert np.array_equal(actual.offsets, expected.offsets)
    assert np.array_equal(actual.link, expected.link)
    assert actual.fraction == pytest.approx(expected.fraction, rel=1e-15)
    assert actual.latency == pytest.approx(expected.latency, rel=1e-14)


def all_pairs(network):
    hosts = range(network.num_hosts)
    return [(a, b) for a in hosts for b in hosts]


@st.composite
def random_multigraphs(draw):
    """Draw hosts and switches with parallel cables of different latencies."""
    num_hosts, num_switches = draw(st.integers(2, 5)), draw(st.integers(1, 3))
    node = st.integers(0, num_hosts + num_switches - 1)
    pairs = st.tuples(node, node).filter(lambda edges: edges[0] != edges[1])
    edges = draw(st.lists(pairs, min_size=1, max_size=14))
    edges += [(host, num_hosts) for host in range(num_hosts)]
    latencies = st.sampled_from([1e-7, 2e-7, 3e-7])
    cables = [Cable(a, b, 1e9, draw(latencies)) for a, b in edges]
    levels = [0] * num_hosts + draw(st.permutations(range(1, num_switches + 1)))
    return build_network("tangle", num_hosts, cables, levels=levels)


@given(
    random_multigraphs(),
    st.sampled_from(["one", "split", "hashed"]),
    st.sampled_from(["shortest", "up-down"]),
    st.sets(st.integers(0, 3)),
)
@property_settings
def test_two_hop_fast_path_gives_same_routes_as_breadth_first_search(
    network, spread, paths, failed
):
    options = {"spread": spread, "paths": paths, "seed": 5}
    options["failed"] = [link for link in failed if link < network.num_links]
    try:
        actual, expected = route_with_and_without_fast_path(network, all_pairs(network), **options)
    except PartitionError:
        return
    assert_same_routes(actual, expected)


@pytest.mark.parametrize("spread", ["one", "split", "hashed"])
@pytest.mark.parametrize("paths", ["shortest", "up-down"])
def test_route_is_independent_of_other_pairs_in_batch(spread, paths):
    network = build_topology("fat-tree", k=6, **LINK)
    rng = np.random.default_rng(1)
    pairs = rng.integers(0, network.num_hosts, (200, 2))
    actual = compute_routes(network, pairs, spread=spread, paths=paths, seed=2)
    for pair in (0, 57, 199):
        single = compute_routes(network, pairs[[pair]], spread=spread, paths=paths, seed=2)
        links, fractions = actual.for_pair(pair)
        assert links.tolist() == single.link.tolist()
        assert fractions == pytest.approx(single.fraction, rel=1e-15)


def test_batching_of_paths_does_not_change_routes(monkeypatch):
    network = build_topology("leaf-spine", leaves=3, hosts_per_leaf=4, spines=3, **LINK)
    network = replace(network, layout=None)
    expected = compute_routes(network, all_pairs(network))
    monkeypatch.setattr("rehearsal.topologies.graphs.path_tracing._MAX_PATHS", 2)
    assert_same_routes(compute_routes(network, all_pairs(network)), expected)
