"""Simulate a collective message by message, instead of as aggregate flows.

A participant reaches a round when all its messages of earlier rounds are complete. A message starts
when both of its endpoints have reached its round, waits for its latency, and then shares links as
one flow. Many simultaneous events are handled together in arrays, so a ring in lockstep costs one
event per round. A few are handled one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import select_flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_rounds import RoutedRound
from rehearsal.simulator.engines.network.scalar_solver import Flow, build_flow_routes
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, expand_groups
from rehearsal.units import Seconds, SecondsPerByte

MAX_SCALAR_MESSAGES = 32  # simultaneous messages that are handled one by one
MAX_SCALAR_HOPS = 512  # total links of those messages


class ScalarMessagePath:
    """Advances a collective's simulation one message at a time, without NumPy calls.

    It accesses the simulation's arrays through memory views, because a NumPy call is too slow for
    one or two messages.
    """

    def __init__(self, simulation: PerMessageSimulation) -> None:
        """Copy the simulation's constant arrays to lists, and take views of the mutable ones."""
        self.simulation = simulation
        self.call = simulation.network.clock.call
        self.start_flow = simulation.network.start_scalar_flow

        # By message. One that a rank sends to itself has a single endpoint.
        endpoint_pairs = zip(simulation.sender.tolist(), simulation.receiver.tolist(), strict=True)
        self.endpoints = [pair if pair[0] != pair[1] else pair[:1] for pair in endpoint_pairs]
        self.num_other_endpoints = (simulation.num_endpoints - 1).tolist()
        self.size = simulation.size.tolist()
        self.latency = simulation.latency.tolist()
        bandwidth = simulation.network.bandwidth
        routes = build_flow_routes(simulation.flows, bandwidth, np.inf)
        self.flows = [
            Flow(route, size, self.on_arrival, index=message, cpu_per_byte=simulation.cpu_per_byte)
            for message, (route, size) in enumerate(zip(routes, self.size, strict=True))
        ]

        # By participant and visit; see `_RoundVisits`.
        participant_offsets, repetitions, message_offsets, message = (
            visit_array.tolist() for visit_array in simulation.visits
        )
        self.participant_offsets = participant_offsets
        self.repetitions = repetitions
        self.messages = [message[start:end] for start, end in pairwise(message_offsets)]

        # Both paths write to the same state, so either can handle the next event.
        self.num_ready = simulation.num_ready.data
        self.num_pending = simulation.num_pending.data
        self.current_visit = simulation.current_visit.data
        self.repetition = simulation.repetition.data

    def start_message(self, message: int, latency: Seconds = 0.0) -> None:
        """Start a message's flow after `latency`; one that crosses no link arrives then."""
        flow = self.flows[message]
        if flow.route.links:
            self.start_flow(flow.restart(self.size[message]), 0.0, latency)
        else:  # through the clock, to avoid deep recursion
            self.call(latency, self.on_arrival, (message,))

    def on_arrival(self, messages: Sequence[int]) -> None:
        """Record that messages arrived, and move ranks that finished a round to the next."""
        if len(messages) > self.simulation.max_scalar:
            self.simulation.on_arrival(np.array(messages))
            return
        num_pending = self.num_pending
        for message in messages:
            for participant in self.endpoints[message]:
                num_remaining = num_pending[participant] - 1
                num_pending[participant] = num_remaining
                if not num_remaining:
                    self._advance(participant)

    def _advance(self, participant: int) -> None:
        """Move a participant to its next round, and start the ready messages."""
        repetition = self.repetition[participant] + 1
        visit = self.current_visit[participant]
        if repetition == self.repetitions[visit]:
            repetition = 0
            visit += 1
            self.current_visit[participant] = visit
            if visit == self.participant_offsets[participant + 1]:
                self.simulation.finish_participants(1)
                return
        self.repetition[participant] = repetition
        messages = self.messages[visit]
        num_ready = self.num_ready
        num_other_endpoints = self.num_other_endpoints
        self.num_pending[participant] = len(messages)
        for message in messages:
            if num_ready[message] == num_other_endpoints[message]:
                num_ready[message] = 0
                self.start_message(message, self.latency[message])
            else:
                num_ready[message] = 1


class _RoundVisits(NamedTuple):
    """A two-level CSR index of each participant's rounds (visits) and their messages.

    Fields:
        participant_offsets: Start of each participant's visits, plus the final end.
        message_offsets: Start of each visit's messages, plus the final end.
    """

    participant_offsets: IntArray
    repetitions: IntArray
    message_offsets: IntArray
    messages: IntArray


class PerMessageSimulation:
    """The message-by-message simulation of a collective's rounds on a fluid network."""

    def __init__(
        self,
        network: FluidNetwork,
        rounds: Sequence[RoutedRound],
        delay: Seconds = 0.0,
        cpu_per_byte: SecondsPerByte = 0.0,
    ) -> None:
        """Start the rounds after `delay`; `done` triggers when the last message has arrived.

        `cpu_per_byte` is the CPU time per byte and link.
        """
        self.network = network
        self.cpu_per_byte = cpu_per_byte
        self.done = network.clock.event()
        self.sender = np.concatenate([round_.sender for round_ in rounds])
        self.receiver = np.concatenate([round_.receiver for round_ in rounds])
        self.size = np.concatenate([round_.size for round_ in rounds])
        self.latency = np.concatenate([round_.latency for round_ in rounds])
        self.flows = network.prune(_concat_flows(rounds))
        self.has_links = np.diff(self.flows.offsets) > 0
        self.max_scalar = min(
            MAX_SCALAR_MESSAGES, MAX_SCALAR_HOPS * len(self.sender) // (len(self.flows.link) + 1)
        )
        self.num_endpoints = np.where(self.sender == self.receiver, 1, 2)
        self.num_ready = np.zeros(len(self.sender), np.int64)
        num_participants = int(max(self.sender.max(), self.receiver.max())) + 1
        self.visits = _build_visits(self.sender, self.receiver, rounds, num_participants)
        # The scalar path holds views of these arrays, so they must be updated in place.
        self.current_visit = self.visits.participant_offsets[:-1].copy()
        self.repetition = np.zeros(num_participants, np.int64)
        self.num_pending = np.zeros(num_participants, np.int64)
        participants = np.flatnonzero(np.diff(self.visits.participant_offsets))
        self.num_active = len(participants)
        self._call_after_delays(participants, np.full(self.num_active, delay), self._enter_round)

    def _enter_round(self, participants: IntArray, _: Any = None) -> None:
        """Let participants enter their current round, and start the ready messages."""
        visit = self.current_visit[participants]
        self.num_pending[participants] = np.diff(self.visits.message_offsets)[visit]
        _, positions = expand_groups(self.visits.message_offsets, visit)
        message = self.visits.messages[positions]
        np.add.at(self.num_ready, message, 1)
        is_ready = self.num_ready[message] == self.num_endpoints[message]
        # A message appears twice if both of its endpoints enter the round together.
        starting = _unique_keep_last(message[is_ready], len(self.num_ready))
        self.num_ready[starting] = 0
        self._call_after_delays(starting, self.latency[starting], self._start_messages)

    def _start_messages(self, messages: IntArray, _: Any = None) -> None:
        """Start the flows of messages; those that cross no link arrive at once."""
        if len(messages) <= self.max_scalar:
            for message in messages.tolist():
                self._scalar_path.start_message(message)
            return
        routed_messages = messages[self.has_links[messages]]
        if len(routed_messages):
            self.network.start_flows(
                select_flows(self.flows, routed_messages),
                self.size[routed_messages],
                lambda indices: self.on_arrival(routed_messages[indices]),
                cpu_per_byte=self.cpu_per_byte,
            )
        if len(routed_messages) < len(messages):
            local_messages = messages[~self.has_links[messages]]
            # Go through the clock: thousands of empty rounds would recurse too deeply.
            timer = self.network.clock.timeout(0.0)
            timer.callbacks.append(partial(self.on_arrival, local_messages))

    def on_arrival(self, messages: IntArray, _: Any = None) -> None:
        """Record that messages arrived, and move ranks that finished a round to the next."""
        if len(messages) <= self.max_scalar:
            self._scalar_path.on_arrival(messages.tolist())
            return

        # A participant is idle once all messages that it sends or receives have arrived.
        sender, receiver = self.sender[messages], self.receiver[messages]
        endpoints = np.concatenate([sender, receiver[receiver != sender]])
        np.subtract.at(self.num_pending, endpoints, 1)
        idle_participants = _unique_keep_last(
            endpoints[self.num_pending[endpoints] == 0], len(self.num_pending)
        )

        # It repeats its round, or advances to its next one after the last repetition.
        self.repetition[idle_participants] += 1
        is_round_done = (
            self.repetition[idle_participants]
            == self.visits.repetitions[self.current_visit[idle_participants]]
        )
        advancing = idle_participants[is_round_done]
        self.repetition[advancing] = 0
        self.current_visit[advancing] += 1

        # It has finished when it is past its own last round.
        is_finished = (
            self.current_visit[idle_participants]
            == self.visits.participant_offsets[idle_participants + 1]
        )
        self.finish_participants(int(is_finished.sum()))
        if not is_finished.all():
            self._enter_round(idle_participants[~is_finished])

    def finish_participants(self, num_finished: int) -> None:
        """Count finished participants, and trigger `done` after the last."""
        self.num_active -= num_finished
        if not self.num_active:
            self.done.succeed(self.network.clock.now)

    @cached_property
    def _scalar_path(self) -> ScalarMessagePath:
        return ScalarMessagePath(self)

    def _call_after_delays(self, members: IntArray, delay: FloatArray, callback: Any) -> None:
        """Call `callback` once per distinct delay, with the members that have it.

        A zero delay calls it at once. Delays that differ only by rounding are not merged.
        """
        if not len(members):
            return
        if delay.min() == delay.max():  # the usual case, which needs no sorting
            batches = [(delay[0], members)]
        else:
            batches = [(wait, members[delay == wait]) for wait in np.unique(delay)]
        for wait, batch in batches:
            if wait > 0:
                timer = self.network.clock.timeout(float(wait))
                timer.callbacks.append(partial(callback, batch))
            else:
                callback(batch)


def _unique_keep_last(members: IntArray, num_values: int) -> IntArray:
    """Drop duplicates without sorting, keeping the last occurrence of each."""
    positions = np.arange(len(members))
    last_position = np.empty(num_values, np.int64)
    last_position[members] = positions
    unique_members: IntArray = members[last_position[members] == positions]
    return unique_members


def _concat_flows(rounds: Sequence[RoutedRound]) -> Flows:
    hops_per_flow = [np.diff(round_.flows.offsets) for round_ in rounds]
    return Flows(
        np.concatenate([np.zeros(1, np.int64), np.cumsum(np.concatenate(hops_per_flow))]),
        np.concatenate([round_.flows.link for round_ in rounds]),
        np.concatenate([round_.flows.fraction for round_ in rounds]),
        np.concatenate([round_.flows.weight for round_ in rounds]),
    )


def _build_visits(
    sender: IntArray, receiver: IntArray, rounds: Sequence[RoutedRound], num_participants: int
) -> _RoundVisits:
    """Index the rounds that each participant takes part in, and its messages in each."""
    messages_per_round = [len(round_.sender) for round_ in rounds]
    round_index = np.repeat(np.arange(len(rounds)), messages_per_round)
    message = np.arange(len(sender))
    is_pair = sender != receiver
    # One integer key sorts by participant, then by round.
    sort_key = np.concatenate([sender, receiver[is_pair]]) * len(rounds)
    sort_key += np.concatenate([round_index, round_index[is_pair]])
    message = np.concatenate([message, message[is_pair]])
    order = np.argsort(sort_key, kind="stable")
    visit, message_offsets = np.unique(sort_key[order], return_index=True)
    participant, visit_round = np.divmod(visit, len(rounds))
    repetitions = np.array([round_.count for round_ in rounds], np.int64)
    participant_offsets = np.searchsorted(participant, np.arange(num_participants + 1))
    all_offsets = np.append(message_offsets, len(sort_key))
    return _RoundVisits(participant_offsets, repetitions[visit_round], all_offsets, message[order])
