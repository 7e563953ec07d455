"""The message-by-message simulation matches a naive reference on random topologies."""

import math
from collections import defaultdict

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.simulator.engines.network.test_fair_rates import reference_rates

property_settings = settings(derandomize=True, deadline=None, max_examples=60, database=None)


def reference_simulation(router, rounds, latency):
    """Simulate sends naively, event by event; return the last arrival and link bytes."""
    steps = [
        list(zip(round_.sender.tolist(), round_.receiver.tolist(), round_.size, strict=True))
        for round_ in rounds
        for _ in range(round_.count)
    ]
    routes = {}
    for src, dst in {(src, dst) for step in steps for src, dst, _ in step}:
        route = router.routes([(src, dst)])
        links, fractions = route.for_pair(0)
        fraction_by_link = dict(zip(links.tolist(), fractions.tolist(), strict=True))
        routes[src, dst] = fraction_by_link, float(route.latency[0]) + latency
    waiting = [(round_index, *send) for round_index, step in enumerate(steps) for send in step]
    delayed, in_flight = [], []  # (time, send) and [bytes left, send]
    link_bytes = defaultdict(float)
    now = 0.0
    while waiting or delayed or in_flight:
        current_round = defaultdict(lambda: math.inf)  # first unfinished round of each participant
        for round_index, src, dst, _ in (
            *waiting,
            *(send_entry for _, send_entry in delayed),
            *(send_entry for _, send_entry in in_flight),
        ):
            current_round[src], current_round[dst] = (
                min(current_round[src], round_index),
                min(current_round[dst], round_index),
            )
        for send in list(waiting):
            round_index, src, dst, _ = send
            can_start = current_round[src] == round_index == current_round[dst]
            if can_start:
                waiting.remove(send)
                delayed.append((now + routes[src, dst][1], send))
        for due_send in [pending_send for pending_send in delayed if pending_send[0] <= now]:
            delayed.remove(due_send)
            _, src, dst, size = due_send[1]
            # A message without links arrives in the next iteration.
            in_flight.append([size if routes[src, dst][0] else 0.0, due_send[1]])
        flows = [  # each has a fast link of its own, since a message may cross none
            {**routes[src, dst][0], len(router.bandwidth) + flow_index: 1.0}
            for flow_index, (_, (_, src, dst, _)) in enumerate(in_flight)
        ]
        capacities = [*router.bandwidth, *[1000.0] * len(flows)]
        rates = reference_rates(flows, [1] * len(flows), capacities)
        events = [ready_time for ready_time, _ in delayed]
        events += [
            now + transfer_state[0] / flow_rate
            for transfer_state, flow_rate in zip(in_flight, rates, strict=True)
        ]
        if not events:
            continue
        next_time = min(events)
        for message, rate in zip(in_flight, rates, strict=True):
            message[0] -= rate * (next_time - now)
        for message in [transfer for transfer in in_flight if transfer[0] <= 1e-7]:
            in_flight.remove(message)
            _, src, dst, size = message[1]
            for link, fraction in routes[src, dst][0].items():
                link_bytes[link] += fraction * size
        now = next_time
    return now, link_bytes


@st.composite
def random_networks_and_rounds(draw):
    hosts = draw(st.integers(4, 7))
    network = build_topology(
        "random",
        hosts=hosts,
        probability=0.5,
        seed=draw(st.integers(0, 5)),
        bandwidth=16.0,
        latency=draw(st.sampled_from([0.0, 0.25])),
    )
    degraded_links = draw(st.dictionaries(st.integers(0, network.num_links - 1), st.just(0.25)))
    spread = draw(st.sampled_from(["one", "split"]))
    router = RoutedNetwork(network=network.with_degraded_links(degraded_links), spread=spread)
    host = st.integers(0, hosts - 1)
    size = st.sampled_from([0.0, 8.0, 8.0, 32.0, 100.0])
    sends = st.lists(st.tuples(host, host, size), min_size=1, max_size=6)
    rounds = []
    for round_sends in draw(st.lists(sends, min_size=1, max_size=4)):
        sender, receiver, sizes = (np.array(column) for column in zip(*round_sends, strict=True))
        rounds.append(Round(sender, receiver, sizes, draw(st.integers(1, 2))))
    return router, rounds, draw(st.sampled_from([0.0, 0.5]))


@given(random_networks_and_rounds())
@property_settings
def test_per_message_time_and_link_bytes_match_a_naive_simulation(scenario):
    router, rounds, latency = scenario
    expected, link_bytes = reference_simulation(router, rounds, latency)
    traffic = Traffic.from_rounds(router, [range(router.num_endpoints)], rounds, latency=latency)
    clock = Clock()
    network = FluidNetwork(clock, router.bandwidth)
    done = traffic.run(network, expanded=True)
    clock.run(done)
    assert clock.now == pytest.approx(expected, rel=1e-6)
    assert traffic.isolated_time() == pytest.approx(clock.now, rel=1e-9)
    expected_bytes = [link_bytes[link] for link in range(len(router.bandwidth))]
    assert network.bytes_carried() == pytest.approx(expected_bytes, rel=1e-9)


def test_thousands_of_empty_rounds_do_not_overflow_the_stack():
    router = RoutedNetwork(network=build_topology("star", hosts=2, bandwidth=1.0, latency=0.0))
    rounds = [Round(np.array([0]), np.array([1]), np.zeros(1), 5000)]
    traffic = Traffic.from_rounds(router, [range(2)], rounds, latency=0.0)
    clock = Clock()
    traffic.run(FluidNetwork(clock, router.bandwidth), expanded=True)
    clock.run()
    assert clock.now == 0.0
