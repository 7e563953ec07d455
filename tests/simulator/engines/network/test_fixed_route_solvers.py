"""The dense-matrix and general solvers for fixed routes give equal arrival times."""

import numpy as np
import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import fixed_route_solvers
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fixed_route_solvers import RouteTableSolver
from rehearsal.topologies.graphs.routed_network import (
    RoutedNetwork,
    compute_link_loads,
    default_path_policy,
)
from rehearsal.topologies.graphs.topology_registry import build_topology

FAMILIES = {
    "ring": {"hosts": 9},
    "torus": {"shape": (4, 4)},
    "fat-tree": {"k": 4},
    "random-regular": {"hosts": 16, "degree": 3},
}


def make_router(family):
    network = build_topology(family, bandwidth=1e9, latency=0.0, **FAMILIES[family])
    return RoutedNetwork(network=network, paths=default_path_policy(network))


def arrival_times(make_start_fn, events):
    """Return the arrival time of each `(time, route, size)` message."""
    clock, arrivals = Clock(), {}
    start = make_start_fn(clock)

    def send(index, time, route, size):
        yield clock.timeout(time)
        yield start(route, size)
        arrivals[index] = clock.now

    for index, event in enumerate(events):
        clock.process(send(index, *event))
    clock.run()
    return [arrivals[index] for index in range(len(events))]


@pytest.mark.parametrize("family", FAMILIES)
def test_dense_matrix_and_fluid_solvers_give_the_same_arrival_times(family, monkeypatch):
    rng = np.random.default_rng(7)
    router = make_router(family)
    pairs = rng.integers(0, router.num_endpoints, (12, 2))
    pair_routes = router.routes(np.vstack([pairs, [[0, 0]]]))  # the last has no link
    num_routes = len(pair_routes.latency)
    routes = Flows(pair_routes.offsets, pair_routes.link, pair_routes.fraction, np.ones(num_routes))
    events = [
        (rng.uniform(0, 3), int(rng.integers(num_routes)), rng.uniform(1e8, 2e9)) for _ in range(80)
    ]

    solvers = []

    def make_start_fn(clock):
        solvers.append(fixed_route_solvers.build_shared_routes(clock, routes, router.bandwidth))
        return solvers[-1].start

    table_times = arrival_times(make_start_fn, events)
    monkeypatch.setattr(fixed_route_solvers, "_MAX_TABLE_ELEMENTS", 0)
    assert arrival_times(make_start_fn, events) == pytest.approx(table_times, rel=1e-9)
    assert [isinstance(solver, RouteTableSolver) for solver in solvers] == [True, False]


@pytest.mark.parametrize("max_table_elements", [100, 0])
def test_route_with_a_rate_limit_leaves_the_rest_of_its_link_to_others(
    max_table_elements, monkeypatch
):
    monkeypatch.setattr(fixed_route_solvers, "_MAX_TABLE_ELEMENTS", max_table_elements)
    routes = Flows(np.arange(3), np.zeros(2, np.int64), np.ones(2), np.ones(2))

    def make_start_fn(clock):
        bandwidth, limits = np.array([10.0]), [2.0, np.inf]
        return fixed_route_solvers.build_shared_routes(clock, routes, bandwidth, limits).start

    assert arrival_times(make_start_fn, [(0, 0, 20.0), (0, 1, 40.0)]) == pytest.approx([10, 5])


def test_cancelled_message_frees_its_link_and_reports_the_unsent_bytes():
    clock, routes = Clock(), Flows(np.arange(3), np.zeros(2, np.int64), np.ones(2), np.ones(2))
    solver = RouteTableSolver(clock, routes, np.array([10.0]))
    solver.start(0, 100.0)
    arrived = solver.start(1, 30.0)
    clock.run(until=2)
    assert solver.unsent_bytes(0) == pytest.approx(90)
    solver.cancel(0)
    clock.run(until=arrived)
    assert clock.now == pytest.approx(4)


@pytest.mark.parametrize("family", FAMILIES)
def test_link_loads_match_the_sum_over_routes(family):
    rng = np.random.default_rng(3)
    router = make_router(family)
    pairs = rng.integers(0, router.num_endpoints, (200, 2))
    amounts = rng.random(200)
    expected = router.routes(pairs).link_loads(amounts, len(router.bandwidth))
    assert compute_link_loads(router, pairs, amounts) == pytest.approx(expected)
