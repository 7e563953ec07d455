"""Simulating a collective in lockstep takes a constant number of clock events."""

import numpy as np
import pytest

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy

# Powers of two avoid rounding, so simultaneous events stay simultaneous.
BANDWIDTH, LATENCY, SIZE = 2.0**35, 2.0**-22, 2.0**30
LINK = {"bandwidth": BANDWIDTH, "latency": LATENCY}
FLUID_EVENTS = 4  # the latency, and the ends of the transfer, the flow and the traffic
SCALAR_FLUID_EVENTS = 3  # no latency event if the end is known at once


class CountingClock(Clock):
    """A clock that counts the events that it processes."""

    def __init__(self):
        super().__init__()
        self.num_events = 0

    def step(self):
        super().step()
        self.num_events += 1


def ring_all_reduce_rounds(num_ranks, order=None):
    rank = np.arange(num_ranks) if order is None else np.array(order)
    count = 2 * (num_ranks - 1)
    sizes = np.full(num_ranks, SIZE / num_ranks)
    return [Round(rank, np.roll(rank, -1), sizes, count)]


def route_ring(router, num_ranks, rounds=None, **options):
    rounds = rounds or ring_all_reduce_rounds(num_ranks)
    return Traffic.from_rounds(router, [range(num_ranks)], rounds, latency=0.0, **options)


def count_events(router, traffics, **options):
    """Return the number of clock events and the end time."""
    clock = CountingClock()
    network = FluidNetwork(clock, router.bandwidth)
    for traffic in traffics:
        traffic.run(network, **options)
    clock.run()
    return clock.num_events, clock.now


def make_router(family, **parameters):
    network = build_topology(family, **parameters, **LINK)
    return RoutedNetwork(network=network, paths=default_path_policy(network))


def make_fat_tree(num_ranks):
    """Build a three-level fat-tree with at least `num_ranks` hosts."""
    return make_router(
        "clos",
        pods=4,
        leaves_per_pod=4,
        hosts_per_leaf=max(4, num_ranks // 16),
        spines_per_pod=4,
        cores_per_spine=4,
    )


@pytest.mark.parametrize("num_ranks", [64, 1024, 16_384])
def test_event_count_of_a_lockstep_ring_is_independent_of_rank_count(num_ranks):
    routers = [
        make_router("ring", hosts=num_ranks),
        make_router("star", hosts=num_ranks),
        make_fat_tree(num_ranks),
    ]
    for router, hops in zip(routers, (1, 2, 6), strict=True):
        traffic = route_ring(router, num_ranks)
        num_events, time = count_events(router, [traffic])
        assert traffic.form == "fluid"
        assert num_events in {SCALAR_FLUID_EVENTS, FLUID_EVENTS}
        # The longest route, over all tiers of the tree, sets the time.
        num_rounds = 2 * (num_ranks - 1)
        expected = num_rounds * (hops * LATENCY + SIZE / num_ranks / BANDWIDTH)
        assert time == pytest.approx(expected, rel=1e-9)


def test_per_message_ring_simulation_takes_four_clock_events_per_round():
    for num_ranks in (64, 128):
        router = make_router("ring", hosts=num_ranks)
        num_events, _ = count_events(router, [route_ring(router, num_ranks)], expanded=True)
        # Latency, start, end and a solve in each round, plus the final event.
        assert num_events == 4 * 2 * (num_ranks - 1) + 1


def test_ring_with_a_slow_link_takes_one_clock_event_per_message():
    router = make_router("ring", hosts=16)
    network = router.network.with_degraded_links({10: 0.5})
    degraded_router = RoutedNetwork(network=network)
    traffic = route_ring(degraded_router, 16)
    num_events, time = count_events(degraded_router, [traffic])
    # Plus the first latency and the final event.
    assert (traffic.form, num_events) == ("expanded", 30 * 16 + 2)
    expected = 2 * count_events(router, [route_ring(router, 16)])[1] - 30 * LATENCY
    assert time == pytest.approx(expected, rel=1e-9)


def test_ring_out_of_lockstep_takes_one_clock_event_per_message():
    """The first round has a single message, which leaves the other ranks ahead."""
    router, first = make_router("ring", hosts=16), np.array([5])
    delay = Round(first, first + 1, 2.0**-10 * router.bandwidth[:1], 1)
    on_time, late = (
        route_ring(router, 16),
        route_ring(router, 16, [delay, *ring_all_reduce_rounds(16)]),
    )
    num_events, time = count_events(router, [late])
    assert late.form == "expanded"
    assert 30 * 16 / 2 < num_events <= 30 * 16 + 4
    delay_time = route_ring(router, 16, [delay]).isolated_time()
    assert time == pytest.approx(delay_time + on_time.isolated_time(), rel=1e-9)


def test_two_rings_on_one_link_take_a_constant_number_of_events():
    # Both rings of four hosts pass from one switch to the other over one cable.
    router = make_router("leaf-spine", leaves=2, hosts_per_leaf=4, spines=1)
    degraded = router.network.with_degraded_links({16: 0.25, 17: 0.25, 18: 0.25, 19: 0.25})
    router = RoutedNetwork(network=degraded, paths="up-down")
    traffics = [
        Traffic.from_rounds(router, [group], ring_all_reduce_rounds(4), latency=0.0)
        for group in ([0, 1, 4, 5], [2, 3, 6, 7])
    ]
    isolated_times = [traffic.isolated_time() for traffic in traffics]
    num_events, time = count_events(router, traffics)
    # Each has the ends of its transfer, flow and traffic. The other three are the first ring's
    # uncontended timer, the second ring's latency and one solve.
    assert num_events == 9
    assert time > 1.9 * max(isolated_times)
    combined = Traffic.from_rounds(
        router, [[0, 1, 4, 5], [2, 3, 6, 7]], ring_all_reduce_rounds(4), latency=0.0
    )
    assert combined.isolated_time() == pytest.approx(time, rel=1e-2)


def test_two_rings_of_different_size_contend_until_the_smaller_ends():
    router = make_router("ring", hosts=8)
    small_rounds = [round_._replace(size=round_.size / 4) for round_ in ring_all_reduce_rounds(8)]
    traffics = [route_ring(router, 8), route_ring(router, 8, small_rounds)]
    num_events, time = count_events(router, traffics)
    assert [traffic.form for traffic in traffics] == ["fluid", "fluid"]
    assert num_events == 10  # one more solve when the smaller ends
    assert time == pytest.approx(1.25 * 14 * SIZE / 8 / BANDWIDTH + 14 * LATENCY, rel=1e-9)
