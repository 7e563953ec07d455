"""Simulate rounds message by message on an idle network."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.expanded import ExpandedSimulation
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_messages import RoutedRound
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, factorize
from rehearsal.topologies.units import BytesPerSecond, Seconds


@dataclass(frozen=True, slots=True)
class IsolatedRounds:
    """Rounds on a private network; equal if they differ only in link numbers.

    Only the links in use are kept, renumbered in order of appearance. Equal collectives on equal
    parts of a network, such as those of different pipeline stages, are thus simulated once.

    Fields:
        digest: Hash of everything that their time depends on.
        original_links: Index of each renumbered link in the full network.
        start_delays: Delay before each participant starts [s].
        max_rate: Rate limit of one message.
    """

    digest: bytes
    rounds: Sequence[RoutedRound] = field(compare=False)
    original_links: IntArray = field(compare=False)
    bandwidth: FloatArray = field(compare=False)
    start_delays: FloatArray = field(compare=False)
    max_rate: BytesPerSecond

    @classmethod
    def from_rounds(
        cls,
        rounds: Sequence[RoutedRound],
        bandwidth: FloatArray,
        start_delays: FloatArray,
        max_rate: BytesPerSecond,
    ) -> IsolatedRounds:
        """Extract rounds from a network whose links have the given bandwidths."""
        links = [round_.flows.link for round_ in rounds]
        used_links, link = factorize(np.concatenate(links))
        links_by_round = np.split(link, np.cumsum(list(map(len, links[:-1])), dtype=int))
        renumbered_rounds = [
            replace(round_, flows=round_.flows._replace(link=round_links))
            for round_, round_links in zip(rounds, links_by_round, strict=True)
        ]
        digest = hashlib.sha256(bandwidth[used_links].tobytes() + start_delays.tobytes())
        for round_ in renumbered_rounds:
            digest.update(repr((round_.count, len(round_.size))).encode())
            columns = (round_.sender, round_.receiver, round_.size, round_.latency, *round_.flows)
            digest.update(b"".join(column.tobytes() for column in columns))
        used_bandwidth = bandwidth[used_links]
        return cls(
            digest.digest(), renumbered_rounds, used_links, used_bandwidth, start_delays, max_rate
        )


@lru_cache(maxsize=32)
def simulate_isolated(isolated: IsolatedRounds) -> Seconds:
    """Return the arrival time of the last message."""
    clock = Clock()
    network = FluidNetwork(clock, isolated.bandwidth)
    ExpandedSimulation(network, isolated.rounds, isolated.start_delays, isolated.max_rate)
    clock.run()
    return clock.now
