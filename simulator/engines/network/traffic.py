"""Traffic: what a collective, or anything else in rounds, does to a network.

Four forms, from few events to many:

* fluid: where every round is EVEN, that is all its messages, alone on the network,
  have one latency and end together, and every message of a round waits for one of the
  round before. Each round with its repetitions is one job, and so are equal jobs in a
  row. Alone this is exact; the number of events does not depend on that of ranks.
  Latencies may differ where one round repeated is all there is and no message slows
  another, as in a ring over the leaves of a tree: the longest sets the pace.
* expanded: message by message, for all else.
* rounds: for all else beyond `MAX_MESSAGES`. Each round is run alone, once, message
  by message, and becomes a job of that length; the next one waits for all of it.
  What runs ahead in truth is held back, or does not get in the way of others. Where
  one round repeated is exact as a job (`phases.paced_phase`), as a ring is in any
  order, it is one beyond `MAX_PACED` messages already.
* whole: on request, for steps with very many collectives. All of it is one job that
  takes as long alone as one of the forms above, and loads each link at its mean rate.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any, Literal, NamedTuple

import numpy as np

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.alone import Alone, time_alone
from rehearsal.simulator.engines.network.expanded import Expanded
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.phases import (
    Phase,
    end_together,
    even_phase,
    merged,
    paced_phase,
    paced_time,
    staggered_time,
    summed,
    timed_phase,
    uniform_phase,
    whole_phase,
)
from rehearsal.simulator.engines.network.routed_messages import RoutedRound, RoutedRounds
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Seconds, SecondsPerByte

MAX_MESSAGES = 20_000  # where few of them coincide, seconds
MAX_PACED = 2_000


class CpuCost(NamedTuple):
    """What sending makes for the processors of those who send, pass on and receive.

    Fields:
        byte: processor time of a byte on a link [s/B].
        message: processor time of a message, at both of its ends [s].
    """

    byte: SecondsPerByte = 0.0
    message: Seconds = 0.0

    @property
    def is_any(self) -> bool:
        """Whether it makes anything."""
        return self.byte > 0 or self.message > 0

    def of(self, num_messages: Count, size: Bytes) -> Seconds:
        """Processor time of some messages [s].

        T = n message + size byte

        Args:
            num_messages: n [1].
            size: of all of them, on each of their links [B].

        Assumes: processors take as long for every byte, whoever else sends.
        Source: derived above.
        """
        return num_messages * self.message + size * self.byte


NO_CPU_COST = CpuCost()

Form = Literal["fluid", "expanded", "rounds", "whole"]


@dataclass(frozen=True, eq=False)
class Traffic:
    """Rounds on a network: which links, how many bytes, and when.

    Fields:
        rounds: placed on endpoints.
        bandwidth: of every link [B/s].
        start: before anything is sent, once [s].
        flow_limit: of the rate of one message [B/s].
        delay: of each participant, before it begins [s].
        cpu_cost: what sending makes for the processors of the hosts.
        least: time before which it does not end, however fast the links are [s].
        num_cables: the first links, without those of `HostLimits`; None for all [1].
        whole: the one job that it runs as; see `as_one_flow`.
    """

    rounds: RoutedRounds
    bandwidth: Floats
    start: Seconds
    flow_limit: BytesPerSecond
    delay: Floats = field(repr=False)
    cpu_cost: CpuCost = NO_CPU_COST
    least: Seconds = 0.0
    num_cables: int | None = None
    whole: Phase | None = None

    @classmethod
    def place(  # noqa: PLR0913 - three things to place and six options
        cls,
        router: Router,
        groups: Sequence[Sequence[int]],
        rounds: Sequence[Round],
        *,
        latency: Seconds,
        start: Seconds = 0.0,
        flow_limit: BytesPerSecond = np.inf,
        delays: Mapping[int, Seconds] | None = None,
        cpu_cost: CpuCost = NO_CPU_COST,
        bundled: bool = False,
    ) -> Traffic:
        """Rounds of one or several groups on a network.

        Args:
            router: of the network.
            groups: endpoints of each group, in the order of participants; all do the
                same rounds at the same time.
            rounds: of each group.
            latency: of a message, added to that of its route [s].
            start: before anything is sent, once [s].
            flow_limit: of one message's rate, for hosts that copy [B/s].
            delays: by endpoint, how much later it begins [s].
            cpu_cost: what sending makes for the processors of the hosts.
            bundled: simulate one link for each bundle of equally loaded links. Times
                are the same, but the network does not see the bytes on the others.

        Raises:
            GraphError: groups differ in size or are not in the network, or a
                reduction in the network finds no tree of switches.
        """
        delay = np.zeros(sum(map(len, groups)) + len(groups))
        if delays:
            delay[:] = [delays.get(end, 0.0) for group in groups for end in (*group, -1)]
        return cls(
            RoutedRounds(router, groups, rounds, latency, bundled=bundled),
            router.bandwidth,
            start,
            flow_limit,
            delay,
            cpu_cost,
        )

    @property
    def is_even(self) -> bool:
        """Whether the fluid form is exact when nothing else is on the network."""
        return self._even is not None

    @property
    def form(self) -> Form:
        """How `run` goes about it."""
        if self.whole:
            return "whole"
        if self.is_even:
            return "fluid"
        most = MAX_MESSAGES if self._paced is None else MAX_PACED
        return "expanded" if self.rounds.num_messages <= most else "rounds"

    @property
    def is_exact(self) -> bool:
        """Whether `run`, alone, ends when message by message would."""
        if self.form != "rounds" or self._paced is not None:
            return True
        return len(self.rounds) == 1 and self.rounds[0].count == 1

    @cached_property
    def num_events(self) -> int:
        """Messages or jobs that one `run` starts [1]."""
        return len(self._phases) if self.is_in_turn() else self.rounds.num_messages

    @cached_property
    def as_one_flow(self) -> Traffic:
        """The same as one job, which takes as long alone."""
        if self.num_events <= 1:
            is_uneven = self.form == "rounds"
            return replace(self, whole=self._phases[0]) if is_uneven else self
        time = self._isolated - self._begin
        if self.is_in_turn():
            return replace(self, whole=whole_phase(self._phases, self.bandwidth, time))
        alone = self._messages
        whole = _as_one_job(alone, time)
        return replace(self, whole=replace(whole, link=alone.links[whole.link]))

    def repeated(self, calls: int) -> Traffic:
        """Some calls of it, back to back, as one job."""
        once = self.as_one_flow
        if calls == 1:
            return once
        phase = once._phases[0] if once._phases else whole_phase([], self.bandwidth, 0)  # noqa: SLF001 - of this class
        whole = replace(
            phase,
            size=calls * phase.size,
            latency=calls * phase.latency + (calls - 1) * self._begin,
            transfer=calls * phase.transfer,
        )
        return replace(once, whole=whole, least=calls * self.least)

    def isolated_time(self) -> Seconds:
        """Time alone on the network [s].

        T = launch latency + the longest chain of dependent messages, each α + its bytes
        at the max-min fair rate of the links it shares with concurrent messages

        Source: fair rates, Bertsekas and Gallager, Data Networks, section 6.5.2, from
            memory; the chain, `cost_models.collectives.rounds.Round`.
        """
        return max(self._isolated, self.least)

    def paced_time(self) -> Seconds:
        """Time alone on the network if each round waits for its busiest link [s].

        T = start + Σ over rounds (largest α + largest bytes / bandwidth of a link)

        Assumes: all messages of a round are in no one's way but on that link, which
            makes it quick to compare ways of one collective.
        Source: derived above.
        """
        return self._begin + sum(
            each.count * paced_time(each, self.bandwidth) for each in self.rounds
        )

    def bytes_on_links(self) -> Floats:
        """Bytes that cross every link, from start to end [B]."""
        return total_bytes([(self, 1)])

    def flows(self, *, expanded: bool = False) -> Iterable[Flows]:
        """What `run` puts on the network, each kind once."""
        if self.is_in_turn(expanded=expanded):
            return [phase.flow[0] for phase in self._phases]
        return [round_.flows for round_ in self.rounds]

    def is_in_turn(self, *, expanded: bool = False) -> bool:
        """Whether only one of these flows is under way at a time, if it runs once."""
        return not (expanded or self.form == "expanded") or not self.rounds

    def moved(self, places: int) -> Traffic:
        """The same traffic of other groups, whose endpoints are some places further."""
        return replace(self, rounds=self.rounds.moved(places), whole=None)

    def run(self, network: FluidNetwork, *, expanded: bool = False) -> Any:
        """Send everything; return an event that triggers at the end, with the time.

        Args:
            network: with the links of the router.
            expanded: message by message in any case.
        """
        clock = network.clock
        done, earliest = clock.event(), clock.now + self.least
        if self.is_in_turn(expanded=expanded):
            _Sequence(network, self._phases, self._work, done, earliest).next(self._begin)
            return done
        delay, rounds = self.delay + self.start, self.rounds[:]
        sent = Expanded(network, rounds, delay, self.flow_limit, self._work).done
        if not self.least:
            return sent
        sent.callbacks.append(lambda _: _end(clock, done, earliest))
        return done

    @cached_property
    def _carried(self) -> tuple[Integers, Floats]:
        """Links that its routes list, and the bytes on each from start to end [B]."""
        if self.whole or not self.rounds.is_kept:  # without routing it again
            return summed([(p.link, p.size * p.share) for p in self._phases])
        return summed([(r.load.link, r.load.size * r.count) for r in self.rounds])

    @cached_property
    def _work(self) -> SecondsPerByte:
        """Processor time of a byte on a link, that of messages spread over theirs."""
        size = float(self.bytes_on_links().sum()) if self.cpu_cost.is_any else 0.0
        return self.cpu_cost.of(self.rounds.num_messages, size) / size if size else 0.0

    @cached_property
    def _even(self) -> tuple[Phase, ...] | None:
        """One job for each round, if all are even."""
        if self.delay.any() or not self.rounds.is_chained:
            return None
        phases = []
        for round_ in self.rounds:
            phase = even_phase(round_, self.bandwidth, self.flow_limit)
            if phase is None:
                break
            phases.append(phase)
        else:
            return merged(phases)
        if self._paced is None:
            return None
        is_even = end_together(self.rounds[0], self.bandwidth, self.flow_limit)
        return (self._paced,) if is_even else None

    @cached_property
    def _paced(self) -> Phase | None:
        """One round as a job at the pace of its slowest message, if that is exact."""
        if len(self.rounds) != 1:
            return None
        return paced_phase(self.rounds[0], self.bandwidth, self.flow_limit)

    @cached_property
    def _phases(self) -> tuple[Phase, ...]:
        """One job for each round, even or not."""
        if self.whole:
            return (self.whole,)
        if self._even is not None:
            return self._even
        if self._paced is not None:
            return (self._paced,)
        return merged([self._timed(round_) for round_ in self.rounds])

    @cached_property
    def _isolated(self) -> Seconds:
        if self.whole:
            return self._begin + self.whole.time()
        if self._paced is not None and not self.delay.any():
            return self._begin + self._paced.time()
        is_once = self.rounds.num_messages == self.rounds.num_different
        is_one_round = is_once and len(self.rounds) == 1 and not self.delay.any()
        if self.rounds and self.form == "expanded" and not is_one_round:
            return time_alone(self._messages)
        return self._begin + sum(phase.time() for phase in self._phases)

    @cached_property
    def _begin(self) -> Seconds:
        """When all participants are there [s]."""
        return self.start + float(self.delay.max(initial=0.0))

    def _timed(self, round_: RoutedRound) -> Phase:
        """A round as a job as long as its messages take alone."""
        if uniform := uniform_phase(round_, self.bandwidth, self.flow_limit):
            return uniform
        time = staggered_time(round_, self.bandwidth, self.flow_limit)
        if time is None:
            once, no_delay = [replace(round_, count=1)], self.delay * 0
            time = time_alone(Alone.of(once, self.bandwidth, no_delay, self.flow_limit))
        return timed_phase(round_, self.bandwidth, time)

    @property
    def _messages(self) -> Alone:
        """All its messages on a network of their own."""
        delay = self.delay + self.start
        return Alone.of(self.rounds[:], self.bandwidth, delay, self.flow_limit)


@lru_cache(maxsize=32)
def _as_one_job(alone: Alone, time: Seconds) -> Phase:
    """Messages that take some time alone as one job, on their renumbered links."""
    width = alone.bandwidth
    rounds = [timed_phase(r, width, paced_time(r, width)) for r in alone.rounds]
    return whole_phase(rounds, width, time)


def total_bytes(calls: Sequence[tuple[Traffic, Count]]) -> Floats:
    """Bytes on every link from some traffic of one builder, each sent several times."""
    first = calls[0][0]
    total = np.zeros(len(first.bandwidth))
    for traffic, count in calls:
        link, size = traffic._carried  # noqa: SLF001 - of this module
        total[link] += count * size
    return first.rounds.on_all_links(total)[: first.num_cables]


@dataclass(slots=True)
class _Sequence:
    """Phases one after the other; `done` triggers at the end, not before `earliest`."""

    network: FluidNetwork
    phases: Sequence[Phase]
    work: SecondsPerByte
    done: Any
    earliest: Seconds
    started: int = 0

    def next(self, wait: Seconds = 0.0) -> None:
        """Start the next phase after a delay, or end."""
        if self.started == len(self.phases):
            clock = self.network.clock
            _end(clock, self.done, max(self.earliest, clock.now + wait))
            return
        phase = self.phases[self.started]
        self.started += 1
        self.network.start_flow(
            *phase.flow,
            latency=wait + phase.latency,
            limit=phase.limit,
            alone=phase.transfer,
            work=self.work,
        ).callbacks.append(lambda _: self.next())


def _end(clock: Clock, done: Any, earliest: Seconds) -> None:
    """Trigger an event with the time, now or when a moment has come."""
    if clock.now >= earliest:
        done.succeed(clock.now)
    else:
        clock.call_at(earliest, done.succeed, earliest)
