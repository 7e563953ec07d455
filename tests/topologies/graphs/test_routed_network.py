"""`RoutedNetwork`: default paths, failed links and the one-line summary."""

import numpy as np
import pytest

from rehearsal.topologies.graphs import GraphError, PartitionError, build_topology, compute_routes
from rehearsal.topologies.graphs.routed_network import (
    RoutedNetwork,
    default_path_policy,
    summarize_network,
)
from rehearsal.topologies.graphs.topology_metrics import compute_metrics

LINK = {"bandwidth": 12.5e9, "latency": 5e-7}


@pytest.mark.parametrize(
    ("family", "parameters", "expected"),
    [
        ("torus", {"shape": [4, 4]}, "dimension-order"),
        ("mesh", {"shape": [3, 4]}, "dimension-order"),
        ("hypercube", {"dimension": 3}, "dimension-order"),
        ("fat-tree", {"k": 4}, "up-down"),
        ("star", {"hosts": 4}, "up-down"),
        ("wheel", {"hosts": 6}, "shortest"),
        ("random-regular", {"hosts": 8, "degree": 3}, "shortest"),
        ("dragonfly", {"a": 2, "h": 1, "p": 1, "g": 3}, "shortest"),
    ],
)
def test_default_path_policy_connects_all_hosts(family, parameters, expected):
    network = build_topology(family, **parameters, **LINK)
    assert expected == default_path_policy(network)
    routed_network = RoutedNetwork(network=network, paths=default_path_policy(network))
    hosts = range(routed_network.num_endpoints)
    routes = routed_network.routes([(a, b) for a in hosts for b in hosts if a != b])
    assert np.all(np.diff(routes.offsets) > 0)


@pytest.mark.parametrize("spread", ["one", "split", "hashed"])
def test_routed_network_gives_same_routes_as_compute_routes_with_its_options(spread):
    network = build_topology("fat-tree", k=4, **LINK)
    pairs = [(0, 15), (3, 4)]
    routed_network = RoutedNetwork(network=network, spread=spread, seed=3, failed=(40,))
    expected = compute_routes(network, pairs, spread=spread, seed=3, failed=(40,))
    actual = routed_network.routes(pairs)
    assert expected.link.tolist() == actual.link.tolist()
    assert expected.fraction.tolist() == actual.fraction.tolist()
    assert network.bandwidth is routed_network.bandwidth
    assert network.link_name(5) == routed_network.link_name(5)


def test_a_degraded_link_is_slower_and_stays_in_use():
    ring = build_topology("ring", hosts=4, **LINK)
    routed_network = RoutedNetwork(network=ring.with_degraded_links({0: 0.25}))
    assert routed_network.routes([(0, 1)]).link.tolist() == [0]
    assert routed_network.bandwidth[0] == 0.25 * LINK["bandwidth"]
    assert routed_network.bandwidth[1] == LINK["bandwidth"]


def test_failed_links_cause_detour_or_partition_error():
    ring = build_topology("ring", hosts=6, **LINK)
    first_cable = ring.links_between(0, 1) + ring.links_between(1, 0)
    assert len(RoutedNetwork(network=ring, failed=first_cable).routes([(0, 1)]).link) == 5
    second_cable = ring.links_between(2, 3) + ring.links_between(3, 2)
    partitioned = RoutedNetwork(network=ring, failed=first_cable + second_cable)
    assert len(partitioned.routes([(1, 2)]).link) == 1
    with pytest.raises(PartitionError, match="host 1, host 2 cannot reach") as caught:
        partitioned.routes([(0, 1)])
    assert caught.value.isolated_hosts == (1, 2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"paths": "up-down"}, "requires switch tiers"),
        ({"paths": "dimension-order"}, "requires a torus or mesh"),
        ({"failed": (99,)}, "link indices are 0"),
        ({"spread": "most"}, "one, split, hashed"),
    ],
)
def test_unsupported_routing_options_are_rejected_at_construction(options, message):
    with pytest.raises(GraphError, match=message):
        RoutedNetwork(network=build_topology("ring", hosts=4, **LINK), **options)


@pytest.mark.parametrize(
    ("family", "parameters", "expected"),
    [
        ("wheel", {"hosts": 8}, "wheel of 8: diameter 2, mean path 1.5, bisection 6 × 12.5 GB/s"),
        (
            "leaf-spine",
            {"leaves": 2, "hosts_per_leaf": 4, "spines": 2, "oversubscription": 2.0},
            (
                "leaf-spine, 2 leaves of 4, 2 spines: diameter 4, mean path 3.14, "
                "bisection 2 × 12.5 GB/s, oversubscription 2"
            ),
        ),
    ],
)
def test_network_summary_shows_diameter_mean_path_and_bisection(family, parameters, expected):
    network = build_topology(family, **parameters, **LINK)
    assert expected == summarize_network(network)
    assert expected == RoutedNetwork(network=network).describe()


def describe_with_failures(family, *failed, **parameters):
    network = build_topology(family, **parameters, **LINK)
    links = [network.links_between(*endpoints) for endpoints in failed]
    failed_links = tuple(direction for (link,) in links for direction in (link, link ^ 1))
    return RoutedNetwork(network=network, failed=failed_links).describe()


def test_summary_metrics_exclude_failed_links():
    """A ring without one cable has a line's metrics; a leaf that loses one is oversubscribed."""
    line = "ring of 4: diameter 3, mean path 1.67, bisection 1 × 12.5 GB/s"
    assert f"{line}, 1 failed link" == describe_with_failures("ring", (0, 1), hosts=4)
    leaf_spine_parameters = {"leaves": 2, "hosts_per_leaf": 2, "spines": 2}
    for spine in (6, 7):
        text = describe_with_failures("leaf-spine", (4, spine), **leaf_spine_parameters)
        assert text.endswith("bisection 1 × 12.5 GB/s, oversubscription 2, 1 failed link")


def test_oversubscription_ignores_uplinks_to_dead_end_switches():
    """One of a leaf's three spines has lost its cores, which leaves two uplinks."""
    network = build_topology("fat-tree", k=6, **LINK)
    levels = np.array(network.levels)
    spine = int(np.flatnonzero(levels == 2)[0])
    is_core = levels[network.target] == 3
    (core_links,) = np.nonzero((network.source == spine) & is_core)
    metrics = compute_metrics(network, [*core_links, *(core_links ^ 1)])
    assert metrics.oversubscription == 1.5


def test_one_way_link_failures_reduce_bisection():
    """Only one of three spines still leads down to the leaf of hosts 0 and 1."""
    network = build_topology("leaf-spine", leaves=2, hosts_per_leaf=2, spines=3, **LINK)
    first_downlink, second_downlink, third_downlink = (
        network.links_between(spine, 4)[0] for spine in (6, 7, 8)
    )
    metrics = compute_metrics(network, [first_downlink, second_downlink])
    expected = pytest.approx(network.bandwidth[third_downlink], rel=1e-12)
    assert expected == metrics.bisection_bandwidth


def test_partitioned_network_summary_has_no_metrics():
    expected = "ring of 4: partitioned, some hosts cannot reach each other, 2 failed links"
    assert expected == describe_with_failures("ring", (0, 1), (2, 3), hosts=4)


def test_summary_shows_bisection_as_upper_bound_or_as_total_of_mixed_links():
    random = build_topology("random-regular", hosts=64, degree=4, **LINK)
    assert "bisection at most " in summarize_network(random)
    slow = build_topology("ring", hosts=4, **LINK).with_degraded_links({0: 0.5, 1: 0.5})
    assert summarize_network(slow).endswith("bisection 18.8 GB/s")
