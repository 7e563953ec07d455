"""Select the algorithm of each of a plan's messages, and cache its traffic on a topology."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    LIBRARY_FASTEST_ALGORITHM,
    UNNAMED_ALGORITHMS,
    Collective,
    fixed_algorithm,
)
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.traffic import MAX_SCALAR_BYTES
from rehearsal.simulator.engines.routing.connection_windows import sum_link_latencies
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup, PlacedMesh
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.fastest_algorithm import (
    list_candidates,
)
from rehearsal.simulator.engines.routing.layout_planning import (
    RING_ORDERED_ALGORITHMS,
    LayoutPlanner,
)
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.engines.routing.node_bandwidth import has_switches
from rehearsal.simulator.engines.routing.ring_planning import (
    RingPlanner,
)
from rehearsal.simulator.engines.routing.server_rounds import route_server_message
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, Message, Transfer
from rehearsal.simulator.timing.collective_estimates import CollectiveEstimate
from rehearsal.simulator.timing.server_exchange import ServerExchange

_DEFAULT_ALGORITHMS = {"broadcast": "chain", "reduce": "chain"}
_SHARDED_PATTERNS = frozenset({"all-gather", "reduce-scatter"})
# Their rings follow the cables, so the rings of an ideal switch do not bound their time.
_CABLE_FOLLOWING_ALGORITHMS = frozenset({"multi-ring", "hierarchical"})


@dataclass(frozen=True, kw_only=True, eq=False)
class TrafficBuilder:
    """Turns messages into routed `Traffic` on a network topology, and caches it.

    Fields:
        dp_algorithm: Algorithm of the data-parallel all-reduce, as in `CostModel`.
        library_algorithm: Returns the algorithm that the library selects.
        library_all_reduces: Those that it can be told to run across sites instead.
        ideal_estimate: Estimates a collective on a non-blocking network; returns None if that is
            not a lower bound.
        traffic_by_collective: The first traffic built for each kind of collective, for reports.
    """

    layouts: LayoutPlanner
    mesh: PlacedMesh
    dp_algorithm: str
    library_algorithm: Callable[[Message], str]
    library_all_reduces: tuple[str, ...]
    ideal_estimate: Callable[[Message, str], CollectiveEstimate | None]
    exchange: ServerExchange | None = None
    traffic_by_collective: dict[Collective, Traffic] = field(default_factory=dict)
    _traffic_cache: dict[tuple[object, ...], Traffic] = field(default_factory=dict, repr=False)

    @property
    def router(self) -> Router:
        """The physical links and their routes."""
        return self.layouts.message_router.router

    @property
    def endpoint_costs(self) -> EndpointCosts:
        """The latencies and rates of the nodes."""
        return self.layouts.message_router.endpoint_costs

    @property
    def ring_planner(self) -> RingPlanner:
        """The ring orders of the plan's groups."""
        return self.layouts.ring_planner

    def shares_links(self, placed_message: SentMessage, *, has_switched_nodes: bool) -> bool:
        """Return whether a message crosses links that other messages may use.

        If `has_switched_nodes`, links within a node count as free of contention.
        """
        if placed_message.message.time is not None:  # a measured time already includes contention
            return False
        if placed_message.message.pattern in SERVER_PATTERNS:
            return self.exchange is not None and self.exchange.cluster.num_nodes > 1
        # Without a route, a group within a node would take the time of its axis's worst group.
        groups = self.mesh.groups(
            placed_message.message, placed_message.sim_ranks, whole_stage=True
        )
        if len(groups[0]) < 2:
            return False
        if not has_switched_nodes:
            return True
        if self._takes_only_switch_latency(placed_message.message, groups):
            return False
        return any(map(self.endpoint_costs.is_multi_node, groups))

    def _takes_only_switch_latency(self, message: Message, groups: Sequence[DeviceGroup]) -> bool:
        """Return whether a message is a scalar whose routes would add nothing to its time."""
        if message.num_bytes > MAX_SCALAR_BYTES or self._may_have_unseen_links:
            return False
        uses_cpu = self.endpoint_costs.cpu_cost(groups).is_nonzero
        return not (uses_cpu or sum_link_latencies(self.router))

    def build_traffic(self, placed_message: SentMessage) -> Traffic:
        """Route a message of any pattern and return the traffic that it puts on links."""
        message = placed_message.message
        groups = tuple(self.mesh.groups(message, placed_message.sim_ranks))
        if message.sends:
            return self._exchange_traffic(message.sends, groups)
        match message.pattern:
            case "send" | "neighbour-exchange":
                return self._p2p_traffic(message, groups)
            case "push" | "pull":
                return self._server_traffic(message, groups)
            case _:
                algorithm = self.select_algorithm(placed_message)
                return self.collective_traffic(message, groups, algorithm)

    def message_layout(self, placed_message: SentMessage) -> MessageLayout | None:
        """Return a message's algorithm and device order; None if it lists its own sends.

        A ring shift becomes a neighbour exchange between consecutive ranks.
        """
        message = placed_message.message
        groups = tuple(self.mesh.groups(message, placed_message.sim_ranks))
        if message.sends:
            return None
        match message.pattern:
            case "send":
                return MessageLayout("send", "", groups, message.num_bytes)
            case "neighbour-exchange" as pattern:
                group_size = len(groups[0])
                pairs = tuple((rank, (rank + 1) % group_size) for rank in range(group_size))
                options = CollectiveOptions(pairs=pairs)
                return MessageLayout(pattern, "direct", groups, message.num_bytes, options)
            case "push" | "pull" as pattern:
                return MessageLayout(pattern, "sharded", groups, message.num_bytes)
            case pattern:
                algorithm = self.select_algorithm(placed_message)
                return self.layouts.plan_layout(pattern, message.num_bytes, groups, algorithm)

    def _record_collective(
        self,
        message: Message,
        groups: tuple[DeviceGroup, ...],
        traffic: Traffic,
        algorithm: str,
        estimate: CollectiveEstimate | None = None,
    ) -> None:
        """Record the first collective of each kind with its algorithm and protocol, for reports."""
        size = float(message.num_bytes)
        num_ranks = len(groups[0])
        protocol = (estimate or self.endpoint_costs.slowest_link_fit(groups)).protocol
        collective = Collective(message.pattern, message.axis, size, num_ranks, algorithm, protocol)
        self.traffic_by_collective.setdefault(collective, traffic)

    def select_algorithm(self, placed_message: SentMessage) -> str:
        """Return the name of the algorithm that a collective uses on this topology.

        Where the library cannot see the links, it may be the fastest on them. Elsewhere the library
        selects it if the network has switches or the plan names no algorithm. Otherwise it is the
        fixed algorithm if there is one, a chain for broadcast and reduce, and a ring for the rest.
        """
        message, sim_ranks, _ = placed_message
        groups = self.mesh.groups(message, sim_ranks, whole_stage=True)
        is_fastest = self.dp_algorithm in {FASTEST_ALGORITHM, LIBRARY_FASTEST_ALGORITHM}
        if is_fastest and self._may_have_unseen_links and any(map(self.has_unseen_links, groups)):
            # All stages share the links, and they must agree whether or not ranks are folded.
            all_groups = filter(self.has_unseen_links, self.mesh.groups_of_all_stages(message))
            return self.fastest_algorithm(message, tuple(all_groups), self.dp_algorithm)
        required = fixed_algorithm(message, self.dp_algorithm)
        if has_switches(self.router) or (required or self.dp_algorithm) in UNNAMED_ALGORITHMS:
            return self.library_algorithm(message)
        return required or _DEFAULT_ALGORITHMS.get(message.pattern, "ring")

    @property
    def _may_have_unseen_links(self) -> bool:
        """Whether any group can have them, which saves asking each of thousands."""
        return bool(self.layouts.message_router.device_sites) or not has_switches(self.router)

    def has_unseen_links(self, group: DeviceGroup) -> bool:
        """Return whether a group spans sites, or nodes of a graph without switches."""
        if has_switches(self.router):
            return self.layouts.message_router.spans_sites([group])
        return self.endpoint_costs.is_multi_node(group)

    def fastest_algorithm(
        self, message: Message, groups: tuple[DeviceGroup, ...], scope: str
    ) -> str:
        """Return the fastest algorithm of a collective that all `groups` run at once.

        Args:
            scope: `library-fastest` limits the choice to the algorithms that the library has.
        """
        pattern: CollectivePattern = message.pattern  # type: ignore[assignment]  # never a send
        size = message.num_bytes
        options = self.layouts.group_options(groups[0])
        candidates = list_candidates(pattern, len(groups), len(groups[0]), options)
        if scope == LIBRARY_FASTEST_ALGORITHM:
            # NCCL's trees connect hosts that are no neighbours, which RDMA cables cannot do.
            if pattern != "all-reduce" or not self.layouts.message_router.spans_sites(groups):
                return self.library_algorithm(message)
            candidates = [name for name in candidates if name in self.library_all_reduces]
        elif pattern in _SHARDED_PATTERNS and not self.layouts.find_islands(pattern, groups):
            candidates.remove("hierarchical")  # it sends the same bytes between nodes as a ring
        estimates = {
            name: self.ideal_estimate(message, name)
            for name in (self.library_algorithm(message), *candidates)
        }
        unbounded = () if has_switches(self.router) else _CABLE_FOLLOWING_ALGORITHMS
        min_times = {
            name: estimate.time if estimate and name not in unbounded else 0.0
            for name, estimate in estimates.items()
        }
        return self.layouts.select_fastest((pattern, size, groups), min_times, estimates).algorithm

    def collective_traffic(
        self, message: Message, groups: tuple[DeviceGroup, ...], algorithm: str
    ) -> Traffic:
        """Return the traffic of a collective that all `groups`, each in rank order, run at once.

        Raises:
            GraphError: Failed links disconnect a group, or its switches cannot reduce.
        """
        pattern: CollectivePattern = message.pattern  # type: ignore[assignment]  # never a send
        size = message.num_bytes
        estimate = self.ideal_estimate(message, algorithm)
        cache_key = (pattern, size, groups, algorithm, estimate)
        if cache_key not in self._traffic_cache:
            router = self.layouts.message_router
            layout = self.layouts.plan_layout(pattern, size, groups, algorithm)
            traffic = router.route_chosen_layout(layout, estimate)
            self._traffic_cache[cache_key] = router.merge_across_sites(traffic, groups)
        if algorithm in RING_ORDERED_ALGORITHMS:
            self.ring_planner.order_groups(groups)  # reports list ring orders, even if cached
        self._record_collective(
            message, groups, self._traffic_cache[cache_key], algorithm, estimate
        )
        return self._traffic_cache[cache_key]

    def _p2p_traffic(self, message: Message, groups: tuple[DeviceGroup, ...]) -> Traffic:
        """Return the traffic of a point-to-point send or of a ring shift."""
        cache_key = (message.pattern, message.num_bytes, groups, message.is_async_send)
        if cache_key not in self._traffic_cache:
            self._traffic_cache[cache_key] = self.layouts.message_router.route_shift(
                groups,
                message.num_bytes,
                self.mesh.list_pipelines() if message.axis == "pipeline" else groups,
                is_ring=message.pattern == "neighbour-exchange",
                is_async=message.is_async_send,
            )
        return self._traffic_cache[cache_key]

    def _exchange_traffic(
        self, sends: tuple[Transfer, ...], groups: tuple[DeviceGroup, ...]
    ) -> Traffic:
        """Return the traffic of a concurrent exchange between neighbours."""
        cache_key = ("neighbour-exchange", sends, groups)
        if cache_key not in self._traffic_cache:
            sources, targets, sizes = zip(*sends, strict=True)
            endpoints = np.array([sources, targets], np.int64)
            round_ = Round(endpoints[0], endpoints[1], np.array(sizes, float), 1)
            self._traffic_cache[cache_key] = self.layouts.message_router.route_sends(groups, round_)
        return self._traffic_cache[cache_key]

    def _server_traffic(self, message: Message, groups: tuple[DeviceGroup, ...]) -> Traffic:
        """Return the inter-node traffic of a parameter-server push or pull."""
        cache_key = (message.pattern, message.num_bytes, groups)
        if cache_key not in self._traffic_cache:
            assert self.exchange is not None, "a push or pull needs parameter servers"
            self._traffic_cache[cache_key] = route_server_message(
                message, groups, self.exchange, self.ring_planner, self.layouts.message_router
            )
        self._record_collective(message, groups, self._traffic_cache[cache_key], "sharded")
        return self._traffic_cache[cache_key]
