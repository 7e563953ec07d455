"""Background traffic: what others send over the same links while a step runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.jobs import one_flow
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.units import Bytes, BytesPerSecond, Seconds

GoesOn = Callable[[], bool]


@dataclass(frozen=True, slots=True, eq=False)
class Stream:
    """A steady flow between two endpoints.

    Fields:
        link: that it crosses.
        fraction: of its rate on each link [1].
        rate: that it takes where its fair share allows so much [B/s].
    """

    link: Integers
    fraction: Floats
    rate: BytesPerSecond

    @property
    def flow(self) -> Flows:
        """What it is on the network."""
        return _flow(self.link, self.fraction)

    def begin(self, network: FluidNetwork, goes_on: GoesOn) -> None:
        """Flow until the clock is no longer looked at."""
        del goes_on
        size, flow = np.full(1, np.inf), network.lean(self.flow)
        network.start_flows(flow, size, _ignore, limit=self.rate)


@dataclass(frozen=True, slots=True, eq=False)
class Pulses:
    """A message that is sent at equal intervals, or as soon as the last has arrived.

    Fields:
        link: that it crosses.
        fraction: of its bytes on each link [1].
        size: of a message [B].
        period: from one to the next [s].
    """

    link: Integers
    fraction: Floats
    size: Bytes
    period: Seconds

    @property
    def flow(self) -> Flows:
        """What a message is on the network."""
        return _flow(self.link, self.fraction)

    def begin(self, network: FluidNetwork, goes_on: GoesOn) -> None:
        """Send a message now, and the next when its time has come and this arrived."""
        self._send(network, goes_on, one_flow(self.link, self.size * self.fraction, 1))

    def _send(self, network: FluidNetwork, goes_on: GoesOn, job: tuple[Flows, Floats]) -> None:
        if goes_on():
            next_one = _Second(lambda: self._send(network, goes_on, job))
            sent = network.start_flow(*job)
            for event in (sent, network.clock.timeout(self.period)):
                event.callbacks.append(next_one)


class _Second:
    """Calls a function when it is called for the second time."""

    def __init__(self, function: Callable[[], None]) -> None:
        self.function = function
        self.calls = 0

    def __call__(self, _: Any) -> None:
        self.calls += 1
        if self.calls == 2:
            self.function()


def stream(router: Router, ends: tuple[int, int], rate: BytesPerSecond) -> Stream:
    """A steady flow from one endpoint to another.

    Args:
        router: of the network.
        ends: sender and receiver.
        rate: at most [B/s].
    """
    link, fraction = router.routes([ends]).of(0)
    return Stream(link, fraction, rate)


def pulses(router: Router, ends: tuple[int, int], size: Bytes, period: Seconds) -> Pulses:
    """Messages from one endpoint to another.

    Args:
        router: of the network.
        ends: sender and receiver.
        size: of a message [B].
        period: from one to the next [s].
    """
    link, fraction = router.routes([ends]).of(0)
    return Pulses(link, fraction, size, period)


def _flow(link: Integers, fraction: Floats) -> Flows:
    return Flows(np.array([0, len(link)]), link, fraction, np.ones(1))


def _ignore(_: Integers) -> None:
    """Take no note of ends that never come."""
