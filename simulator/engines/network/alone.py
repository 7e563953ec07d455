"""The time of some rounds on an idle network, message by message.

Only the links in use are simulated, renumbered in order of appearance. Equal
collectives on equal parts of a network, such as those of different pipeline stages,
then look the same and are simulated once.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.expanded import Expanded
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_messages import RoutedRound
from rehearsal.topologies.graphs.arrays import Floats, Integers, renumbered
from rehearsal.topologies.units import BytesPerSecond, Seconds


@dataclass(frozen=True, slots=True)
class Alone:
    """Rounds on a network of their own; equal if only the numbers of links differ.

    Fields:
        digest: of everything that their time depends on.
        rounds: with the links renumbered.
        links: their numbers on the whole network.
        bandwidth: of these links [B/s].
        delay: before each participant begins [s].
        limit: of the rate of a message [B/s].
    """

    digest: bytes
    rounds: Sequence[RoutedRound] = field(compare=False)
    links: Integers = field(compare=False)
    bandwidth: Floats = field(compare=False)
    delay: Floats = field(compare=False)
    limit: BytesPerSecond

    @classmethod
    def of(
        cls, rounds: Sequence[RoutedRound], bandwidth: Floats, delay: Floats, limit: BytesPerSecond
    ) -> Alone:
        """Take rounds off a network whose links have these bandwidths."""
        links = [round_.flows.link for round_ in rounds]
        used, link = renumbered(np.concatenate(links))
        parts = np.split(link, np.cumsum([len(each) for each in links[:-1]], dtype=int))
        own = [
            replace(round_, flows=round_.flows._replace(link=part))
            for round_, part in zip(rounds, parts, strict=True)
        ]
        digest = hashlib.sha256(bandwidth[used].tobytes() + delay.tobytes())
        for each in own:
            digest.update(repr((each.count, len(each.size))).encode())
            for column in (each.sender, each.receiver, each.size, each.latency):
                digest.update(column.tobytes())
            for column in each.flows:
                digest.update(column.tobytes())
        return cls(digest.digest(), own, used, bandwidth[used], delay, limit)


@lru_cache(maxsize=32)
def time_alone(alone: Alone) -> Seconds:
    """When the last message has arrived [s]."""
    clock = Clock()
    network = FluidNetwork(clock, alone.bandwidth)
    Expanded(network, alone.rounds, alone.delay, alone.limit)
    clock.run()
    return clock.now
