"""Background traffic that shares the links while a step runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import build_single_flow
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import Bytes, BytesPerSecond, Seconds

IsRunningFn = Callable[[], bool]


@dataclass(frozen=True, slots=True, eq=False)
class ConstantStream:
    """A steady flow between two endpoints, at `max_rate` or its fair rate if lower.

    Fields:
        link, fraction: The links that it crosses, and the fraction of its rate on each.
    """

    link: IntArray
    fraction: FloatArray
    max_rate: BytesPerSecond

    @property
    def flow(self) -> Flows:
        """The links of this stream, as a `Flows` object with one flow."""
        return _single_flow(self.link, self.fraction)

    def start(self, network: FluidNetwork, is_running: IsRunningFn) -> None:
        """Start a flow that never ends."""
        del is_running
        size = np.full(1, np.inf)
        flow = network.prune(self.flow)
        network.start_flows(flow, size, lambda _: None, max_rate=self.max_rate)


@dataclass(frozen=True, slots=True, eq=False)
class PeriodicMessages:
    """A message that repeats every `period`, but not before the last has arrived.

    Fields:
        link, fraction: The links that it crosses, and the fraction of its bytes on each.
    """

    link: IntArray
    fraction: FloatArray
    size: Bytes
    period: Seconds

    @property
    def flow(self) -> Flows:
        """The flow of one message on the network."""
        return _single_flow(self.link, self.fraction)

    def start(self, network: FluidNetwork, is_running: IsRunningFn) -> None:
        """Send the first message now."""
        self._send(network, is_running, build_single_flow(self.link, self.size * self.fraction, 1))

    def _send(
        self, network: FluidNetwork, is_running: IsRunningFn, sized_flow: tuple[Flows, FloatArray]
    ) -> None:
        if is_running():
            send_next = _CallOnSecondTrigger(lambda: self._send(network, is_running, sized_flow))
            arrived = network.start_cached_flow(*sized_flow)
            for event in (arrived, network.clock.timeout(self.period)):
                event.callbacks.append(send_next)


class _CallOnSecondTrigger:
    """A callback that calls `function` on its second invocation."""

    def __init__(self, function: Callable[[], None]) -> None:
        self.function = function
        self.num_calls = 0

    def __call__(self, _: Any) -> None:
        self.num_calls += 1
        if self.num_calls == 2:
            self.function()


def build_stream(
    router: Router, endpoints: tuple[int, int], max_rate: BytesPerSecond
) -> ConstantStream:
    """Build constant-rate background traffic between `(sender, receiver)`."""
    link, fraction = router.routes([endpoints]).for_pair(0)
    return ConstantStream(link, fraction, max_rate)


def build_periodic_messages(
    router: Router, endpoints: tuple[int, int], size: Bytes, period: Seconds
) -> PeriodicMessages:
    """Build periodic messages between `(sender, receiver)`."""
    link, fraction = router.routes([endpoints]).for_pair(0)
    return PeriodicMessages(link, fraction, size, period)


def _single_flow(link: IntArray, fraction: FloatArray) -> Flows:
    return Flows(np.array([0, len(link)]), link, fraction, np.ones(1))
