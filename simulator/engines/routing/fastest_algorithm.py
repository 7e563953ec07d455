"""Select the fastest algorithm of a collective by routing each one over the network's links.

This is what `fastest` means where a library's tuner cannot see what limits it: on a graph without
switches, and between sites. Each candidate is timed on idle links. Two lower bounds rule most of
them out before they are routed, or before they are simulated.

Limits: unless the library itself would select it, a candidate is left out if it has over
`MAX_ALL_PAIRS_MESSAGES` messages between all pairs of ranks, or if it has many uneven rounds on a
graph of over `MAX_SMALL_GRAPH_NODES` nodes without switches. Those take minutes to simulate. One
with over `_MAX_TRIAL_MESSAGES` is simulated only if its rounds' busiest links promise a win, so the
choice may miss one that is a few percent faster because its rounds overlap.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.timing.collective_estimates import ALL_PAIRS_PASSES
from rehearsal.units import Seconds

MAX_ALL_PAIRS_MESSAGES = 40_000
MAX_SMALL_GRAPH_NODES = 64
_MAX_TRIAL_MESSAGES = 500
_TIE_TOLERANCE = 1 + 1e-9  # smaller differences come from summation order


def list_candidates(
    pattern: CollectivePattern, num_groups: int, num_ranks: int, options: CollectiveOptions
) -> list[str]:
    """Return the algorithms that point-to-point sends can run, without a switch that reduces."""
    has_many_pairs = num_groups * num_ranks**2 > MAX_ALL_PAIRS_MESSAGES
    return [
        name
        for (its_pattern, name), algorithm in COLLECTIVE_ALGORITHMS.items()
        if its_pattern == pattern
        and not (algorithm.is_in_switch or name == "nvls-tree")
        and not (has_many_pairs and (pattern, name) in ALL_PAIRS_PASSES)
        and not algorithm.unsupported_reason(num_ranks, options)
    ]


def select_fastest(
    min_times: Mapping[str, Seconds], route: Callable[[str], Traffic], *, is_large_graph: bool
) -> str:
    """Return the algorithm with the shortest time on idle links; ties go to the first.

    Args:
        min_times: A lower bound on the time of each candidate, known without routing it. The first
            is the library's choice.
        route: Builds the traffic of a candidate.
        is_large_graph: Whether to leave out the candidates that are slow to simulate.
    """
    routed: dict[str, Traffic] = {}
    estimates: dict[str, Seconds] = {}
    for name, min_time in min_times.items():
        if min_time >= min(estimates.values(), default=inf):
            continue
        traffic = route(name)
        if not (is_large_graph and routed and len(traffic.rounds) > 2 and not traffic.is_even):
            routed[name] = traffic
            estimates[name] = max(traffic.bottleneck_time(), traffic.min_time)
    # The likely winner comes first, so that its time rules out the others.
    times: dict[str, Seconds] = {}
    for name in sorted(routed, key=estimates.__getitem__):
        traffic = routed[name]
        is_long = traffic.num_events > _MAX_TRIAL_MESSAGES
        bound = estimates[name] if is_long else traffic.time_bound()
        if bound < min(times.values(), default=inf) * _TIE_TOLERANCE:
            times[name] = traffic.isolated_time()
    limit = min(times.values()) * _TIE_TOLERANCE
    return next(name for name in routed if times.get(name, inf) <= limit)
