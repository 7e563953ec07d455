"""Choose a typical draw of a random topology whose plan states no seed.

The draws of 16 seeds are ranked by two bounds that ignore the numbering of the hosts. The host with
the fewest cables limits rings and gossip. The busiest link of an all-to-all limits experts and
parameter servers. The choice depends only on the network, so that jobs compete on the same graph.

Limits: large graphs, whose draws differ little, are ranked by the first bound or take seed 0.
"""

# ruff: noqa: PLC0415 - only plans with a topology graph need NumPy

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection

if TYPE_CHECKING:
    from rehearsal.topologies.graphs.network import Network

NUM_DRAWS = 16
SEED_KEY = "cluster.network.seed"
_MAX_DRAWN_HOSTS = 2048
_MAX_DRAWN_CABLES = 16_384
_MAX_ROUTED_HOSTS = 128


class Draws(NamedTuple):
    """The seed of a typical draw, and those of the best and the worst where they differ from it."""

    typical: int = 0
    extremes: tuple[int, ...] = ()
    num_ranked: int = NUM_DRAWS


NO_DRAWS = Draws()


def select_draws(bounds: Mapping[int, tuple[float, ...]]) -> Draws:
    """Return the median, the best and the worst seed, given bounds on the time of each."""
    ranked = sorted(bounds.values())
    median = ranked[len(ranked) // 2]
    first_seeds = {bound: seed for seed, bound in reversed([*bounds.items()])}
    typical, *extremes = (
        first_seeds[bound] for bound in dict.fromkeys([median, ranked[0], ranked[-1]])
    )
    return Draws(typical, tuple(extremes), len(bounds))


def is_random_graph(network: NetworkSection) -> bool:
    """Return whether the plan's seed draws its graph. On other graphs, it seeds the ECMP hash."""
    return network.topology in {"random", "random-regular"}


def has_open_hash(cluster: ClusterSection) -> bool:
    """Return whether ECMP hashes the flows on a fixed graph, and the plan names no seed."""
    network = cluster.network
    if network is None or cluster.nodes == 1 or network.topology == "switch":
        return False
    return network.multipath == "hashed" and network.seed is None and not is_random_graph(network)


def has_open_seed(network: NetworkSection) -> bool:
    """Return whether a topology is random, and the plan names no particular draw."""
    return is_random_graph(network) and network.seed is None


def choose_draws(network: NetworkSection, parameters: Mapping[str, Any], num_hosts: int) -> Draws:
    """Rank the draws of a random topology with the given `probability` or `degree`.

    Failed and degraded cables belong to one draw: the typical one, or else that of seed 0.
    """
    draws, graphs = _rank_draws(num_hosts, parameters.get("probability"), parameters.get("degree"))
    if not (graphs and network.names_cables):
        return draws
    fitting = (seed for seed in (draws.typical, 0) if _allows_faults(graphs[seed], network))
    return Draws(next(fitting, draws.typical))


@lru_cache(maxsize=32)
def _rank_draws(
    hosts: int, probability: float | None, degree: int | None
) -> tuple[Draws, dict[int, Network]]:
    """Return the chosen seeds and all graphs by seed; no graphs if they are large or invalid."""
    from rehearsal.topologies.graphs import GraphError, build_topology

    num_cables = hosts * (degree or (probability or 0) * (hosts - 1)) / 2
    # Only the link loads tell regular graphs apart.
    if (
        hosts > (_MAX_ROUTED_HOSTS if degree else _MAX_DRAWN_HOSTS)
        or num_cables > _MAX_DRAWN_CABLES
    ):
        return Draws(), {}
    family = "random-regular" if degree else "random"
    size = {"hosts": hosts} | ({"degree": degree} if degree else {"probability": probability})
    graphs = {}
    for seed in range(NUM_DRAWS):
        with suppress(GraphError):
            graphs[seed] = build_topology(family, seed=seed, bandwidth=1.0, latency=0.0, **size)
        if not graphs:  # building the plan's network reports why seed 0 has none
            return Draws(), {}
    return select_draws({seed: _bound_times(graph) for seed, graph in graphs.items()}), graphs


def _bound_times(graph: Network) -> tuple[float, ...]:
    """Return 1 ÷ the smallest degree, then the highest and mean link load of an all-to-all."""
    import numpy as np

    from rehearsal.topologies.graphs.routed_network import RoutedNetwork, compute_link_loads

    port_time = 1 / np.bincount(graph.source).min()
    if graph.num_hosts > _MAX_ROUTED_HOSTS:
        return (port_time,)
    pairs = np.argwhere(~np.eye(graph.num_hosts, dtype=bool))
    loads = compute_link_loads(RoutedNetwork(network=graph), pairs, np.ones(len(pairs)))
    return port_time, round(loads.max(), 6), round(loads.mean(), 6)


def _allows_faults(graph: Network, network: NetworkSection) -> bool:
    """Return whether a draw has the degraded and failed cables, and is connected without those."""
    from rehearsal.topologies.graphs.random_graphs import is_connected

    edges = zip(graph.source.tolist(), graph.target.tolist(), strict=True)
    edge_by_ends = {frozenset(map(str, edge)): edge for edge in edges}
    failed, degraded = (
        {frozenset(str(end).rpartition(" ")[2] for end in cable) for cable in cables}
        for cables in (network.failed, [cable.link for cable in network.degraded])
    )
    working = (edge for ends, edge in edge_by_ends.items() if ends not in failed)
    return failed | degraded <= edge_by_ends.keys() and is_connected(graph.num_hosts, working)
