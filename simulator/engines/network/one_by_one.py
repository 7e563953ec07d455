"""Messages of `Expanded` that few others begin or end with, each by itself.

It reads and writes the memory of the arrays there, in plain numbers: no call of NumPy
is worth it for a message or two.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from rehearsal.simulator.engines.network.few_flows import Flow, routes_of
from rehearsal.topologies.units import Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.expanded import Expanded


class OneByOne:
    """Progress of participants and messages; names are those of `Expanded`."""

    def __init__(self, run: Expanded) -> None:
        """Copy what never changes, and look at the same memory for the rest."""
        self.run = run
        self.call = run.network.clock.call
        self.start = run.network.start_one
        ends = zip(run.sender.tolist(), run.receiver.tolist(), strict=True)
        self.ends = [(a, b) if a != b else (a,) for a, b in ends]
        self.others = (run.needed - 1).tolist()
        self.size, self.latency = run.size.tolist(), run.latency.tolist()
        routes = routes_of(run.flows, run.network.bandwidth, run.limit)
        self.flows = [
            Flow(route, size, self.arrive, place=message, work=run.work)
            for message, (route, size) in enumerate(zip(routes, self.size, strict=True))
        ]
        first, turns, start, message = (column.tolist() for column in run.visits)
        self.first, self.turns = first, turns
        self.messages = [message[a:b] for a, b in pairwise(start)]
        self.ready, self.pending = run.ready.data, run.pending.data
        self.visit, self.turn = run.visit.data, run.turn.data

    def enter(self, message: int, latency: Seconds = 0.0) -> None:
        """Put a message on its links; one without any has arrived.

        Args:
            message: whose ends are ready.
            latency: before it begins [s].
        """
        flow = self.flows[message]
        if flow.route.links:
            self.start(flow.again(self.size[message]), 0.0, latency)
        else:  # by way of the clock, as there
            self.call(latency, self.arrive, (message,))

    def arrive(self, messages: Sequence[int]) -> None:
        """Let the ends of messages go on, where these were their last in a round."""
        if len(messages) > self.run.few:
            self.run.arrive(np.array(messages))
            return
        pending = self.pending
        for message in messages:
            for participant in self.ends[message]:
                left = pending[participant] - 1
                pending[participant] = left
                if not left:
                    self._go_on(participant)

    def _go_on(self, participant: int) -> None:
        """Let a participant reach its next round, and start what is ready."""
        turn, visit = self.turn[participant] + 1, self.visit[participant]
        if turn == self.turns[visit]:
            turn = 0
            visit += 1
            self.visit[participant] = visit
            if visit == self.first[participant + 1]:
                self.run.finish(1)
                return
        self.turn[participant] = turn
        messages, ready, others = self.messages[visit], self.ready, self.others
        self.pending[participant] = len(messages)
        for message in messages:
            if ready[message] == others[message]:
                ready[message] = 0
                self.enter(message, self.latency[message])
            else:
                ready[message] = 1
