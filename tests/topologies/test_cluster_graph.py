"""Routes and link loads of a cluster graph, within and between nodes."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.topologies.cluster_graph import ClusterGraph, single_node_network
from rehearsal.topologies.graphs import GraphError, PartitionError, build_topology
from rehearsal.topologies.graphs.node_graph import compute_nic_fractions, compute_node_routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.topology_registry import build_node

NODE_ARGS = {"adapter_bandwidth": 5.0, "bandwidth": 60.0, "latency": 2.0}
PCIE_ARGS = {"pcie_bandwidth": 10.0, "pcie_latency": 0.5}
NODE_CASES = [
    ("switch", 4, 4, {}),
    ("switch", 4, 8, {}),
    ("full", 4, 2, PCIE_ARGS),
    ("nvlink-pairs", 4, 1, PCIE_ARGS),
    ("hybrid-cube-mesh", 8, 4, PCIE_ARGS),
    ("pcie-dual-root", 6, 3, {}),
]
NETWORK_CASES = [
    ("star", {"hosts": 3}),
    ("ring", {"hosts": 5}),
    ("fat-tree", {"k": 4}),
    ("torus", {"shape": [2, 3]}),
]


def build_cluster_graph(node=NODE_CASES[4], graph=NETWORK_CASES[0], **options):
    family, devices, num_nics, parameters = node
    node_graph = build_node(family, devices=devices, adapters=num_nics, **NODE_ARGS, **parameters)
    bandwidth = max(num_nics, 1) * NODE_ARGS["adapter_bandwidth"]
    network = build_topology(graph[0], **graph[1], bandwidth=bandwidth, latency=1.0)
    return ClusterGraph(inter_node=RoutedNetwork(network=network), node=node_graph, **options)


CLUSTER_GRAPHS = [
    build_cluster_graph(node, graph) for node in NODE_CASES for graph in NETWORK_CASES
]
INTRA_NODE_ROUTES = {id(cluster): compute_node_routes(cluster.node) for cluster in CLUSTER_GRAPHS}
cluster_graphs = st.sampled_from(CLUSTER_GRAPHS)
device_indices = st.integers(0, 999)


def route_fractions(routes, pair):
    links, fractions = routes.for_pair(pair)
    return dict(zip(links.tolist(), fractions.tolist(), strict=True))


def expected_fractions(cluster, sender, receiver):
    """Naively compute the fraction of a device pair's bytes that crosses each link."""
    node, num_devices = cluster.node, cluster.node.num_devices
    num_endpoints, intra_routes = node.network.num_hosts, INTRA_NODE_ROUTES[id(cluster)]
    nic_fractions = compute_nic_fractions(node, intra_routes)
    (from_node, a), (to_node, b) = divmod(sender, num_devices), divmod(receiver, num_devices)
    intra_node_legs = []
    if from_node == to_node:
        intra_node_legs.append((from_node, a * num_endpoints + b, 1.0))
    else:
        for nic in range(node.num_nics):
            nic_endpoint = num_devices + nic
            intra_node_legs.append(
                (from_node, a * num_endpoints + nic_endpoint, nic_fractions[a, nic])
            )
            intra_node_legs.append(
                (to_node, nic_endpoint * num_endpoints + b, nic_fractions[b, nic])
            )
    link_fractions = {}
    if from_node != to_node:
        link_fractions = route_fractions(cluster.inter_node.routes([(from_node, to_node)]), 0)
    for node_index, pair, weight in intra_node_legs:
        inter_node, intra_node = cluster.inter_node.network, cluster.node.network
        for link, fraction in route_fractions(intra_routes, pair).items():
            global_link = inter_node.num_links + node_index * intra_node.num_links + link
            link_fractions[global_link] = link_fractions.get(global_link, 0.0) + weight * fraction
    return {link: weight for link, weight in link_fractions.items() if weight}


@settings(derandomize=True, deadline=None)
@given(cluster_graphs, st.lists(st.tuples(device_indices, device_indices), max_size=6))
def test_route_joins_intra_and_inter_node_links_and_sums_their_latency(cluster, raw_pairs):
    num_endpoints = cluster.num_endpoints
    pairs = [(a % num_endpoints, b % num_endpoints) for a, b in raw_pairs]
    routes = cluster.routes(pairs)
    latency = np.concatenate(
        [
            cluster.inter_node.network.latency,
            np.tile(cluster.node.network.latency, cluster.num_nodes),
        ]
    )
    for pair, (a, b) in enumerate(pairs):
        links, fractions = routes.for_pair(pair)
        assert expected_fractions(cluster, a, b) == pytest.approx(route_fractions(routes, pair))
        assert np.all(np.diff(links) > 0)
        assert latency[links] @ fractions == pytest.approx(routes.latency[pair])


@settings(derandomize=True, deadline=None)
@given(cluster_graphs, st.integers(0, 2**32))
def test_total_link_load_equals_bytes_times_hops(cluster, seed):
    rng = np.random.default_rng(seed)
    pairs = rng.integers(0, cluster.num_endpoints, (20, 2))
    sizes = rng.random(20)
    routes = cluster.routes(pairs)
    load = routes.link_loads(sizes, len(cluster.bandwidth))
    pair_index = np.repeat(np.arange(20), np.diff(routes.offsets))
    hops = np.bincount(pair_index, routes.fraction, 20)
    assert sizes @ hops == pytest.approx(load.sum())
    # Each device's own links carry all that it sends.
    intra_node, num_inter_links = cluster.node.network, cluster.inter_node.network.num_links
    intra_node_load = load[num_inter_links:].reshape(cluster.num_nodes, -1)
    device_egress = intra_node_load[:, intra_node.source < cluster.node.num_devices].sum()
    assert sizes[pairs[:, 0] != pairs[:, 1]].sum() == pytest.approx(device_egress)


def test_device_bandwidth_is_limited_by_its_nic_and_node_bandwidth_by_all_nics():
    cluster = build_cluster_graph(("switch", 4, 4, {}))
    single_route = cluster.routes([(0, 4)])
    assert cluster.bandwidth[single_route.link].min() == NODE_ARGS["adapter_bandwidth"]
    all_routes = cluster.routes([(device, 4 + device) for device in range(4)])
    load = all_routes.link_loads(1.0, len(cluster.bandwidth)) / cluster.bandwidth
    assert load.max() == 1 / NODE_ARGS["adapter_bandwidth"]
    two_nics_per_device = build_cluster_graph(("switch", 4, 8, {}))
    load = two_nics_per_device.routes([(0, 4)]).link_loads(1.0, len(two_nics_per_device.bandwidth))
    assert (load / two_nics_per_device.bandwidth).max() == 0.5 / NODE_ARGS["adapter_bandwidth"]


def test_inter_node_links_are_numbered_before_intra_node_links():
    cluster = build_cluster_graph()
    num_inter_links = cluster.inter_node.network.num_links
    links_per_node = cluster.node.network.num_links
    assert num_inter_links + 3 * links_per_node == len(cluster.bandwidth)
    assert cluster.link_name(0) == "host 0 → switch 0"
    assert cluster.link_name(num_inter_links) == "node 0: device 0 → device 1"
    assert (
        cluster.link_name(num_inter_links + 2 * links_per_node + 1) == "node 2: device 1 → device 0"
    )


def test_single_node_has_no_inter_node_links():
    node = build_cluster_graph().node
    cluster = ClusterGraph(inter_node=single_node_network(), node=node)
    assert cluster.num_endpoints == 8
    assert np.array_equal(node.network.bandwidth, cluster.bandwidth)
    assert cluster.routes([(0, 4)]).latency.tolist() == [2.0]
    assert cluster.describe() == "1 node of a hybrid-cube-mesh of 8 devices, 4 NICs\none node"


def test_cluster_description_has_node_line_and_inter_node_network_line():
    cluster = build_cluster_graph()
    assert cluster.describe().splitlines() == [
        "3 nodes of a hybrid-cube-mesh of 8 devices, 4 NICs",
        cluster.inter_node.describe(),
    ]


def test_failed_link_increases_reported_diameter():
    cluster = build_cluster_graph(graph=("ring", {"hosts": 4}))
    failed = RoutedNetwork(network=cluster.inter_node.network, failed=(0, 1))
    broken = ClusterGraph(inter_node=failed, node=cluster.node)
    assert "diameter 2" in cluster.describe()
    assert "diameter 3" in broken.describe()
    assert broken.describe().endswith(failed.describe())


def test_cluster_with_fewer_nodes_than_hosts_has_only_their_devices():
    cluster = build_cluster_graph(graph=NETWORK_CASES[2], num_nodes=5)
    assert cluster.num_endpoints == 40
    with pytest.raises(GraphError, match=r"device indices are 0 to 39"):
        cluster.routes([(0, 40)])


def test_failed_inter_node_links_cause_detour_or_partition():
    cluster = build_cluster_graph(graph=("ring", {"hosts": 4}))
    network = cluster.inter_node.network
    first_cable = network.links_between(0, 1) + network.links_between(1, 0)
    detoured = ClusterGraph(
        inter_node=RoutedNetwork(network=network, failed=first_cable), node=cluster.node
    )
    extra_hops = len(detoured.routes([(0, 8)]).link) - len(cluster.routes([(0, 8)]).link)
    assert extra_hops == 2
    second_cable = network.links_between(1, 2) + network.links_between(2, 1)
    partitioned = ClusterGraph(
        inter_node=RoutedNetwork(network=network, failed=first_cable + second_cable),
        node=cluster.node,
    )
    assert len(partitioned.routes([(8, 9)]).link) == 1
    with pytest.raises(PartitionError, match="host 1 cannot reach") as caught:
        partitioned.routes([(0, 8)])
    assert caught.value.isolated_hosts == (1,)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"num_nodes": 4}, "4 nodes cannot be placed on 3 hosts"),
        ({"num_nodes": -1}, "nodes cannot be placed on 3 hosts"),
        ({"node": ("full", 4, 0, PCIE_ARGS)}, "have no NICs"),
    ],
)
def test_invalid_cluster_graph_is_rejected(options, message):
    with pytest.raises(GraphError, match=message):
        build_cluster_graph(**options)
