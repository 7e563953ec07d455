"""Intra-node topologies: routes between devices and NICs."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.graphs.node_graph import compute_nic_fractions, compute_node_routes
from rehearsal.topologies.graphs.topology_registry import (
    NODE_FAMILIES,
    build_node,
    describe_nodes,
    get_node_parameters,
)

FABRIC = {"bandwidth": 60.0, "latency": 2.0}
NODE_ARGS = {"adapter_bandwidth": 5.0, **FABRIC}
PCIE = {"pcie_bandwidth": 10.0, "pcie_latency": 0.5}
CASES = [
    ("switch", 8, 8, {}),
    ("switch", 8, 4, PCIE),
    ("switch", 1, 1, {}),
    ("full", 4, 2, PCIE),
    ("full", 1, 0, PCIE),
    ("nvlink-pairs", 4, 1, PCIE),
    ("nvlink-pairs", 5, 2, PCIE | {"switches": 0}),
    ("hybrid-cube-mesh", 8, 4, PCIE),
    ("hybrid-cube-mesh", 8, 4, PCIE | {"links": 4}),
    ("pcie-single-root", 8, 1, {}),
    ("pcie-single-root", 3, 2, {"switches": 0}),
    ("pcie-dual-root", 8, 1, {}),
    ("pcie-dual-root", 8, 2, {"nics_on": "socket", "switches": 4}),
]
# Links between the devices of a DGX-1 with V100, as nvidia-smi prints them.
DGX1_NVLINKS = [
    [0, 1, 1, 2, 2, 0, 0, 0],
    [1, 0, 2, 1, 0, 2, 0, 0],
    [1, 2, 0, 2, 0, 0, 1, 0],
    [2, 1, 2, 0, 0, 0, 0, 1],
    [2, 0, 0, 0, 0, 1, 1, 2],
    [0, 2, 0, 0, 1, 0, 2, 1],
    [0, 0, 1, 0, 1, 2, 0, 2],
    [0, 0, 0, 1, 2, 1, 2, 0],
]
parametrize_nodes = pytest.mark.parametrize(("family", "devices", "adapters", "parameters"), CASES)


def make_node(family, num_devices, num_nics, parameters):
    return build_node(family, devices=num_devices, adapters=num_nics, **NODE_ARGS, **parameters)


def trace_path(node, routes, a, b):
    """Return the graph nodes on a route, including both endpoints."""
    links = list(routes.for_pair(a * node.network.num_hosts + b)[0])
    visited = [a]
    while links:
        (link,) = (
            candidate for candidate in links if node.network.source[candidate] == visited[-1]
        )
        links.remove(link)
        visited.append(int(node.network.target[link]))
    return visited


def path_labels(node, a, b):
    return [
        node.network.labels[index] for index in trace_path(node, compute_node_routes(node), a, b)
    ]


@parametrize_nodes
def test_routes_reach_target_without_relaying_through_devices_or_nics(
    family, devices, adapters, parameters
):
    node = make_node(family, devices, adapters, parameters)
    routes = compute_node_routes(node)
    num_endpoints = node.network.num_hosts
    assert (devices, adapters) == (node.num_devices, node.num_nics)
    for a in range(num_endpoints):
        for b in range(num_endpoints):
            visited = trace_path(node, routes, a, b)
            assert visited[-1] == b
            assert all(hop >= num_endpoints for hop in visited[1:-1])
    assert np.all(routes.fraction == 1)


@parametrize_nodes
def test_nic_fractions_of_each_device_sum_to_one(family, devices, adapters, parameters):
    node = make_node(family, devices, adapters, parameters)
    nic_fractions = compute_nic_fractions(node, compute_node_routes(node))
    assert (devices, adapters) == nic_fractions.shape
    assert np.full(devices, float(adapters > 0)) == pytest.approx(nic_fractions.sum(1))


@pytest.mark.parametrize("num_nics", [1, 2, 3, 4, 8, 16])
def test_equidistant_nics_are_divided_evenly_among_devices(num_nics):
    node = make_node("switch", 8, num_nics, {})
    nic_fractions = compute_nic_fractions(node, compute_node_routes(node))
    if num_nics <= 8:
        expected = [device * num_nics // 8 for device in range(8)]
        assert expected == nic_fractions.argmax(1).tolist()
        assert np.all(nic_fractions.max(1) == 1)
    else:
        assert np.all(nic_fractions.max(1) == 0.5)
        assert np.all(nic_fractions.sum(0) == 0.5)


def test_devices_use_nic_on_their_own_pcie_switch():
    node = make_node("pcie-dual-root", 8, 2, {})
    nic_fractions = compute_nic_fractions(node, compute_node_routes(node))
    assert nic_fractions.argmax(1).tolist() == [0] * 4 + [1] * 4


def test_nvswitch_is_preferred_over_lower_latency_pcie():
    node = make_node("switch", 8, 4, PCIE | {"pcie_latency": 0.0})
    assert path_labels(node, 0, 1) == ["device 0", "switch", "device 1"]
    assert path_labels(node, 0, 8) == ["device 0", "PCIe switch 0", "adapter 0"]


def test_routes_cross_sockets_only_when_necessary():
    node = make_node("pcie-dual-root", 8, 1, {"socket_bandwidth": 3.0})
    assert path_labels(node, 0, 3) == ["device 0", "PCIe switch 0", "device 3"]
    assert path_labels(node, 0, 4) == [
        "device 0",
        "PCIe switch 0",
        "host bridge 0",
        "host bridge 1",
        "PCIe switch 1",
        "device 4",
    ]
    links, _ = compute_node_routes(node).for_pair(4)
    assert node.network.bandwidth[links].min() == 3.0
    single_root = make_node("pcie-single-root", 8, 1, {})
    assert path_labels(single_root, 0, 4)[2] == "host bridge 0"


@pytest.mark.parametrize(("links", "max_per_pair"), [(6, 2), (4, 1)])
def test_hybrid_cube_mesh_matches_dgx1(links, max_per_pair):
    node = make_node("hybrid-cube-mesh", 8, 4, PCIE | {"links": links})
    network, num_fabric_links = node.network, node.num_fabric_links
    nvlink_counts = np.zeros((8, 8))
    endpoints = network.source[:num_fabric_links], network.target[:num_fabric_links]
    np.add.at(
        nvlink_counts,
        endpoints,
        network.bandwidth[:num_fabric_links] / (FABRIC["bandwidth"] / links),
    )
    assert np.minimum(DGX1_NVLINKS, max_per_pair) == pytest.approx(nvlink_counts)
    assert np.full(8, links) == pytest.approx(nvlink_counts.sum(0))
    assert path_labels(node, 0, 4) == ["device 0", "device 4"]
    assert "host bridge 1" in path_labels(node, 0, 5)


def test_fully_connected_node_divides_device_bandwidth_evenly_among_peers():
    node = make_node("full", 4, 1, PCIE)
    assert np.all(node.network.bandwidth[: node.num_fabric_links] == 20.0)
    assert node.num_fabric_links == 12


def test_failed_nvlink_falls_back_to_pcie():
    node = make_node("hybrid-cube-mesh", 8, 4, PCIE)
    (nvlink,) = node.network.links_between(0, 4)
    broken = replace(node, failed=(nvlink, nvlink ^ 1))
    assert "host bridge 0" in path_labels(broken, 0, 4)
    assert path_labels(broken, 1, 5) == ["device 1", "device 5"]


def test_devices_of_failed_nic_use_another_nic():
    node = make_node("switch", 4, 4, {})
    (nic_link,) = node.network.links_between(8, 5)
    broken = replace(node, failed=(nic_link, nic_link ^ 1))
    nic_fractions = compute_nic_fractions(broken, compute_node_routes(broken))
    assert nic_fractions.argmax(1).tolist() == [0, 0, 2, 3]


def test_unreachable_device_or_nic_is_named_in_error():
    node = make_node("switch", 4, 1, {})
    with pytest.raises(GraphError, match="no route from device 0 to device 1"):
        compute_node_routes(replace(node, failed=(0,)))
    without_nic = replace(node, failed=node.network.links_between(5, 4))
    with pytest.raises(GraphError, match="device 0 has no route to a NIC"):
        compute_nic_fractions(without_nic, compute_node_routes(without_nic))


def test_node_listing_has_summary_and_parameters_of_every_family():
    descriptions = describe_nodes()
    assert list(NODE_FAMILIES) == [row["name"] for row in descriptions]
    assert all(row["node"] for row in descriptions)
    assert get_node_parameters("pcie-single-root")["switches"] == 2
    assert "pcie_bandwidth, pcie_latency = 0.0" in descriptions[1]["parameters"]


@pytest.mark.parametrize(
    ("family", "num_devices", "parameters", "message"),
    [
        ("swich", 8, {}, "unknown node 'swich'; did you mean 'switch'"),
        ("switch", 0, {}, "at least 1 GPU"),
        ("full", 4, {}, "full needs pcie_bandwidth"),
        ("hybrid-cube-mesh", 4, PCIE, "has 8"),
        ("hybrid-cube-mesh", 8, PCIE | {"links": 5}, "8 GPUs with 6"),
        ("pcie-dual-root", 8, {"nics_on": "roof"}, "allowed: switch, socket"),
        ("pcie-dual-root", 8, {"switches": -1}, "cannot be negative"),
        ("switch", 8, {"plx": 2}, "switch has no parameter 'plx'; it takes pcie_bandwidth"),
    ],
)
def test_invalid_node_parameters_are_rejected(family, num_devices, parameters, message):
    with pytest.raises(GraphError, match=message):
        make_node(family, num_devices, 1, parameters)
