"""Reject collectives with too many distinct messages to route on a graph.

The time and memory per message and per hop are lower bounds.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.process.limits import SimulationCost, check_limits
from rehearsal.topologies.units import Bytes, Seconds

_MIN_CHECKED_MESSAGES = 100_000
_NUM_SAMPLED_ROUTES = 16
_MESSAGE_TIME: Seconds = 0.3e-6
_MESSAGE_MEMORY: Bytes = 120
_HOP_TIME: Seconds = 0.05e-6
_HOP_MEMORY: Bytes = 35
_ALL_PAIRS_ALGORITHMS = {
    ("all-to-all", "direct"),
    ("all-to-all", "pairwise"),
    ("all-gather", "direct"),
    ("reduce-scatter", "direct"),
}
_SHARDED_ALGORITHMS = {"sharded", "sharded-servers"}


def check_message_count(
    router: Router,
    collective: tuple[str, str],
    groups: Sequence[Sequence[int]],
    num_servers: int | None,
    *,
    bundled: bool,
) -> None:
    """Check the cost of routing a collective before its rounds are built.

    Args:
        collective: Pattern and algorithm.
        groups: Endpoints of each group that runs it.
        num_servers: Shards of a push or pull; None for one per rank.

    Raises:
        TooExpensive: It has too many pairs of ranks.
    """
    pattern, algorithm = collective
    first_group, num_ranks = groups[0], len(groups[0])
    if collective not in _ALL_PAIRS_ALGORITHMS and algorithm not in _SHARDED_ALGORITHMS:
        return
    is_sharded = algorithm in _SHARDED_ALGORITHMS
    num_peers = min(num_servers or num_ranks, num_ranks) if is_sharded else num_ranks
    num_messages = len(groups) * (num_ranks - 1) * num_peers
    if num_messages < _MIN_CHECKED_MESSAGES:
        return
    # From the middle, since the ends of a mesh are farther from others than average.
    middle_endpoint = first_group[num_ranks // 2]
    sample = first_group[:: max(num_ranks // _NUM_SAMPLED_ROUTES, 1)]
    sampled_peers = [endpoint for endpoint in sample if endpoint != middle_endpoint]
    routes = router.routes([(middle_endpoint, peer) for peer in sampled_peers], bundled=bundled)
    mean_hops = len(routes.link) / len(sampled_peers)
    num_concurrent = num_messages / num_ranks if algorithm == "pairwise" else num_messages
    cost = SimulationCost(
        num_messages * max(_MESSAGE_TIME, mean_hops * _HOP_TIME),
        "cluster.network.topology",
        f"the {pattern} of {num_ranks:,} ranks needs routes for {num_messages:,} messages",
        'use smaller groups, or topology = "switch"',
        num_concurrent * max(_MESSAGE_MEMORY, mean_hops * _HOP_MEMORY),
    )
    check_limits([cost])
