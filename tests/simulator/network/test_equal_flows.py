"""Flows of a few kinds in virtual time, against flows that are followed one by one."""

import random

import numpy as np
import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.equal_flows import EqualFlows, Port, fair_rates


def ends_of(start, clock, sends):
    """Arrival of every message, given what starts one."""
    ends = [0.0] * len(sends)

    def send(place, begin, kind, size):
        yield clock.timeout(begin)
        yield start(kind, size)
        ends[place] = clock.now

    for place, (begin, kind, size) in enumerate(sends):
        clock.process(send(place, begin, kind, size))
    clock.run()
    return ends


@pytest.mark.parametrize("seed", range(5))
def test_flows_end_as_on_the_fluid_network(seed):
    # One port that all share, behind links of two speeds that each has to itself.
    draw = random.Random(seed)
    sends = [(draw.uniform(0, 3), draw.randrange(2), draw.uniform(1, 9)) for _ in range(40)]
    port, limits = 10.0, (1.0, 4.0)
    clock = Clock()
    ports = [
        Port(port, (1.0, 1.0), (0.0, 0.0)),
        Port(limits[0], (0.0, 0.0), (1.0, 0.0)),
        Port(limits[1], (0.0, 0.0), (0.0, 1.0)),
    ]
    ends = ends_of(EqualFlows(clock, ports).start, clock, sends)

    clock = Clock()
    own = [limits[kind] for _, kind, _ in sends]
    network = FluidNetwork(clock, [port, *own])
    free = iter(range(1, len(sends) + 1))
    place = {send: next(free) for send in sends}

    def start(kind, size):
        number = place[next(s for s in sends if s[1:] == (kind, size))]
        return network.start(np.array([0, number]), [size, size])

    assert ends == pytest.approx(ends_of(start, clock, sends))


def test_a_kind_that_is_stopped_early_leaves_the_rest_to_others():
    ports = [Port(10.0, (1.0, 1.0), (0.0, 0.0)), Port(1.0, (0.0, 0.0), (1.0, 0.0))]
    assert fair_rates(ports, [2, 4]) == pytest.approx([1.0, 2.0])
    assert fair_rates(ports, [0, 4]) == pytest.approx([0.0, 2.5])


def test_kinds_that_share_no_port_do_not_notice_each_other():
    ports = [Port(10.0, (1.0, 0.0), (0.0, 0.0)), Port(4.0, (0.0, 0.0), (0.0, 1.0))]
    sends = [(0.0, 0, 10.0), (0.0, 0, 10.0), (0.5, 1, 4.0), (0.5, 1, 4.0)]
    clock = Clock()
    ends = ends_of(EqualFlows(clock, ports).start, clock, sends)
    assert ends == pytest.approx([2.0, 2.0, 1.5, 1.5])


def test_a_port_without_a_limit_carries_anything_at_once():
    clock = Clock()
    flows = EqualFlows(clock, [Port(float("inf"), (1.0,), (0.0,))])
    assert ends_of(flows.start, clock, [(0.0, 0, 9.0), (2.0, 0, 9.0)]) == [0.0, 2.0]
