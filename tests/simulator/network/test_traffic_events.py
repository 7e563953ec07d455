"""How many events a collective takes: constant in step, more where symmetry ends."""

import numpy as np
import pytest

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.topologies.graphs import build
from rehearsal.topologies.graphs.wiring import Wiring, usual_paths

# Powers of two: no rounding, and so the same instants everywhere.
WIDTH, LATENCY, SIZE = 2.0**35, 2.0**-22, 2.0**30
LINK = {"bandwidth": WIDTH, "latency": LATENCY}
MACRO = 4  # latency, and the end of transfer, of the job, of the traffic
FEW_LINKS = 3  # the same without the latency, where the end is known at once


class Counting(Clock):
    """A clock that counts what happens."""

    def __init__(self):
        super().__init__()
        self.events = 0

    def step(self):
        super().step()
        self.events += 1


def ring(ranks, order=None):
    rank = np.arange(ranks) if order is None else np.array(order)
    count = 2 * (ranks - 1)
    sizes = np.full(ranks, SIZE / ranks)
    return [Round(rank, np.roll(rank, -1), sizes, count)]


def place(router, ranks, rounds=None, **options):
    rounds = rounds or ring(ranks)
    return Traffic.place(router, [range(ranks)], rounds, latency=0.0, **options)


def events_of(router, jobs, **options):
    """Events of the clock, and the time."""
    clock = Counting()
    network = FluidNetwork(clock, router.bandwidth)
    for job in jobs:
        job.run(network, **options)
    clock.run()
    return clock.events, clock.now


def wired(family, **parameters):
    network = build(family, **parameters, **LINK)
    return Wiring(network=network, paths=usual_paths(network))


def tree(ranks):
    """A three-level fat-tree of at least so many hosts."""
    return wired(
        "clos",
        pods=4,
        leaves_per_pod=4,
        hosts_per_leaf=max(4, ranks // 16),
        spines_per_pod=4,
        cores_per_spine=4,
    )


@pytest.mark.parametrize("ranks", [64, 1024, 16_384])
def test_a_ring_in_step_takes_as_many_events_whatever_its_ranks(ranks):
    routers = [wired("ring", hosts=ranks), wired("star", hosts=ranks), tree(ranks)]
    for router, hops in zip(routers, (1, 2, 6), strict=True):
        job = place(router, ranks)
        events, time = events_of(router, [job])
        assert job.form == "fluid"
        assert events in {FEW_LINKS, MACRO}
        # The longest route sets the pace: over all tiers of the tree.
        rounds = 2 * (ranks - 1)
        expected = rounds * (hops * LATENCY + SIZE / ranks / WIDTH)
        assert time == pytest.approx(expected, rel=1e-9)


def test_message_by_message_takes_events_for_each_round():
    for ranks in (64, 128):
        router = wired("ring", hosts=ranks)
        events, _ = events_of(router, [place(router, ranks)], expanded=True)
        # Latency, start, end and the solution after it in each of the rounds; and
        # then all is done.
        assert events == 4 * 2 * (ranks - 1) + 1


def test_a_slow_link_takes_an_event_for_each_message():
    router = wired("ring", hosts=16)
    network = router.network.degraded({10: 0.5})
    slow = Wiring(network=network)
    job = place(slow, 16)
    events, time = events_of(slow, [job])
    # And the first latency, and the end.
    assert (job.form, events) == ("expanded", 30 * 16 + 2)
    expected = 2 * events_of(router, [place(router, 16)])[1] - 30 * LATENCY
    assert time == pytest.approx(expected, rel=1e-9)


def test_a_straggler_takes_an_event_for_each_message():
    router = wired("ring", hosts=16)
    on_time, late = place(router, 16), place(router, 16, delays={5: 2.0**-10})
    events, time = events_of(router, [late])
    # And those who begin now, those who begin later, and the end.
    assert (late.form, events) == ("expanded", 30 * 16 + 4)
    assert time == pytest.approx(2.0**-10 + on_time.isolated_time(), rel=1e-9)


def test_two_rings_on_one_link_take_the_events_of_both():
    # Both rings of four hosts pass from one switch to the other over one cable.
    router = wired("leaf-spine", leaves=2, hosts_per_leaf=4, spines=1)
    narrow = router.network.degraded({16: 0.25, 17: 0.25, 18: 0.25, 19: 0.25})
    router = Wiring(network=narrow, paths="up-down")
    jobs = [
        Traffic.place(router, [group], ring(4), latency=0.0)
        for group in ([0, 1, 4, 5], [2, 3, 6, 7])
    ]
    alone = [job.isolated_time() for job in jobs]
    events, time = events_of(router, jobs)
    # Of both the end of transfer, of the job, of the traffic; the timer of the first,
    # which was alone until the second came; that one's latency; the solution of rates.
    assert events == 9
    assert time > 1.9 * max(alone)
    together = Traffic.place(router, [[0, 1, 4, 5], [2, 3, 6, 7]], ring(4), latency=0.0)
    assert together.isolated_time() == pytest.approx(time, rel=1e-2)


def test_two_rings_of_different_length_share_until_the_shorter_ends():
    router = wired("ring", hosts=8)
    short = [each._replace(size=each.size / 4) for each in ring(8)]
    jobs = [place(router, 8), place(router, 8, short)]
    events, time = events_of(router, jobs)
    assert [job.form for job in jobs] == ["fluid", "fluid"]
    assert events == 10  # and the longer is solved again when the shorter is over
    assert time == pytest.approx(1.25 * 14 * SIZE / 8 / WIDTH + 14 * LATENCY, rel=1e-9)
