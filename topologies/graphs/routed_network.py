"""A network with its routing policy and failed links, and the link loads of its traffic."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.closed_form_routing import MultipathPolicy
from rehearsal.topologies.graphs.network import Network, PartitionError
from rehearsal.topologies.graphs.ragged_arrays import (
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routing import (
    PathPolicy,
    bundle_representatives,
    check_routing,
    compute_routes,
    format_failed_links,
)
from rehearsal.topologies.graphs.shortest_paths import (
    StateGraph,
    build_state_graph,
    compute_distances,
    search_batch_size,
)
from rehearsal.topologies.graphs.topology_metrics import compute_metrics
from rehearsal.units import format_quantity

_MAX_PAIRS_PER_BATCH = 1 << 14  # bounds memory


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RoutedNetwork:
    """A network with a routing policy. Its endpoints are the hosts.

    Fields:
        paths, spread, seed: See `compute_routes`.
        num_flows: The flows between two hosts that ECMP hashes, over all their NICs.
        failed: Links that are down. A cut cable lists both directions.
        hosts: The host of `cabling` that each endpoint is. Empty unless they are renumbered.
        cabling: `network` with its own numbering, if the endpoints are renumbered.
        representative: For each link, the link that represents its bundle of equally loaded links.

    Raises:
        GraphError: The network does not support these paths or has no such links.
    """

    network: Network
    paths: PathPolicy = "shortest"
    spread: MultipathPolicy = "split"
    seed: int = 0
    num_flows: int = 1
    failed: tuple[int, ...] = ()
    hosts: tuple[int, ...] = ()
    cabling: Network | None = None
    representative: IntArray = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Validate the routing options and group the links that always carry equal loads."""
        cabling = self.cabling or self.network
        check_routing(cabling, self.paths, self.spread, self.failed)
        representative = bundle_representatives(cabling, self.spread, self.failed)
        object.__setattr__(self, "representative", representative)

    def with_routing(self, **changes: Any) -> Self:
        """Return the same links with another `spread`, `seed` or `num_flows`."""
        return replace(self, **changes)

    def with_placement(self, hosts: Sequence[int]) -> RoutedNetwork:
        """Return the network whose first endpoints are `hosts`, followed by the other hosts.

        Links keep their indices and hosts their labels, and all routes stay as they are.
        """
        network = self.network
        order = np.append(hosts, np.delete(np.arange(network.num_nodes), hosts))
        index = np.argsort(order)
        renumbered = replace(
            network,
            source=index[network.source],
            target=index[network.target],
            labels=tuple(network.labels[node] for node in order),
            bisection_half=tuple(index[list(network.bisection_half)].tolist()),
            shape=(),  # this and `layout` describe hosts by their numbers
            layout=None,
        )
        all_hosts = tuple(order[: network.num_hosts].tolist())
        return replace(self, network=renumbered, hosts=all_hosts, cabling=network)

    @property
    def num_endpoints(self) -> int:
        """The number of hosts."""
        return self.network.num_hosts

    @property
    def bandwidth(self) -> FloatArray:
        """Bandwidth of every link [B/s]."""
        return self.network.bandwidth

    @property
    def needs_route_per_pair(self) -> bool:
        """Whether link loads come from each pair's route, not from flows merged by receiver."""
        cabling = self.cabling or self.network
        has_closed_form_routing = cabling.layout is not None and cabling.num_switches > 0
        is_single_path = self.spread != "split" or self.paths == "dimension-order"
        is_uneven = bool(self.failed) or cabling.may_have_unequal_paths
        return has_closed_form_routing or is_single_path or is_uneven

    def link_name(self, link: int) -> str:
        """Return `from → to`, using the labels of the link's end nodes."""
        return self.network.link_name(link)

    def routes(
        self, pairs: ArrayLike, *, bundled: bool = False, flows: IntArray | None = None
    ) -> Routes:
        """Return the routes of host pairs.

        Args:
            pairs: Rows of (sender, receiver).
            bundled: Of equally loaded parallel links, list only their `representative`.
            flows: For each pair, a row of the flows that it uses. Default: all `num_flows`.

        Raises:
            PartitionError: Failed links separate a pair.
        """
        return compute_routes(
            self.cabling or self.network,
            np.array(self.hosts)[np.asarray(pairs, np.int64)] if self.hosts else pairs,
            paths=self.paths,
            spread=self.spread,
            seed=self.seed,
            flows=np.arange(self.num_flows) if flows is None else flows,
            failed=self.failed,
            bundled=bundled,
        )

    def describe(self) -> str:
        """Return a one-line summary of the topology's metrics and its failed cables."""
        text = summarize_network(self.cabling or self.network, self.failed)
        return f"{text}, {format_failed_links(self.failed)}" if self.failed else text


def default_path_policy(network: Network) -> PathPolicy:
    """Return the routing policy that real hardware with this topology uses.

    Grids route in dimension order and tiered networks up and down, since neither can deadlock. All
    other networks use shortest paths.
    """
    if network.shape:
        return "dimension-order"
    return "up-down" if network.levels else "shortest"


def summarize_network(network: Network, failed: Iterable[int] = ()) -> str:
    """Return one line with a network's name and metrics, excluding `failed` links."""
    if network.num_hosts < 2:
        return network.name
    try:
        metrics = compute_metrics(network, failed)
    except PartitionError:
        return f"{network.name}: partitioned, some hosts cannot reach each other"
    host_bandwidths = np.unique(network.bandwidth[network.source < network.num_hosts])
    bisection_text = format_quantity(metrics.bisection_bandwidth, "B/s")
    if len(host_bandwidths) == 1:
        num_links = metrics.bisection_bandwidth / float(host_bandwidths[0])
        bisection_text = f"{num_links:.4g} × {format_quantity(float(host_bandwidths[0]), 'B/s')}"
    if metrics.bisection_method.startswith("upper bound"):
        bisection_text = f"at most {bisection_text}"
    paths_text = f"diameter {metrics.diameter}, mean path {metrics.mean_path_length:.3g}"
    text = f"{network.name}: {paths_text}, bisection {bisection_text}"
    if metrics.oversubscription is None:
        return text
    return f"{text}, oversubscription {metrics.oversubscription:.3g}"


def compute_link_loads(
    routed_network: RoutedNetwork, endpoints: IntArray, amounts: FloatArray
) -> FloatArray:
    """Return the total traffic on every link, given the traffic between pairs of hosts.

    Evenly split traffic takes the same next hops whatever its source, so all traffic to one host
    merges into a single flow. The cost then depends on the number of receivers, not of pairs.

    Args:
        endpoints: Rows of (sender, receiver).
        amounts: Bytes, or a rate, for each pair.

    Raises:
        PartitionError: Failed links separate a pair.
    """
    network = routed_network.network
    if routed_network.needs_route_per_pair:
        loads = np.zeros(network.num_links)
        for start in range(0, len(endpoints), _MAX_PAIRS_PER_BATCH):
            batch = slice(start, start + _MAX_PAIRS_PER_BATCH)
            routes = routed_network.routes(endpoints[batch], bundled=True)
            loads += routes.link_loads(amounts[batch], len(loads))
        # Only representatives were routed. Copy their load to the rest of each bundle.
        return loads[routed_network.representative]
    is_up_down = routed_network.paths == "up-down"
    graph = build_state_graph(network, up_down=is_up_down)
    receivers, receiver_index = np.unique(endpoints[:, 1], return_inverse=True)
    loads = np.zeros(network.num_links)
    batch_size = search_batch_size(graph)
    for start in range(0, len(receivers), batch_size):
        in_batch = (receiver_index >= start) & (receiver_index < start + batch_size)
        destinations = receivers[start : start + batch_size]
        if is_up_down:  # a path ends in the receiver's descending vertex
            destinations = destinations + network.num_nodes
        flow_id = (receiver_index[in_batch] - start) * graph.num_states + endpoints[in_batch, 0]
        is_remote = endpoints[in_batch, 0] != endpoints[in_batch, 1]
        loads += _propagate_flows(
            graph, destinations, flow_id[is_remote], amounts[in_batch][is_remote]
        )
    return loads


def _propagate_flows(
    graph: StateGraph, destinations: IntArray, key: IntArray, amount: FloatArray
) -> FloatArray:
    """Return the link loads of flows that split evenly over their shortest paths.

    Args:
        destinations: Vertices of `graph` at which flows end.
        key: For each flow, index into `destinations` · `graph.num_states` + start vertex.
    """
    distances = compute_distances(graph, destinations)
    hops = distances.hops.ravel()
    num_paths = distances.num_paths.ravel()
    loads = np.zeros(int(graph.link.max(initial=-1)) + 1)

    # Each iteration moves all flows one hop nearer to their destinations.
    while len(key):
        # Flows at the same vertex with the same destination merge.
        key, inverse = np.unique(key, return_inverse=True)
        amount = segment_sum(inverse, amount, len(key))
        destination_index, state = np.divmod(key, graph.num_states)

        # Of the edges that leave each flow's vertex, keep those on a shortest path.
        flow_index, position = expand_groups(graph.out_offsets, state)
        edge = graph.out_edges[position]
        next_flow_id = destination_index[flow_index] * graph.num_states + graph.target[edge]
        is_nearer = hops[next_flow_id] == hops[key[flow_index]] - 1
        flow_index = flow_index[is_nearer]
        edge = edge[is_nearer]
        next_flow_id = next_flow_id[is_nearer]

        # An edge gets the fraction of the shortest paths that continue over it.
        forwarded = amount[flow_index] * num_paths[next_flow_id] / num_paths[key[flow_index]]
        loads += segment_sum(graph.link[edge], forwarded, len(loads))
        in_transit = hops[next_flow_id] > 0
        key = next_flow_id[in_transit]
        amount = forwarded[in_transit]
    return loads
