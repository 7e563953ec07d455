"""The networks that are emulated for sites, uplinks and the default switch."""

from itertools import permutations

import pytest

from rehearsal import Plan
from rehearsal.calibration.backend.emulated_network.emulated_cluster import build_emulated_topology
from rehearsal.calibration.backend.emulated_network.namespace_config import build_routing_tables
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.simulator.prediction.resolve import resolve_plan

NIC, WAN = 10e6, 1e6


def build_topology(nodes, network=(), synchronization=(), **cluster):
    cluster["network"] = {"link": "ethernet-1", "bandwidth": f"{NIC} B/s", **dict(network)}
    plan = {
        "model": {"family": "mlp", "widths": [8, 8]},
        "batch": {"global": 2 * nodes, "micro": 1},
        "training": {"precision": "fp32"},
        "synchronization": dict(synchronization),
        "cluster": {"device": "gtx-580", "nodes": nodes, **cluster},
    }
    return build_emulated_topology(resolve_plan(Plan.from_mapping(plan)))


def follow_links(topology, tables, sender, receiver):
    links = [(tables.next_links[sender] | tables.own_links[sender])[receiver]]
    while (node := topology.network.target[links[-1]]) != receiver:
        links.append(tables.next_links[node][receiver])
        assert len(links) < topology.network.num_nodes
    return links


def follow_route(topology, tables, sender, receiver):
    """Return the bandwidths of the links over which the routing tables forward a packet."""
    return [topology.bandwidth[link] for link in follow_links(topology, tables, sender, receiver)]


@pytest.mark.parametrize("family", ["switch", "ring", "leaf-spine", "fat-tree"])
def test_only_packets_to_another_site_cross_one_wide_area_link(family):
    sites = {"nodes": [4, 4, 4], "bandwidth": f"{WAN} B/s", "latency": "0 s"}
    topology = build_topology(12, {"topology": family, "multipath": "one"}, sites=sites)
    tables = build_routing_tables(topology)
    for sender, receiver in permutations(range(12), 2):
        rates = follow_route(topology, tables, sender, receiver)
        assert rates.count(WAN) == (sender // 4 != receiver // 4)


@pytest.mark.parametrize("family", ["switch", "ring", "wheel", "full", "dragonfly"])
@pytest.mark.parametrize("nodes", [[4, 4], [5, 1]])
def test_packets_between_sites_use_the_predicted_links(family, nodes):
    sites = {"nodes": nodes, "bandwidth": f"{WAN} B/s", "latency": "0 s"}
    topology = build_topology(sum(nodes), {"topology": family, "multipath": "one"}, sites=sites)
    tables, predicted = build_routing_tables(topology), topology.local
    for pair in permutations(range(sum(nodes)), 2):
        links = follow_links(topology, tables, *pair)
        shaped = sorted(link for link in links if link < predicted.network.num_links)
        assert shaped == predicted.routes([pair]).link.tolist()


def test_only_packets_to_another_group_cross_two_uplinks():
    sync = {"scheme": "local-sgd", "period": 2, "groups": 2, "bandwidth": f"{WAN} B/s"}
    topology = build_topology(4, synchronization=sync)
    tables = build_routing_tables(topology)
    assert follow_route(topology, tables, 0, 1) == [NIC, NIC]
    assert sorted(follow_route(topology, tables, 0, 2))[:3] == [WAN, WAN, 10 * WAN]


def test_workers_that_share_a_node_cannot_have_their_own_uplinks():
    sync = {"scheme": "local-sgd", "period": 2, "bandwidth": f"{WAN} B/s"}
    plan = {"synchronization": sync, "gpus_per_node": 2, "fabric": "pcie-2-x16"}
    with pytest.raises(UnrunnableError, match="2 nodes have 4"):
        build_topology(2, **plan)
