"""Choose a typical ECMP hash for a job whose plan states no seed.

Whether a hash is lucky depends on which nodes talk to each other. The seeds are therefore ranked on
the job's own traffic: by the time of the busiest link, summed over the kinds of message.

Limits: the ranking does not know which messages are hidden behind compute. Large jobs, whose draws
differ less, rank fewer seeds. Those of over 262,144 flows take seed 0 and get no range.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.network.rail_relays import RelayRouter
from rehearsal.simulator.engines.routing.node_bandwidth import (
    count_node_gpus,
    get_whole_network,
    has_rails,
)
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.planning.network.typical_random_graph import (
    NO_DRAWS,
    NUM_DRAWS,
    Draws,
    select_draws,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, compute_link_loads
from rehearsal.units import Count

_MAX_HASHED_FLOWS = 1 << 20  # over all seeds: a few tenths of a CPU second
_MIN_DRAWS = 4


class HostTraffic(NamedTuple):
    """The bytes, or the rate, that each row of (sender, receiver) hosts exchanges."""

    pairs: IntArray
    amounts: FloatArray


def rank_hashes(network: RoutedNetwork, kinds: Sequence[HostTraffic]) -> Draws:
    """Return the typical, the best and the worst seed for kinds of traffic that take turns."""
    num_flows = network.num_flows * sum(len(kind.pairs) for kind in kinds)
    num_draws = min(_MAX_HASHED_FLOWS // max(num_flows, 1), NUM_DRAWS)
    if num_draws < _MIN_DRAWS:
        return NO_DRAWS
    bounds: dict[int, tuple[float, ...]] = {}
    for seed in range(num_draws):
        hashed = network.with_routing(seed=seed)
        time = sum((compute_link_loads(hashed, *kind) / hashed.bandwidth).max() for kind in kinds)
        bounds[seed] = (float(f"{time:.9g}"),)  # rounding errors must not tell draws apart
    return select_draws(bounds)


def rank_traffic_hashes(builder: TrafficBuilder, kinds: Iterable[Mapping[Traffic, Count]]) -> Draws:
    """Rank the seeds for routed messages, given the number of calls of each in each kind."""
    network = get_whole_network(builder.router)
    return rank_hashes(network, [_sum_host_traffic(builder, calls) for calls in kinds])


def _sum_host_traffic(builder: TrafficBuilder, calls: Mapping[Traffic, Count]) -> HostTraffic:
    """Return the bytes that some calls send between the hosts of the graph."""
    gpus_per_domain = builder.endpoint_costs.gpus_per_node
    gpus_per_node = count_node_gpus(builder.router, gpus_per_domain)
    num_hosts = get_whole_network(builder.router).num_endpoints
    pair_ids = [np.zeros(0, np.int64)]
    sizes = [np.zeros(0)]
    for traffic, num_calls in calls.items():
        router = traffic.rounds.router
        for sender, receiver, size in traffic.rounds.iter_sends():
            if isinstance(router, RelayRouter):
                ids = router.find_relays(sender, receiver) * num_hosts + receiver
            elif has_rails(builder.router):
                ids = sender * num_hosts + receiver
            else:
                ids = sender // gpus_per_node * num_hosts + receiver // gpus_per_node
            is_remote = sender // gpus_per_domain != receiver // gpus_per_domain
            pair_ids.append(ids[is_remote])
            sizes.append(num_calls * size[is_remote])
    distinct_ids, index = np.unique(np.concatenate(pair_ids), return_inverse=True)
    pairs = np.stack(np.divmod(distinct_ids, num_hosts), 1)
    return HostTraffic(pairs, segment_sum(index, np.concatenate(sizes), len(pairs)))
