"""Both solvers of known routes give the same arrival times."""

import numpy as np
import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import shared_routes
from rehearsal.simulator.engines.network.fair import Flows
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
    clock, found = Clock(), {}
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
def test_both_solvers_give_the_same_arrival_times(family, monkeypatch):
    rng = np.random.default_rng(7)
    machine = wiring(family)
    pairs = rng.integers(0, machine.num_endpoints, (12, 2))
    found = machine.routes(np.vstack([pairs, [[0, 0]]]))  # the last has no link
    number = len(found.latency)
    routes = Flows(found.start, found.link, found.fraction, np.ones(number))
    events = [
        (rng.uniform(0, 3), int(rng.integers(number)), rng.uniform(1e8, 2e9)) for _ in range(80)
    ]

    solvers = []

    def network(clock):
        solvers.append(shared_routes.shared_routes(clock, routes, machine.bandwidth))
        return solvers[-1].start

    by_table = ends(network, events)
    monkeypatch.setattr(shared_routes, "_LARGEST_TABLE", 0)
    assert ends(network, events) == pytest.approx(by_table, rel=1e-9)
    assert [isinstance(each, RoutedFlows) for each in solvers] == [True, False]


@pytest.mark.parametrize("family", FAMILIES)
def test_loads_are_those_of_all_routes(family):
    rng = np.random.default_rng(3)
    machine = wiring(family)
    pairs = rng.integers(0, machine.num_endpoints, (200, 2))
    amounts = rng.random(200)
    expected = machine.routes(pairs).loads(amounts, len(machine.bandwidth))
    assert link_loads(machine, pairs, amounts) == pytest.approx(expected)
