"""The pure-Python rate solver gives the same rates and end times as the NumPy one."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic, per_message_simulation
from rehearsal.simulator.engines.network.fair_rates import fair_rates
from rehearsal.simulator.engines.network.scalar_solver import Flow, ScalarSolver, build_flow_routes
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.simulator.engines.network.test_fair_rates import make_flows

property_settings = settings(derandomize=True, deadline=None, max_examples=60, database=None)


@st.composite
def random_flows_and_links(draw):
    """Draw link bandwidths, and flows with start times and latencies."""
    num_links = draw(st.integers(2, 8))
    rng = np.random.default_rng(draw(st.integers(0, 2**16)))
    bandwidth = rng.choice([1.0, 2.0, rng.uniform(1.0, 4.0)], num_links)
    fractions, start_times = [], []
    for _ in range(draw(st.integers(2, 14))):
        links = rng.choice(num_links, rng.integers(1, min(4, num_links + 1)), replace=False)
        fractions.append({int(link): float(rng.choice([1.0, 0.5])) for link in links})
        start_times.append((rng.choice([0.0, 1.0, rng.uniform(0, 6)]), rng.choice([0, 0.5])))
    weights = rng.choice([1.0, 1.0, 3.0], len(fractions)).tolist()
    return bandwidth, make_flows(fractions, weights), start_times, rng.uniform(1, 9, len(fractions))


@given(random_flows_and_links())
@property_settings
def test_incrementally_updated_flow_rates_match_a_full_recomputation(scenario):
    bandwidth, flows, start_times, sizes = scenario
    clock = Clock()

    def start_later(flow, uncontended_time, latency):
        clock.timeout(latency).callbacks.append(lambda _: solver.start(flow, uncontended_time))

    solver = ScalarSolver(clock, bandwidth, lambda: None, start_later)
    ended = []
    routes = build_flow_routes(flows, bandwidth, np.inf)
    for index, (route, (start_time, latency)) in enumerate(zip(routes, start_times, strict=True)):
        weight = float(flows.weight[index])
        flow = Flow(route, sizes[index], ended.extend, index=index, weight=weight)
        start = clock.timeout(start_time)
        start.callbacks.append(
            lambda _, active_flow=flow, wait=latency: solver.start(active_flow, 0.0, wait)
        )
    for sample in range(12):  # also check between events
        clock.timeout(0.61 * sample)
    while clock.peek() < np.inf:
        now = clock.peek()
        while clock.peek() == now:
            clock.step()
        active = solver.active_flows()
        fractions = [dict(flow.route.hops) for flow in active]
        if fractions:
            expected = fair_rates(
                make_flows(fractions, [active_flow.weight for active_flow in active]), bandwidth
            )
            assert [active_flow.rate for active_flow in active] == pytest.approx(expected, rel=1e-9)
    assert sorted(ended) == list(range(len(sizes)))


@pytest.mark.parametrize("collective", [("all-reduce", "ring"), ("all-to-all", "pairwise")])
@pytest.mark.parametrize("spread", ["one", "split"])
def test_collective_ends_at_the_same_time_with_and_without_vectorized_messages(
    monkeypatch, collective, spread
):
    for seed in range(3):
        network = build_topology(
            "random", hosts=8, probability=0.4, seed=seed, bandwidth=1e9, latency=1e-4
        )
        degradations = dict(enumerate(np.random.default_rng(seed).uniform(0.3, 1.0, 16)))
        router = RoutedNetwork(network=network.with_degraded_links(degradations), spread=spread)
        rounds = COLLECTIVE_ALGORITHMS[collective].build_rounds(8, 1e6)
        traffic = Traffic.from_rounds(router, [range(8)], rounds, latency=0.0)
        times = []
        for max_scalar_messages in (per_message_simulation.MAX_SCALAR_MESSAGES, 0):
            monkeypatch.setattr(per_message_simulation, "MAX_SCALAR_MESSAGES", max_scalar_messages)
            clock = Clock()
            done = traffic.run(FluidNetwork(clock, router.bandwidth), expanded=True)
            times.append(clock.run(done))
        monkeypatch.undo()
        assert times[0] == pytest.approx(times[1], rel=1e-12)
