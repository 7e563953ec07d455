"""Messages of `ExpandedSimulation` that few others begin or end with, each by itself.

It reads and writes the memory of the arrays there, in plain numbers: no call of NumPy
is worth it for a message or two.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from rehearsal.simulator.engines.network.scalar_solver import Flow, build_flow_routes
from rehearsal.topologies.units import Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.expanded import ExpandedSimulation


class ScalarMessagePath:
    """Advances an `ExpandedSimulation` one message at a time.

    It accesses the simulation's arrays through memory views, because a NumPy call is too slow for
    one or two messages.
    """

    def __init__(self, simulation: ExpandedSimulation) -> None:
        """Copy the constant arrays to lists, and share the memory of the mutable ones."""
        self.simulation = simulation
        self.call = simulation.network.clock.call
        self.start_flow = simulation.network.start_scalar_flow
        pairs = zip(simulation.sender.tolist(), simulation.receiver.tolist(), strict=True)
        self.endpoints = [
            (sender, receiver) if sender != receiver else (sender,) for sender, receiver in pairs
        ]
        self.num_other_endpoints = (simulation.num_endpoints - 1).tolist()
        self.size, self.latency = simulation.size.tolist(), simulation.latency.tolist()
        routes = build_flow_routes(
            simulation.flows, simulation.network.bandwidth, simulation.max_rate
        )
        self.flows = [
            Flow(route, size, self.on_arrival, index=message, cpu_per_byte=simulation.cpu_per_byte)
            for message, (route, size) in enumerate(zip(routes, self.size, strict=True))
        ]
        participant_offsets, repetitions, message_offsets, message = (
            column.tolist() for column in simulation.visits
        )
        self.participant_offsets, self.repetitions = participant_offsets, repetitions
        self.messages = [message[lo:hi] for lo, hi in pairwise(message_offsets)]
        self.num_ready, self.num_pending = simulation.num_ready.data, simulation.num_pending.data
        self.current_visit, self.repetition = (
            simulation.current_visit.data,
            simulation.repetition.data,
        )

    def start_message(self, message: int, latency: Seconds = 0.0) -> None:
        """Put a message on its links after `latency`; without links it arrives then."""
        flow = self.flows[message]
        if flow.route.links:
            self.start_flow(flow.restart(self.size[message]), 0.0, latency)
        else:  # through the clock, to avoid deep recursion
            self.call(latency, self.on_arrival, (message,))

    def on_arrival(self, messages: Sequence[int]) -> None:
        """Advance the endpoints for which these messages were the last of a round."""
        if len(messages) > self.simulation.max_scalar:
            self.simulation.on_arrival(np.array(messages))
            return
        num_pending = self.num_pending
        for message in messages:
            for participant in self.endpoints[message]:
                remaining = num_pending[participant] - 1
                num_pending[participant] = remaining
                if not remaining:
                    self._advance(participant)

    def _advance(self, participant: int) -> None:
        """Move a participant to its next round, and start the ready messages."""
        repetition, visit = self.repetition[participant] + 1, self.current_visit[participant]
        if repetition == self.repetitions[visit]:
            repetition = 0
            visit += 1
            self.current_visit[participant] = visit
            if visit == self.participant_offsets[participant + 1]:
                self.simulation.finish_participants(1)
                return
        self.repetition[participant] = repetition
        messages, num_ready, num_other_endpoints = (
            self.messages[visit],
            self.num_ready,
            self.num_other_endpoints,
        )
        self.num_pending[participant] = len(messages)
        for message in messages:
            if num_ready[message] == num_other_endpoints[message]:
                num_ready[message] = 0
                self.start_message(message, self.latency[message])
            else:
                num_ready[message] = 1
