"""Refuses collectives with too many distinct messages to route on a graph.

The rates are lower bounds; see `prediction/effort.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.process.limits import Effort, check_limits
from rehearsal.topologies.units import Bytes, Seconds

_FEW = 100_000  # messages, which need no estimate
_SAMPLED = 16  # routes
_MESSAGE_TIME: Seconds = 0.3e-6
_MESSAGE_MEMORY: Bytes = 120
_HOP_TIME: Seconds = 0.05e-6
_HOP_MEMORY: Bytes = 35
_ALL_PAIRS = {
    ("all-to-all", "direct"),
    ("all-to-all", "pairwise"),
    ("all-gather", "direct"),
    ("reduce-scatter", "direct"),
}
_SHARDED = {"sharded", "sharded-servers"}


def check_messages(
    router: Router,
    way: tuple[str, str],
    groups: Sequence[Sequence[int]],
    servers: int | None,
    *,
    bundled: bool,
) -> None:
    """Check a collective before its rounds are built.

    Args:
        router: of the network.
        way: its pattern and algorithm.
        groups: endpoints of each group that runs it.
        servers: that share a sharded push or pull; None for one per rank [1].
        bundled: whether routes list one link of each bundle.

    Raises:
        TooExpensive: it has too many pairs of ranks.
    """
    pattern, algorithm = way
    first, ranks = groups[0], len(groups[0])
    if way not in _ALL_PAIRS and algorithm not in _SHARDED:
        return
    peers = min(servers or ranks, ranks) if algorithm in _SHARDED else ranks
    count = len(groups) * (ranks - 1) * peers
    if count < _FEW:
        return
    # From the middle, since the ends of a mesh are farther from others than average.
    middle = first[ranks // 2]
    others = [each for each in first[:: max(ranks // _SAMPLED, 1)] if each != middle]
    routes = router.routes([(middle, other) for other in others], bundled=bundled)
    hops = len(routes.link) / len(others)
    at_once = count / ranks if algorithm == "pairwise" else count
    effort = Effort(
        count * max(_MESSAGE_TIME, hops * _HOP_TIME),
        "cluster.network.topology",
        f"the {pattern} of {ranks:,} ranks needs routes for {count:,} messages",
        'use smaller groups, or topology = "switch"',
        at_once * max(_MESSAGE_MEMORY, hops * _HOP_MEMORY),
    )
    check_limits([effort])
