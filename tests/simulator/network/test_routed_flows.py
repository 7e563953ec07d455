"""Flows on known routes, against the network that keeps every flow by itself."""

import numpy as np
import pytest
import simpy

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_flows import RoutedFlows
from rehearsal.topologies.graphs.families import build
from rehearsal.topologies.graphs.loads import link_loads
from rehearsal.topologies.graphs.wiring import Wiring, usual_paths

FAMILIES = {
    "ring": {"hosts": 9},
    "torus": {"shape": (4, 4)},
    "fat-tree": {"k": 4},
    "random-regular": {"hosts": 16, "degree": 3},
}


def wiring(family):
    network = build(family, bandwidth=1e9, latency=0.0, **FAMILIES[family])
    return Wiring(network=network, paths=usual_paths(network))


def ends(network, events):
    """Return when each of some messages arrives, given times, routes and sizes."""
    clock, found = simpy.Environment(), {}
    start = network(clock)

    def send(number, time, route, size):
        yield clock.timeout(time)
        yield start(route, size)
        found[number] = clock.now

    for number, event in enumerate(events):
        clock.process(send(number, *event))
    clock.run()
    return [found[number] for number in range(len(events))]


@pytest.mark.parametrize("family", FAMILIES)
def test_messages_arrive_as_on_the_fluid_network(family):
    rng = np.random.default_rng(7)
    machine = wiring(family)
    pairs = rng.integers(0, machine.num_endpoints, (12, 2))
    found = machine.routes(pairs[pairs[:, 0] != pairs[:, 1]])
    number = len(found.latency)
    routes = Flows(found.start, found.link, found.fraction, np.ones(number))
    events = [
        (rng.uniform(0, 3), int(rng.integers(number)), rng.uniform(1e8, 2e9))
        for _ in range(80)
    ]

    def fluid(clock):
        network = FluidNetwork(clock, machine.bandwidth)

        def send(route, size):
            link, share = found.of(route)
            # Its share on the busiest link weighs a job; here all flows weigh the same.
            return network.start(link, share * size, weight=share.max())

        return send

    def routed(clock):
        return RoutedFlows(clock, routes, machine.bandwidth).start

    assert ends(routed, events) == pytest.approx(ends(fluid, events))


@pytest.mark.parametrize("family", FAMILIES)
def test_loads_are_those_of_all_routes(family):
    rng = np.random.default_rng(3)
    machine = wiring(family)
    pairs = rng.integers(0, machine.num_endpoints, (200, 2))
    amounts = rng.random(200)
    expected = machine.routes(pairs).loads(amounts, len(machine.bandwidth))
    assert link_loads(machine, pairs, amounts) == pytest.approx(expected)
