"""Translate a routed network into `ip` and `tc` commands for each namespace.

Node k is namespace k. Cable k is interface `cablek` at both ends: link 2k leaves the first end and
link 2k + 1 the second. Each node's address is on a separate interface, so that it survives link
failures. Each node has one route per host, the same as in the simulator. ARP entries are static, so
that links carry only the measured traffic.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import permutations
from typing import NamedTuple

import numpy as np

from rehearsal.calibration.backend.emulated_network.errors import EmulationError
from rehearsal.calibration.backend.emulated_network.traffic_shaping import (
    ShapedLink,
    TrafficShaping,
    build_tc_commands,
)
from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.units import Bytes, Seconds

HOST_INTERFACE = "eth0"  # the interface that has a node's address
_NODES_PER_SUBNET = 250  # per /24, avoiding the addresses .0 and .255
_OWN_TABLE = 100  # the routing table of the packets that a node itself sends
MIN_DELAY: Seconds = 1e-4  # a hop through this machine takes about as long by itself
_BUFFER_PER_WINDOW = 2  # Linux keeps up to half of a buffer for its own structures
_RECEIVE_BUFFER_RATIO = 32
_MAX_WINDOW = 60_000_000  # times `_RECEIVE_BUFFER_RATIO`, it must fit a C int


class CableConfig(NamedTuple):
    """A cable whose two ends have the same name: a veth pair, or tap devices if it has a delay.

    Fields:
        peer: The namespace of the other end.
    """

    name: str
    peer: int
    delay: Seconds


class NamespaceConfig(NamedTuple):
    """The setup of one node's namespace.

    The supervisor receives this as a JSON array, so the field order matters.

    Fields:
        label: The node's name in error messages.
        sysctls: Values by path below /proc/sys.
        cables: The cables that this namespace creates, in order.
        ip_commands: Input of `ip -batch`, run once all cables exist.
        tc_commands: Input of `tc -batch`, run last.
        link_up_commands: The `ip_commands` that bring each cable up, by cable name.
    """

    label: str
    sysctls: dict[str, str]
    cables: list[CableConfig]
    ip_commands: list[str]
    tc_commands: list[str]
    link_up_commands: dict[str, list[str]]


def node_address(node: int) -> str:
    """Return the IPv4 address of a node.

    >>> node_address(0), node_address(250)
    ('10.77.0.1', '10.77.1.1')
    """
    subnet, offset = divmod(node, _NODES_PER_SUBNET)
    return f"10.77.{subnet}.{offset + 1}"


def cable_name(link: int) -> str:
    """Return the name of a link's interface, which is the same at both ends."""
    return f"cable{link // 2}"


class RoutingTables(NamedTuple):
    """The next-hop link of every node, and the host pairs routed over every link.

    Fields:
        next_links: For each node, the outgoing link by destination host.
        pairs_by_link: For each link, the (sender, receiver) pairs that cross it.
        own_links: For each node, the outgoing links of its own packets that differ from those.
    """

    next_links: list[dict[int, int]]
    pairs_by_link: list[list[tuple[int, int]]]
    own_links: list[dict[int, int]]


def build_routing_tables(routed_network: RoutedNetwork) -> RoutingTables:
    """Route the traffic of every pair of hosts.

    Raises:
        CutError: Failed links disconnect a pair.
        EmulationError: A node would need two routes to one host for the same packets.
    """
    network = routed_network.network
    pairs = list(permutations(range(network.num_hosts), 2))
    routes = routed_network.routes(pairs)
    pairs_by_link: list[list[tuple[int, int]]] = [[] for _ in range(network.num_links)]

    # A node may send its own packets to a host over another link than those that it forwards.
    first_links: list[dict[int, int]] = [{} for _ in range(network.num_nodes)]
    forwarding_links: list[dict[int, int]] = [{} for _ in range(network.num_nodes)]
    for pair_index, pair in enumerate(pairs):
        sender, receiver = pair
        for link in routes.for_pair(pair_index)[0].tolist():
            pairs_by_link[link].append(pair)
            node = int(network.source[link])
            table = first_links[node] if node == sender else forwarding_links[node]
            existing_link = table.setdefault(receiver, link)
            if existing_link != link:
                raise EmulationError(
                    f"traffic to {network.labels[receiver]} is routed over both "
                    f"{network.link_name(existing_link)} and {network.link_name(link)}, but a"
                    " network namespace supports only one route per host"
                )

    # Where the two differ, the main table has the forwarding link, and `own_links` the other.
    next_links = []
    own_links = []
    for sending, forwarding in zip(first_links, forwarding_links, strict=True):
        main_table = sending | forwarding
        next_links.append(main_table)
        own_links.append(dict(sending.items() - main_table.items()))
    return RoutingTables(next_links, pairs_by_link, own_links)


def find_longest_routes(routed_network: RoutedNetwork) -> tuple[Seconds, Bytes]:
    """Return the longest one-way delay of any route, and the most bytes that one has in flight."""
    network = routed_network.network
    pairs = list(permutations(range(network.num_hosts), 2))
    routes = routed_network.routes(pairs)
    delays = _list_delays(network)
    paths = [routes.for_pair(index)[0] for index in range(len(pairs))]
    longest_delay = max((delays[path].sum() for path in paths), default=0.0)
    in_flight = (2 * delays[path].sum() * network.bandwidth[path].min() for path in paths)
    return float(longest_delay), float(max(in_flight, default=0.0))


def _list_delays(network: Network) -> FloatArray:
    return np.where(network.latency < MIN_DELAY, 0.0, network.latency)


def build_namespace_configs(
    routed_network: RoutedNetwork, shaping: TrafficShaping
) -> list[NamespaceConfig]:
    """Return the setup of every node's namespace. Routes must be single-path."""
    network = routed_network.network
    routing_tables = build_routing_tables(routed_network)
    _, bytes_in_flight = find_longest_routes(routed_network)
    window = min(shaping.tcp_window + round(_BUFFER_PER_WINDOW * bytes_in_flight), _MAX_WINDOW)
    queue_length = max(shaping.queue_length, window // shaping.mtu if bytes_in_flight else 0)
    shaping = shaping._replace(tcp_window=window, queue_length=queue_length)
    shaped_links = [
        ShapedLink(
            interface=cable_name(link),
            bandwidth=float(network.bandwidth[link]),
            address_pairs=[
                (node_address(sender), node_address(receiver))
                for sender, receiver in routing_tables.pairs_by_link[link]
            ],
        )
        for link in range(network.num_links)
    ]
    return [
        _build_namespace_config(network, node, routing_tables, shaping, shaped_links)
        for node in range(network.num_nodes)
    ]


def _build_namespace_config(
    network: Network,
    node: int,
    tables: RoutingTables,
    shaping: TrafficShaping,
    shaped_links: list[ShapedLink],
) -> NamespaceConfig:
    outgoing_links = [link for link in range(network.num_links) if network.source[link] == node]
    link_up_commands = {
        cable_name(link): list(_link_up_commands(network, link, tables, shaping))
        for link in outgoing_links
    }
    return NamespaceConfig(
        label=network.labels[node],
        sysctls=_build_sysctls(shaping),
        cables=[
            CableConfig(cable_name(link), int(network.target[link]), _list_delays(network)[link])
            for link in outgoing_links
            # Only one end creates a cable.
            if link % 2 == 0
        ],
        ip_commands=[
            "link set lo up",
            # An unconnected veth pair holds the address; it needs no further kernel module.
            f"link add {HOST_INTERFACE} type veth peer name behind0",
            f"address add {node_address(node)}/32 dev {HOST_INTERFACE}",
            f"link set {HOST_INTERFACE} up",
            "link set behind0 up",
            *([f"rule add iif lo table {_OWN_TABLE}"] if tables.own_links[node] else []),
            *(line for lines in link_up_commands.values() for line in lines),
        ],
        tc_commands=[
            line
            for link in outgoing_links
            for line in build_tc_commands(shaped_links[link], shaping)
        ],
        link_up_commands=link_up_commands,
    )


def _link_up_commands(
    network: Network, link: int, tables: RoutingTables, shaping: TrafficShaping
) -> Iterable[str]:
    """Yield the commands that bring up a link's interface and its routes."""
    name = cable_name(link)
    local_address = node_address(int(network.source[link]))
    peer_address = node_address(int(network.target[link]))
    # Disable segmentation offload, or the shaper would pass many packets as one.
    frame_options = f"mtu {shaping.mtu} gso_max_segs 1 txqueuelen 1000"
    yield f"link set {name} address {_mac_address(link)} {frame_options} up"
    yield f"neighbour replace {peer_address} lladdr {_mac_address(link ^ 1)} dev {name}"
    via = f"via {peer_address} dev {name} onlink src {local_address}"
    via += " rto_min 1s"  # a burst can wait in a queue for longer than TCP's usual 0.2 s
    if _list_delays(network).any():  # skip TCP's slow start, which a long job has left behind
        num_packets = shaping.tcp_window // shaping.mtu
        via += f" initcwnd {num_packets} initrwnd {num_packets}"
    for links, table in ((tables.next_links, ""), (tables.own_links, f" table {_OWN_TABLE}")):
        for host, next_link in links[network.source[link]].items():
            if next_link == link:
                yield f"route replace {node_address(host)}/32 {via}{table}"


def _mac_address(link: int) -> str:
    """Return the MAC address of a link's source interface."""
    return f"02:00:00:{link >> 16 & 255:02x}:{link >> 8 & 255:02x}:{link & 255:02x}"


def _build_sysctls(shaping: TrafficShaping) -> dict[str, str]:
    # Short packets overtake on a fair link. TCP must not take that for a loss, and Linux drops a
    # packet that ACKs have overtaken by a whole receive window.
    reordering = {"net/ipv4/tcp_sack": "0", "net/ipv4/tcp_reordering": "300"}
    send_buffer = shaping.tcp_window
    receive_buffer = _RECEIVE_BUFFER_RATIO * shaping.tcp_window
    return {
        **(reordering if shaping.queueing == "fair" else {}),
        "net/ipv4/ip_forward": "1",
        # The two directions of a connection may take different paths.
        "net/ipv4/conf/all/rp_filter": "0",
        "net/ipv4/conf/default/rp_filter": "0",
        "net/ipv4/conf/all/send_redirects": "0",
        "net/ipv4/conf/default/send_redirects": "0",
        "net/ipv6/conf/all/disable_ipv6": "1",
        "net/ipv6/conf/default/disable_ipv6": "1",
        "net/ipv4/tcp_congestion_control": shaping.congestion_control,
        "net/ipv4/tcp_rmem": f"4096 {receive_buffer} {receive_buffer}",
        "net/ipv4/tcp_wmem": f"4096 {send_buffer} {send_buffer}",
        # Keep earlier flows and idle periods from changing how a flow starts.
        "net/ipv4/tcp_no_metrics_save": "1",
        "net/ipv4/tcp_slow_start_after_idle": "0",
        "net/ipv4/tcp_retries2": str(shaping.num_retries),
        "net/ipv4/tcp_syn_retries": str(shaping.num_retries),
    }
