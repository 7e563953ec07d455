"""Flows in plain numbers have the rates, and the ends, of flows in arrays."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic, expanded, fair_rates
from rehearsal.simulator.engines.network.few_flows import FewFlows, Flow, routes_of
from rehearsal.topologies.graphs import build
from rehearsal.topologies.graphs.wiring import Wiring
from tests.simulator.network.test_fair_rates import flows_of

laws = settings(derandomize=True, deadline=None, max_examples=60, database=None)


@st.composite
def starts(draw):
    """Links of random bandwidth, and flows with their start and latency."""
    number = draw(st.integers(2, 8))
    rng = np.random.default_rng(draw(st.integers(0, 2**16)))
    bandwidth = rng.choice([1.0, 2.0, rng.uniform(1.0, 4.0)], number)
    shares, begins = [], []
    for _ in range(draw(st.integers(2, 14))):
        links = rng.choice(number, rng.integers(1, min(4, number + 1)), replace=False)
        shares.append({int(link): float(rng.choice([1.0, 0.5])) for link in links})
        begins.append((rng.choice([0.0, 1.0, rng.uniform(0, 6)]), rng.choice([0, 0.5])))
    weights = rng.choice([1.0, 1.0, 3.0], len(shares)).tolist()
    return bandwidth, flows_of(shares, weights), begins, rng.uniform(1, 9, len(shares))


@given(starts())
@laws
def test_a_change_gives_the_rates_of_a_whole_solution(scenario):
    bandwidth, flows, begins, sizes = scenario
    clock = Clock()

    def later(flow, alone, latency):
        clock.timeout(latency).callbacks.append(lambda _: few.start(flow, alone))

    few = FewFlows(clock, bandwidth, lambda: None, later)
    over = []
    routes = routes_of(flows, bandwidth, np.inf)
    for place, (route, (at, latency)) in enumerate(zip(routes, begins, strict=True)):
        weight = float(flows.weight[place])
        flow = Flow(route, sizes[place], over.extend, place=place, weight=weight)
        start = clock.timeout(at)
        start.callbacks.append(lambda _, f=flow, wait=latency: few.start(f, 0.0, wait))
    for moment in range(12):  # to look when nothing else happens
        clock.timeout(0.61 * moment)
    while clock.peek() < np.inf:
        now = clock.peek()
        while clock.peek() == now:
            clock.step()
        under_way = few.flows()
        shares = [dict(flow.route.hops) for flow in under_way]
        if shares:
            whole = fair_rates(flows_of(shares, [f.weight for f in under_way]), bandwidth)
            assert [f.rate for f in under_way] == pytest.approx(whole, rel=1e-9)
    assert sorted(over) == list(range(len(sizes)))


@pytest.mark.parametrize("collective", [("all-reduce", "ring"), ("all-to-all", "pairwise")])
@pytest.mark.parametrize("spread", ["one", "split"])
def test_messages_end_alike_one_by_one_and_in_arrays(monkeypatch, collective, spread):
    for seed in range(3):
        network = build("random", hosts=8, probability=0.4, seed=seed, bandwidth=1e9, latency=1e-4)
        unlike = dict(enumerate(np.random.default_rng(seed).uniform(0.3, 1.0, 16)))
        router = Wiring(network=network.degraded(unlike), spread=spread)
        rounds = TABLE[collective].rounds(8, 1e6)
        job = Traffic.place(router, [range(8)], rounds, latency=0.0, delays={3: 2e-4})
        times = []
        for few in (expanded.FEW, 0):
            monkeypatch.setattr(expanded, "FEW", few)
            clock = Clock()
            done = job.run(FluidNetwork(clock, router.bandwidth), expanded=True)
            times.append(clock.run(done))
        monkeypatch.undo()
        assert times[0] == pytest.approx(times[1], rel=1e-12)
