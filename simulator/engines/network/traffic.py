"""The network traffic of a collective, as rounds of concurrent messages on links.

`Traffic.form` is the level of detail of its simulation:

* fluid: each round with its repetitions is one flow. Used if a round's messages start and end
  together and wait for the previous round. This is exact on an idle network, and the event count is
  independent of the rank count.

* expanded: message by message, for all other traffic.

* rounds: each round is timed alone and becomes a flow of that duration, followed by a barrier.
  Replaces expanded beyond `MAX_EXPANDED_MESSAGES`, or beyond `MAX_LOCKSTEP_MESSAGES` if the
  barriers cost nothing, as in a ring. Wide rounds that are mostly bandwidth-bound repetitions, as
  in a pipelined tree, take this form at any count.

* whole: all the traffic is one constant-rate flow with the same time on an idle network. Used on
  request: where that changes no time, and for steps with very many collectives.

The errors against a simulation of every message (`benchmarks/shortcuts/flow_classes.py`) are:

* none for one flow per collective if collectives never overlap, and about 0.1 % in trials if they
  are bandwidth-bound and load the same links alike;
* none on an idle network for one flow per round of messages that end together;
* at most 1 % on an idle network if a bandwidth-bound round of 64 or more messages takes the time of
  its busiest link;
* at most 11 % of the collective's time, and up to 3 % in trials, for barriers between repeated
  rounds of 64 or more messages that keep a link 90 % busy, such as a tree's;
* up to 14 % too slow for the form "whole" where unlike collectives contend on an irregular graph,
  such as the pushes of two pipeline stages.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any, Literal, NamedTuple

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Callback, Clock
from rehearsal.simulator.engines.event import SendFn
from rehearsal.simulator.engines.network.collective_phases import (
    BANDWIDTH_BOUND_TOLERANCE,
    FlowPhase,
    bottleneck_round_time,
    build_bandwidth_bound_phase,
    build_even_phase,
    build_lockstep_phase,
    build_timed_phase,
    build_uniform_phase,
    collapse_phases,
    merge_similar_phases,
    messages_end_together,
    sum_link_loads,
)
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.per_message_simulation import PerMessageSimulation
from rehearsal.simulator.engines.network.routed_rounds import RoutedRound, RoutedRounds
from rehearsal.simulator.engines.network.router import Router
from rehearsal.simulator.engines.network.scalar_solver import Flow, FlowRoute
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, factorize
from rehearsal.units import Bytes, Count, Seconds, SecondsPerByte

MAX_EXPANDED_MESSAGES = 20_000  # takes seconds if few of them coincide
MAX_LOCKSTEP_MESSAGES = 2_000
MAX_SCALAR_BYTES: Bytes = 64
"""The size of a loss or a gradient norm, whose all-reduce takes only its latency."""
_MIN_STEADY_UTILIZATION = 0.9  # of the busiest link


@dataclass(frozen=True, slots=True)
class IsolatedRounds:
    """A collective's rounds on a copy of only their links, hashable to cache their time.

    Only the links in use are kept, renumbered in order of appearance. Equal collectives on equal
    parts of a network, such as those of different pipeline stages, are thus simulated once.

    Fields:
        digest: Hash of everything that their time depends on.
        original_links: Index of each renumbered link in the full network.
    """

    digest: bytes
    rounds: Sequence[RoutedRound] = field(compare=False)
    original_links: IntArray = field(compare=False)
    bandwidth: FloatArray = field(compare=False)

    @classmethod
    def from_rounds(cls, rounds: Sequence[RoutedRound], bandwidth: FloatArray) -> IsolatedRounds:
        """Copy rounds onto a private network that has only the links that they use."""
        links = [round_.flows.link for round_ in rounds]
        used_links, link = factorize(np.concatenate(links))
        links_by_round = np.split(link, np.cumsum(list(map(len, links[:-1])), dtype=int))
        renumbered_rounds = [
            replace(round_, flows=round_.flows._replace(link=round_links))
            for round_, round_links in zip(rounds, links_by_round, strict=True)
        ]
        digest = hashlib.sha256(bandwidth[used_links].tobytes())
        for round_ in renumbered_rounds:
            digest.update(repr((round_.count, len(round_.size))).encode())
            arrays = (round_.sender, round_.receiver, round_.size, round_.latency, *round_.flows)
            digest.update(b"".join(array.tobytes() for array in arrays))
        return cls(digest.digest(), renumbered_rounds, used_links, bandwidth[used_links])


@lru_cache(maxsize=32)
def simulate_isolated(isolated_rounds: IsolatedRounds) -> Seconds:
    """Simulate rounds message by message on idle links; return when the last arrives."""
    clock = Clock()
    network = FluidNetwork(clock, isolated_rounds.bandwidth)
    PerMessageSimulation(network, isolated_rounds.rounds)
    clock.run()
    return clock.now


class CpuCost(NamedTuple):
    """The CPU time that sending, forwarding and receiving cost the hosts.

    Fields:
        per_byte: Time per byte and link.
        per_message: Time per message, for both endpoints together.
    """

    per_byte: SecondsPerByte = 0.0
    per_message: Seconds = 0.0

    @property
    def is_nonzero(self) -> bool:
        """Whether communication costs any CPU time."""
        return self.per_byte > 0 or self.per_message > 0

    def total_time(self, num_messages: Count, link_bytes: Bytes) -> Seconds:
        """Return the CPU time of messages with `link_bytes` summed over their links.

        Assumes: the cost per byte is independent of other traffic.
        """
        return num_messages * self.per_message + link_bytes * self.per_byte


NO_CPU_COST = CpuCost()

SimulationForm = Literal["fluid", "expanded", "rounds", "whole"]


@dataclass(frozen=True, eq=False)
class Traffic:
    """The network traffic of a collective or send: routed rounds and latencies.

    Fields:
        bandwidth: Bandwidth of every link [B/s].
        base_latency: One-time delay before anything is sent.
        min_time: Lower bound on the duration, however fast the links are.
        num_physical_links: Number of links without the virtual ones of `HostLimits`; None if all
            are physical.
        single_flow: If set, one flow that replaces the rounds; see `as_one_flow`.
        flight_time: How long after the end of `run` an asynchronous send arrives.
    """

    rounds: RoutedRounds
    bandwidth: FloatArray
    base_latency: Seconds
    cpu_cost: CpuCost = NO_CPU_COST
    min_time: Seconds = 0.0
    num_physical_links: int | None = None
    single_flow: FlowPhase | None = None
    flight_time: Seconds = 0.0

    @classmethod
    def from_rounds(  # noqa: PLR0913 - three inputs and six options
        cls,
        router: Router,
        groups: Sequence[Sequence[int]],
        rounds: Sequence[Round],
        *,
        latency: Seconds,
        base_latency: Seconds = 0.0,
        cpu_cost: CpuCost = NO_CPU_COST,
        bundled: bool = False,
        streams_rings: bool = False,
        crossings: int = 1,
    ) -> Traffic:
        """Route the rounds that one or more groups run concurrently.

        Args:
            groups: Endpoints of each group, in participant order.
            latency: Per-message latency, added to that of the route.
            bundled: Whether to simulate one link per bundle of equally loaded links. Times are the
                same, but the network does not see the bytes on the other links.
            streams_rings, crossings: See `RoutedRounds`.

        Raises:
            GraphError: Groups differ in size or are not in the network, or in-network reduction
                finds no tree of switches.
        """
        routed = RoutedRounds(
            router,
            groups,
            rounds,
            latency,
            bundled=bundled,
            streams_rings=streams_rings,
            crossings=crossings,
        )
        return cls(routed, router.bandwidth, base_latency, cpu_cost)

    @property
    def is_even(self) -> bool:
        """Whether one fluid flow per round gives the exact time on an otherwise idle network."""
        return self._even_phases is not None

    @property
    def form(self) -> SimulationForm:
        """The level of detail at which the traffic is simulated, from one flow to messages."""
        if self.single_flow:
            return "whole"
        if self.is_even:
            return "fluid"
        is_lockstep = self._lockstep_phase is not None
        if self.rounds.is_wide and not is_lockstep and self._is_steady:
            return "rounds"
        max_messages = MAX_LOCKSTEP_MESSAGES if is_lockstep else MAX_EXPANDED_MESSAGES
        return "expanded" if self.rounds.num_messages <= max_messages else "rounds"

    @property
    def is_exact(self) -> bool:
        """Whether the simulated time on an idle network equals the message-by-message time."""
        if self._lockstep_phase is not None:
            return self._lockstep_phase.is_exact
        if self.form != "rounds":
            return True
        return len(self.rounds) == 1 and self.rounds[0].count == 1

    @cached_property
    def num_events(self) -> int:
        """The number of messages or flows that simulating this traffic once starts."""
        return len(self._phases) if self.is_sequential() else self.rounds.num_messages

    @cached_property
    def as_one_flow(self) -> Traffic:
        """The same traffic as a single flow with the same uncontended time."""
        if self.num_events <= 1:
            is_uneven = self.form == "rounds"
            return replace(self, single_flow=self._phases[0]) if is_uneven else self
        time = self._isolated_time - self.base_latency
        if self.is_sequential() or self._lockstep_phase is not None:
            return replace(self, single_flow=collapse_phases(self._phases, self.bandwidth, time))
        isolated = self._isolated_rounds
        bandwidth = isolated.bandwidth
        phases = [
            build_timed_phase(round_, bandwidth, bottleneck_round_time(round_, bandwidth))
            for round_ in isolated.rounds
        ]
        phase = collapse_phases(phases, bandwidth, time)
        return replace(self, single_flow=replace(phase, link=isolated.original_links[phase.link]))

    def repeated(self, num_calls: int) -> Traffic:
        """Return the traffic of `num_calls` back-to-back calls, as a single flow."""
        one_call = self.as_one_flow
        if num_calls == 1:
            return one_call
        phase = one_call._phases[0] if one_call._phases else collapse_phases([], self.bandwidth, 0)  # noqa: SLF001 - same class
        single_flow = replace(
            phase,
            size=num_calls * phase.size,
            latency=num_calls * phase.latency + (num_calls - 1) * self.base_latency,
            transfer_time=num_calls * phase.transfer_time,
        )
        return replace(one_call, single_flow=single_flow, min_time=num_calls * self.min_time)

    # Reports print the formula and the source of this docstring.
    def isolated_time(self) -> Seconds:
        """Return the time on an otherwise idle network, but at least `min_time`.

        T = launch latency + the longest chain of dependent messages, each α + its bytes
        at the max-min fair rate of the links it shares with concurrent messages

        Source: fair rates, Bertsekas and Gallager, Data Networks, section 6.5.2, from
            memory; the chain, `Round` in `algorithms/collectives/rounds.py`.
        """
        return max(self._isolated_time, self.min_time) + self.flight_time

    def time_bound(self) -> Seconds:
        """Return a lower bound on `isolated_time` that needs no simulation.

        It is the time of the busiest link for all its bytes, or the latency of the chained rounds.
        """
        rounds = self.rounds[:]
        loads = [(round_.load.link, round_.load.size * round_.count) for round_ in rounds]
        link, size = sum_link_loads(loads)
        transfer_time = float((size / self.bandwidth[link]).max(initial=0.0))
        latency = 0.0
        if self.rounds.is_chained:
            latency = sum(round_.count * float(round_.latency.min()) for round_ in rounds)
        bound = self.base_latency + max(transfer_time, latency)
        return max(bound, self.min_time)

    def bottleneck_time(self) -> Seconds:
        """Estimate the time from each round's busiest link, to compare device orders quickly.

        T = base latency + Σ over rounds (highest latency + bytes / bandwidth of the busiest link)

        Assumes: the messages of a round contend only on its busiest link.
        """
        return self.base_latency + sum(
            round_.count * bottleneck_round_time(round_, self.bandwidth) for round_ in self.rounds
        )

    def bytes_on_links(self) -> FloatArray:
        """Return the total bytes that cross each link."""
        return total_link_bytes([(self, 1)])

    def flows(self, *, expanded: bool = False) -> Iterable[Flows]:
        """Return each distinct set of flows that simulating this traffic starts."""
        if self.is_sequential(expanded=expanded):
            return [phase.flow[0] for phase in self._phases]
        return [round_.flows for round_ in self.rounds]

    def is_sequential(self, *, expanded: bool = False) -> bool:
        """Return whether the traffic runs as consecutive flows rather than message by message."""
        return not (expanded or self.form == "expanded") or not self.rounds

    def run(self, network: FluidNetwork, *, expanded: bool = False) -> Any:
        """Start the traffic on `network` and return an event that triggers with its end time.

        `expanded` forces a message-by-message simulation.
        """
        clock = network.clock
        done = clock.event()
        earliest_end = clock.now + self.min_time
        if self.is_sequential(expanded=expanded):
            phase_runner = _PhaseRunner(
                network, self._phases, self._cpu_per_byte, done, earliest_end
            )
            phase_runner.start_next(self.base_latency)
            return done
        arrived = PerMessageSimulation(
            network, self.rounds[:], self.base_latency, self._cpu_per_byte
        ).done
        if not self.min_time:
            return arrived
        arrived.callbacks.append(lambda _: _trigger_not_before(clock, done, earliest_end))
        return done

    def bind(self, network: FluidNetwork, *, expanded: bool = False) -> SendFn:
        """Return a function that runs the traffic on `network`, for a step that sends it often."""
        if self.is_sequential(expanded=expanded) and len(self._phases) == 1:
            (phase,) = self._phases
            if route := network.find_scalar_route(phase.flow[0], phase.max_rate):
                return self._bind_single_flow(network, phase, route)

        def send(on_arrival: Callback, op_index: int) -> None:
            self.run(network, expanded=expanded).callbacks.append(lambda _: on_arrival(op_index))

        return send

    def _bind_single_flow(
        self, network: FluidNetwork, phase: FlowPhase, route: FlowRoute
    ) -> SendFn:
        """Return `bind` for the most common traffic, which needs none of the events of `run`."""
        clock = network.clock
        size = float(phase.flow[1][0])
        latency = self.base_latency + phase.latency

        def send(on_arrival: Callback, op_index: int) -> None:
            earliest_end = clock.now + self.min_time

            def finish(_: Any) -> None:
                if clock.now < earliest_end:
                    clock.call_at(earliest_end, on_arrival, op_index)
                else:
                    on_arrival(op_index)

            flow = Flow(route, size, finish, weight=phase.weight, cpu_per_byte=self._cpu_per_byte)
            network.start_scalar_flow(flow, phase.transfer_time, latency)

        return send

    @cached_property
    def _link_bytes(self) -> tuple[IntArray, FloatArray]:
        """The links that the routes list, and the total bytes on each."""
        if self.single_flow or not self.rounds.is_cached:  # avoids routing again
            loads = [(phase.link, phase.size * phase.fraction) for phase in self._phases]
        else:
            loads = [(round_.load.link, round_.load.size * round_.count) for round_ in self.rounds]
        return sum_link_loads(loads)

    @cached_property
    def _cpu_per_byte(self) -> SecondsPerByte:
        """The CPU time per byte and link, including the amortized per-message cost."""
        link_bytes = float(self.bytes_on_links().sum()) if self.cpu_cost.is_nonzero else 0.0
        if not link_bytes:
            return 0.0
        return self.cpu_cost.total_time(self.rounds.num_messages, link_bytes) / link_bytes

    @cached_property
    def _even_phases(self) -> tuple[FlowPhase, ...] | None:
        """One flow per round if each round's messages start and end together; else None."""
        if not self.rounds.is_chained:
            return None
        phases = []
        for round_ in self.rounds:
            phase = build_even_phase(round_, self.bandwidth)
            if phase is None:
                break
            phases.append(phase)
        else:
            return merge_similar_phases(phases)
        if self._lockstep_phase is None or not self._lockstep_phase.is_exact:
            return None
        is_even = messages_end_together(self.rounds[0], self.bandwidth)
        return (self._lockstep_phase,) if is_even else None

    @cached_property
    def _is_steady(self) -> bool:
        """Whether the rounds are mostly repetitions that keep one link busy despite barriers.

        Without barriers, that link could only gain the short time in which it is idle.
        """
        if self.rounds.num_messages <= 2 * self.rounds.num_distinct_messages:
            return False
        return self.time_bound() >= _MIN_STEADY_UTILIZATION * self.bottleneck_time()

    @cached_property
    def _lockstep_phase(self) -> FlowPhase | None:
        """The single repeated round as one flow timed by its slowest message, if that is known."""
        if len(self.rounds) != 1:
            return None
        return build_lockstep_phase(self.rounds[0], self.bandwidth)

    @cached_property
    def _phases(self) -> tuple[FlowPhase, ...]:
        """The consecutive fluid flows that stand for the rounds, exactly or approximately."""
        if self.single_flow:
            return (self.single_flow,)
        if self._even_phases is not None:
            return self._even_phases
        if self._lockstep_phase is not None:
            return (self._lockstep_phase,)
        return merge_similar_phases([self._simulate_round(round_) for round_ in self.rounds])

    @cached_property
    def _isolated_time(self) -> Seconds:
        if self.single_flow:
            return self.base_latency + self.single_flow.time()
        if self._lockstep_phase is not None:
            return self.base_latency + self._lockstep_phase.time()
        has_no_repeats = self.rounds.num_messages == self.rounds.num_distinct_messages
        is_one_round = has_no_repeats and len(self.rounds) == 1
        if self.rounds and self.form == "expanded" and not is_one_round:
            return self.base_latency + simulate_isolated(self._isolated_rounds)
        return self.base_latency + sum(phase.time() for phase in self._phases)

    def _simulate_round(self, round_: RoutedRound) -> FlowPhase:
        """Collapse a round into a phase that lasts as long as its messages in isolation."""
        if uniform_flow := build_uniform_phase(round_, self.bandwidth):
            return uniform_flow
        once = replace(round_, count=1)
        if phase := build_bandwidth_bound_phase(once, self.bandwidth):
            time = phase.time()
        else:
            time = simulate_isolated(IsolatedRounds.from_rounds([once], self.bandwidth))
        return build_timed_phase(round_, self.bandwidth, time)

    @property
    def _isolated_rounds(self) -> IsolatedRounds:
        """The traffic's rounds on a private network of only the links that they use."""
        return IsolatedRounds.from_rounds(self.rounds[:], self.bandwidth)


def total_link_bytes(calls: Sequence[tuple[Traffic, Count]]) -> FloatArray:
    """Sum the bytes per link over `(traffic, call count)` pairs on the same network."""
    first_traffic = calls[0][0]
    bytes_per_link = first_traffic.rounds.expand_bundles(_sum_link_bytes(calls))
    return bytes_per_link[: first_traffic.num_physical_links]


def share_links_evenly(traffics: Iterable[Traffic]) -> bool:
    """Return whether each is one round that either avoids the others' links or loads them alike.

    Only their busiest link then decides how long they take together, so each may be one flow.
    Otherwise it matters which of their messages end early.
    """
    links_by_footprint = {}
    for traffic in traffics:
        if (phase := traffic._lockstep_phase) is None:  # noqa: SLF001 - same module
            return False
        # One flow waits for all latencies first, so another could not send between its repetitions.
        has_gaps = phase.latency > BANDWIDTH_BOUND_TOLERANCE * phase.transfer_time
        if has_gaps and traffic.rounds.num_steps > 1:
            return False
        links_by_footprint[phase.link.tobytes(), phase.fraction.round(9).tobytes()] = phase.link
    links = np.concatenate([np.zeros(0, np.int64), *links_by_footprint.values()])
    return len(np.unique(links)) == len(links)


def busiest_link_time(calls: Sequence[tuple[Traffic, Count]]) -> Seconds:
    """Return the time that the calls' bytes need on their busiest link, physical or virtual."""
    return float((_sum_link_bytes(calls) / calls[0][0].bandwidth).max(initial=0.0))


def busiest_host_time(calls: Sequence[tuple[Traffic, Count]]) -> Seconds:
    """Return the time that the calls' bytes need on the busiest virtual link of `HostLimits`."""
    first_traffic = calls[0][0]
    times = _sum_link_bytes(calls) / first_traffic.bandwidth
    return float(times[first_traffic.num_physical_links or len(times) :].max(initial=0.0))


def _sum_link_bytes(calls: Sequence[tuple[Traffic, Count]]) -> FloatArray:
    bytes_per_link = np.zeros(len(calls[0][0].bandwidth))
    for traffic, num_calls in calls:
        link, size = traffic._link_bytes  # noqa: SLF001 - same module
        bytes_per_link[link] += num_calls * size
    return bytes_per_link


@dataclass(slots=True)
class _PhaseRunner:
    """Runs a collective's flows in order, then triggers `done` at `earliest_end` or later."""

    network: FluidNetwork
    phases: Sequence[FlowPhase]
    cpu_per_byte: SecondsPerByte
    done: Any
    earliest_end: Seconds
    num_started: int = 0

    def start_next(self, wait: Seconds = 0.0) -> None:
        """Start the next phase after a delay, or finish."""
        if self.num_started == len(self.phases):
            clock = self.network.clock
            _trigger_not_before(clock, self.done, max(self.earliest_end, clock.now + wait))
            return
        phase = self.phases[self.num_started]
        self.num_started += 1
        self.network.start_cached_flow(
            *phase.flow,
            latency=wait + phase.latency,
            max_rate=phase.max_rate,
            uncontended_time=phase.transfer_time,
            cpu_per_byte=self.cpu_per_byte,
        ).callbacks.append(lambda _: self.start_next())


def _trigger_not_before(clock: Clock, done: Any, earliest_time: Seconds) -> None:
    """Trigger `done` now or at `earliest_time`, whichever is later, with that time."""
    if clock.now >= earliest_time:
        done.succeed(clock.now)
    else:
        clock.call_at(earliest_time, done.succeed, earliest_time)
