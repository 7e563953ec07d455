"""The expanded form: every message on its own, started when both of its ends are ready.

A participant reaches a round when all its messages of earlier rounds are done. A
message starts when its sender and its receiver have reached its round, takes its
latency, and then shares links as one flow. What happens to many in one instant is
handled at once, in arrays, so a ring in step costs as many events as it has rounds;
what happens to few, one by one (`one_by_one.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.jobs import subset
from rehearsal.simulator.engines.network.one_by_one import OneByOne
from rehearsal.simulator.engines.network.routed_messages import RoutedRound
from rehearsal.topologies.graphs.arrays import Floats, Integers, expand
from rehearsal.topologies.units import BytesPerSecond, SecondsPerByte

FEW = 32  # messages that begin or end together, and are handled one by one
FEW_HOPS = 512  # links of these


class _Visits(NamedTuple):
    """Which rounds each participant takes part in, and its messages there.

    Fields:
        first: where each participant's visits begin, with the end behind the last.
        turns: repetitions of each visit's round [1].
        start: where each visit's messages begin, with the end behind the last.
        message: the messages.
    """

    first: Integers
    turns: Integers
    start: Integers
    message: Integers


class Expanded:
    """One run of some rounds, message by message; it owns their progress."""

    def __init__(
        self,
        network: FluidNetwork,
        rounds: Sequence[RoutedRound],
        delay: Floats,
        limit: BytesPerSecond = np.inf,
        work: SecondsPerByte = 0.0,
    ) -> None:
        """Begin; `done` triggers when the last message has arrived.

        Args:
            network: that carries the messages.
            rounds: of participants.
            delay: before each participant begins [s].
            limit: of the rate of a message [B/s].
            work: that every byte on every link makes for processors [s/B].
        """
        self.network, self.limit, self.work = network, limit, work
        self.done = network.clock.event()
        self.sender = np.concatenate([round_.sender for round_ in rounds])
        self.receiver = np.concatenate([round_.receiver for round_ in rounds])
        self.size = np.concatenate([round_.size for round_ in rounds])
        self.latency = np.concatenate([round_.latency for round_ in rounds])
        self.flows = network.lean(_joined(rounds))
        self.has_links = np.diff(self.flows.start) > 0
        self.few = min(FEW, FEW_HOPS * len(self.sender) // (len(self.flows.link) + 1))
        self.needed = np.where(self.sender == self.receiver, 1, 2)
        self.ready = np.zeros(len(self.sender), np.int64)
        self.visits = _visits(self.sender, self.receiver, rounds, len(delay))
        self.visit = self.visits.first[:-1].copy()
        self.turn = np.zeros(len(delay), np.int64)
        self.pending = np.zeros(len(delay), np.int64)
        taking_part = np.flatnonzero(np.diff(self.visits.first))
        self.num_left = len(taking_part)
        self._in_groups(taking_part, delay[taking_part], self._reach)

    def _reach(self, participants: Integers, _: Any = None) -> None:
        """Let participants reach the round they are at; start what is ready."""
        visit = self.visit[participants]
        self.pending[participants] = np.diff(self.visits.start)[visit]
        _, place = expand(self.visits.start, visit)
        message = self.visits.message[place]
        np.add.at(self.ready, message, 1)
        is_ready = self.ready[message] == self.needed[message]
        starting = _once(message[is_ready], len(self.ready))
        self.ready[starting] = 0
        self._in_groups(starting, self.latency[starting], self._enter)

    def _enter(self, messages: Integers, _: Any = None) -> None:
        """Put messages on their links; those without any have arrived."""
        if len(messages) <= self.few:
            for message in messages.tolist():
                self._one_by_one.enter(message)
            return
        moving = messages[self.has_links[messages]]
        if len(moving):
            self.network.start_flows(
                subset(self.flows, moving),
                self.size[moving],
                partial(self._arrive_of, moving),
                limit=self.limit,
                work=self.work,
            )
        if len(moving) < len(messages):
            there = messages[~self.has_links[messages]]
            # By way of the clock: thousands of empty rounds would nest too deep.
            timer = self.network.clock.timeout(0.0)
            timer.callbacks.append(partial(self.arrive, there))

    def _arrive_of(self, messages: Integers, places: Integers) -> None:
        self.arrive(messages[places])

    def arrive(self, messages: Integers, _: Any = None) -> None:
        """Let the ends of messages go on, where these were their last in a round."""
        if len(messages) <= self.few:
            self._one_by_one.arrive(messages.tolist())
            return
        sender, receiver = self.sender[messages], self.receiver[messages]
        ends = np.concatenate([sender, receiver[receiver != sender]])
        np.subtract.at(self.pending, ends, 1)
        free = _once(ends[self.pending[ends] == 0], len(self.pending))
        self.turn[free] += 1
        is_through = self.turn[free] == self.visits.turns[self.visit[free]]
        through = free[is_through]
        self.turn[through] = 0
        self.visit[through] += 1
        is_over = self.visit[free] == self.visits.first[free + 1]
        self.finish(int(is_over.sum()))
        if not is_over.all():
            self._reach(free[~is_over])

    def finish(self, participants: int) -> None:
        """Count participants that have no more to do; with the last, all is over."""
        self.num_left -= participants
        if not self.num_left:
            self.done.succeed(self.network.clock.now)

    @cached_property
    def _one_by_one(self) -> OneByOne:
        return OneByOne(self)

    def _in_groups(self, members: Integers, delay: Floats, then: Any) -> None:
        """Call after each delay with those that have it; at once if there is none.

        Delays that rounding alone sets apart stay apart.
        """
        if not len(members):
            return
        is_one = delay.min() == delay.max()
        for wait in delay[:1] if is_one else np.unique(delay):
            mine = members if is_one else members[delay == wait]
            if wait > 0:
                timer = self.network.clock.timeout(float(wait))
                timer.callbacks.append(partial(then, mine))
            else:
                then(mine)


def _once(members: Integers, number: int) -> Integers:
    """Members without repetitions, the last of each, in their order."""
    places = np.arange(len(members))
    last = np.empty(number, np.int64)
    last[members] = places
    once: Integers = members[last[members] == places]
    return once


def _joined(rounds: Sequence[RoutedRound]) -> Flows:
    """Flows of all rounds, one after the other."""
    counts = [np.diff(round_.flows.start) for round_ in rounds]
    return Flows(
        np.concatenate([np.zeros(1, np.int64), np.cumsum(np.concatenate(counts))]),
        np.concatenate([round_.flows.link for round_ in rounds]),
        np.concatenate([round_.flows.share for round_ in rounds]),
        np.concatenate([round_.flows.weight for round_ in rounds]),
    )


def _visits(
    sender: Integers, receiver: Integers, rounds: Sequence[RoutedRound], num_participants: int
) -> _Visits:
    """Visits of all participants, in order of rounds."""
    lengths = [len(round_.sender) for round_ in rounds]
    of = np.repeat(np.arange(len(rounds)), lengths)
    message = np.arange(len(sender))
    is_pair = sender != receiver
    key = np.concatenate([sender, receiver[is_pair]]) * len(rounds)
    key += np.concatenate([of, of[is_pair]])
    message = np.concatenate([message, message[is_pair]])
    order = np.argsort(key, kind="stable")
    visit, start = np.unique(key[order], return_index=True)
    participant, of_visit = np.divmod(visit, len(rounds))
    counts = np.array([round_.count for round_ in rounds], np.int64)
    first = np.searchsorted(participant, np.arange(num_participants + 1))
    ends = np.append(start, len(key))
    return _Visits(first, counts[of_visit], ends, message[order])
