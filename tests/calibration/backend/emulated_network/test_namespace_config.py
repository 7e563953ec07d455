"""The generated `ip` and `tc` commands match the routes. No network is built."""

import re
from itertools import permutations

import pytest

from rehearsal.calibration.backend.emulated_network.errors import EmulationError
from rehearsal.calibration.backend.emulated_network.namespace_config import (
    build_namespace_configs,
    build_routing_tables,
    cable_name,
    node_address,
)
from rehearsal.calibration.backend.emulated_network.traffic_shaping import (
    ShapedLink,
    TrafficShaping,
    build_tc_commands,
)
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.network import Cable, build_network
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy

LINK = {"bandwidth": 12.5e6, "latency": 0.002}
TOPOLOGIES = [
    ("ring", {"hosts": 6}),
    ("wheel", {"hosts": 7}),
    ("random", {"hosts": 9, "probability": 0.3, "seed": 2}),
    ("star", {"hosts": 5}),
    ("torus", {"shape": [3, 3]}),
    ("fat-tree", {"k": 4}),
]


def build_routed_network(family, parameters):
    network = build_topology(family, **parameters, **LINK)
    return RoutedNetwork(network=network, paths=default_path_policy(network), spread="one")


@pytest.mark.parametrize(("family", "parameters"), TOPOLOGIES)
def test_routing_tables_follow_the_predicted_routes(family, parameters):
    routed_network = build_routed_network(family, parameters)
    network, routing_tables = routed_network.network, build_routing_tables(routed_network)
    pairs = list(permutations(range(network.num_hosts), 2))
    routes = routed_network.routes(pairs)
    for pair_index, (sender, receiver) in enumerate(pairs):
        node, path = sender, []
        while node != receiver:
            path.append(routing_tables.next_links[node][receiver])
            node = int(network.target[path[-1]])
        assert sorted(path) == routes.for_pair(pair_index)[0].tolist()
        assert all((sender, receiver) in routing_tables.pairs_by_link[link] for link in path)


def test_multipath_routes_are_rejected():
    # With split routing, traffic from host 0 to host 2 leaves on two links.
    square = RoutedNetwork(network=build_topology("ring", hosts=4, **LINK), spread="split")
    with pytest.raises(EmulationError, match="one route per host"):
        build_routing_tables(square)


@pytest.mark.parametrize(("family", "parameters"), TOPOLOGIES)
def test_static_arp_entries_match_the_peer_mac_address(family, parameters):
    network = build_routed_network(family, parameters).network
    commands_by_node = [
        "\n".join(config.ip_commands)
        for config in build_namespace_configs(
            build_routed_network(family, parameters), TrafficShaping()
        )
    ]
    for link in range(network.num_links):
        source, target = int(network.source[link]), int(network.target[link])
        name = cable_name(link)
        (mac_address,) = re.findall(rf"link set {name} address (\S+)", commands_by_node[source])
        (arp_entry,) = re.findall(rf"lladdr (\S+) dev {name}\b", commands_by_node[target])
        assert mac_address == arp_entry


def test_addresses_are_unique_and_avoid_0_and_255():
    addresses = [node_address(node) for node in range(1000)]
    assert len(addresses) == len(set(addresses))
    assert {address.split(".")[-1] for address in addresses}.isdisjoint({"0", "255"})


def test_a_link_is_shaped_to_its_bandwidth_in_bits():
    link = ShapedLink("cable3", 12.5e6, [("10.77.0.1", "10.77.0.2")])
    for queueing in ("fair", "first-come"):
        text = "\n".join(build_tc_commands(link, TrafficShaping(queueing=queueing)))
        assert "rate 100000000bit" in text


def test_each_host_pair_on_a_fair_queueing_link_gets_a_separate_htb_class():
    pairs = [("10.77.0.1", f"10.77.0.{k}") for k in range(2, 40)]
    text = "\n".join(build_tc_commands(ShapedLink("cable3", 1e7, pairs), TrafficShaping()))
    class_ids = re.findall(r"match ip src .* flowid (\S+)", text)
    assert len(pairs) == len(set(class_ids))
    assert set(class_ids) <= set(re.findall(r"classid (\S+)", text))


def _configure_two_hosts(bandwidth, latency):
    network = build_network("pair", 2, [Cable(0, 1, bandwidth, latency)])
    return build_namespace_configs(RoutedNetwork(network=network), TrafficShaping())[0]


@pytest.mark.parametrize(("latency", "delay"), [(0.0, 0.0), (5e-6, 0.0), (0.002, 0.002)])
def test_a_cable_is_delayed_unless_the_machine_takes_as_long_by_itself(latency, delay):
    assert [cable.delay for cable in _configure_two_hosts(1e7, latency).cables] == [delay]


def test_tcp_buffers_hold_a_round_trip_at_the_rate_of_the_link():
    # 20 Mbit/s and 181 ms have 905 kB in flight. Linux may use only half of a buffer for data.
    for latency, least, most in ((0.181, 2 * 905_000, 3 * 905_000), (0.0, 262_144, 262_144)):
        sysctls = _configure_two_hosts(2.5e6, latency).sysctls
        send, receive = (int(sysctls[f"net/ipv4/tcp_{kind}mem"].split()[-1]) for kind in "wr")
        assert least <= send <= most < receive


def test_parallel_cables_get_separate_interfaces():
    cable = Cable(0, 1, 1e7, 0.0)
    routed_network = RoutedNetwork(network=build_network("pair", 2, [cable, cable]), spread="one")
    configs = build_namespace_configs(routed_network, TrafficShaping())
    assert [cable.name for cable in configs[0].cables] == ["cable0", "cable1"]
    assert configs[1].cables == []


def test_payload_fraction_excludes_headers():
    # 1500 - 20 - 20 - 12 of every 1500 + 14 bytes.
    assert TrafficShaping(mtu=1500).payload_fraction == 1448 / 1514
