"""The fluid network matches a naive event loop and accounts for every byte."""

import subprocess
import sys
from itertools import pairwise
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import fluid, vector_solver
from rehearsal.simulator.engines.network.background_traffic import ConstantStream
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from tests.simulator.engines.network.test_fair_rates import make_flows, reference_rates

property_settings = settings(max_examples=150, database=None)


def simulate_flows(flows, bandwidth, *, pass_uncontended_time=False):
    """Simulate `(start, {link: bytes}, weight, latency)`; return end times and network."""
    clock = Clock()
    network = FluidNetwork(clock, bandwidth)
    end_times = [None] * len(flows)

    def send(index, start_time, sizes, weight, latency):
        yield clock.timeout(start_time)
        links = list(sizes)
        link_bytes = [sizes[link] for link in links]
        uncontended_time = max(
            (num_bytes / bandwidth[link] for link, num_bytes in sizes.items()), default=0.0
        )
        done = network.start(
            *(links, link_bytes),
            weight=weight,
            latency=latency,
            uncontended_time=uncontended_time if pass_uncontended_time else 0.0,
        )
        end_times[index] = yield done

    for index, flow in enumerate(flows):
        clock.process(send(index, *flow))
    clock.run()
    return end_times, network


def reference_end_times(flows, bandwidth):
    """Return the end times from a loop that recomputes all rates at every event."""
    start_times = [start_time + latency for start_time, _, _, latency in flows]
    remaining = [max(sizes.values(), default=0.0) for _, sizes, _, _ in flows]
    fractions = [
        {link: num_bytes / remaining[j] for link, num_bytes in flows[j][1].items()}
        for j in range(len(flows))
    ]
    ends = [start if not size else None for start, size in zip(start_times, remaining, strict=True)]
    now = 0.0
    while None in ends:
        active = [j for j in range(len(flows)) if ends[j] is None and start_times[j] <= now]
        weights = [flows[j][2] for j in active]
        rates = reference_rates([fractions[j] for j in active], weights, bandwidth)
        events = [start for start in start_times if start > now]
        events += [
            now + remaining[j] / flow_rate for j, flow_rate in zip(active, rates, strict=True)
        ]
        next_time = min(events)
        for j, rate in zip(active, rates, strict=True):
            remaining[j] -= rate * (next_time - now)
            if remaining[j] <= 1e-9:
                ends[j] = next_time
        now = next_time
    return ends


@st.composite
def random_flows_and_links(draw):
    bandwidth = draw(st.lists(st.sampled_from([1.0, 2.0, 8.0]), min_size=1, max_size=5))
    link = st.integers(0, len(bandwidth) - 1)
    size = st.sampled_from([1.0, 3.0, 10.0, 64.0])
    times = st.sampled_from([0.0, 0.0, 0.5, 1.0, 7.25])
    flow = st.tuples(
        times, st.dictionaries(link, size, max_size=4), st.sampled_from([1.0, 1.0, 2.0, 5.0]), times
    )
    return draw(st.lists(flow, min_size=1, max_size=8)), bandwidth


@given(random_flows_and_links())
@property_settings
def test_flow_end_times_match_a_naive_event_loop(scenario):
    flows, bandwidth = scenario
    ends, _ = simulate_flows(flows, bandwidth)
    assert ends == pytest.approx(reference_end_times(flows, bandwidth), rel=1e-9)


@pytest.mark.parametrize("solver", ["scalar", "vector"])
@pytest.mark.parametrize("seed", range(20))
def test_both_solvers_match_a_naive_event_loop_on_weighted_flows(monkeypatch, solver, seed):
    if solver == "vector":
        monkeypatch.setattr(fluid, "MAX_SCALAR_LINKS", 0)
        monkeypatch.setattr(vector_solver, "MAX_SCALAR_SOLVER_HOPS", 0)
    rng = Random(seed)
    bandwidth = [rng.uniform(0.2, 8.0) for _ in range(6)]
    flows = [
        (
            rng.choice([0.0, rng.uniform(0, 20)]),
            {link: rng.uniform(1, 30) for link in rng.sample(range(6), rng.randint(1, 3))},
            rng.choice([0.5, 1.0, 5.0]),
            rng.choice([0.0, 0.5]),
        )
        for _ in range(14)
    ]
    ends, network = simulate_flows(flows, bandwidth, pass_uncontended_time=seed % 2 == 0)
    assert ends == pytest.approx(reference_end_times(flows, bandwidth), rel=1e-9)
    link_bytes = [sum(sizes.get(link, 0.0) for _, sizes, _, _ in flows) for link in range(6)]
    assert network.bytes_carried() == pytest.approx(link_bytes)


@given(random_flows_and_links())
@property_settings
def test_uncontended_fast_path_gives_the_same_result_with_fewer_solves(scenario):
    flows, bandwidth = scenario
    expected, baseline = simulate_flows(flows, bandwidth)
    ends, network = simulate_flows(flows, bandwidth, pass_uncontended_time=True)
    assert ends == pytest.approx(expected, rel=1e-9)
    assert network.bytes_carried() == pytest.approx(baseline.bytes_carried(), rel=1e-12)
    assert network.num_solved <= baseline.num_solved


def test_single_uncontended_flow_ends_without_any_rate_computation():
    ends, network = simulate_flows([(0.0, {0: 4.0}, 1.0, 0.0)], [2.0], pass_uncontended_time=True)
    assert (ends, network.num_solved) == ([2.0], 0)


@given(random_flows_and_links(), st.booleans())
@property_settings
def test_link_bytes_equal_the_sum_of_flow_sizes(scenario, pass_uncontended_time):
    flows, bandwidth = scenario
    _, network = simulate_flows(flows, bandwidth, pass_uncontended_time=pass_uncontended_time)
    expected = np.zeros(len(bandwidth))
    for _, sizes, _, _ in flows:
        for link, size in sizes.items():
            expected[link] += size
    assert network.bytes_carried() == pytest.approx(expected, rel=1e-12)
    assert network.rates() == []


@given(random_flows_and_links(), st.sampled_from([0.5, 4.0]))
@property_settings
def test_scaling_up_bandwidth_and_down_delays_divides_end_times_by_that_factor(scenario, factor):
    flows, bandwidth = scenario
    ends, _ = simulate_flows(flows, bandwidth)
    faster = [
        (start_time / factor, sizes, weight, delay / factor)
        for start_time, sizes, weight, delay in flows
    ]
    scaled_ends, _ = simulate_flows(faster, [capacity * factor for capacity in bandwidth])
    assert [end * factor for end in scaled_ends] == pytest.approx(ends, rel=1e-12)


@given(random_flows_and_links())
@property_settings
def test_end_times_are_deterministic(scenario):
    assert simulate_flows(*scenario)[0] == simulate_flows(*scenario)[0]


def test_flow_without_links_takes_only_its_latency():
    assert simulate_flows([(1.0, {}, 1.0, 0.25)], [1.0])[0] == [1.25]


def test_link_bytes_include_unfinished_flows():
    clock = Clock()
    network = FluidNetwork(clock, [2.0, 2.0])
    network.start([0, 1], [8.0, 4.0])
    clock.run(until=3.0)
    assert network.bytes_carried().tolist() == [6.0, 3.0]
    assert network.rates() == [2.0]


def test_rates_are_recomputed_only_for_flows_that_share_links_with_a_change():
    # Two flows of different sizes on each of 50 independent links.
    flows = [(0.0, {k // 2: 1.0 + k}, 1.0, 0.0) for k in range(100)]
    _, network = simulate_flows(flows, [1.0] * 50)
    assert network.num_solved == 100 + 50  # all once, then the longer of each pair


def test_flows_that_start_together_have_their_rates_computed_once():
    flows = [(0.0, {0: 1.0}, 1.0, 0.0)] * 20
    ends, network = simulate_flows(flows, [1.0])
    assert ends == [20.0] * 20
    assert network.num_solved == 20


def start_background_stream(network, fractions, rate):
    """Start endless background traffic on the first links."""
    links = np.arange(len(fractions))
    ConstantStream(links, np.array(fractions), rate).start(network, lambda: True)


def test_background_stream_reduces_the_available_bandwidth_by_its_rate():
    clock = Clock()
    network = FluidNetwork(clock, [10.0, 10.0])
    start_background_stream(network, [1.0, 0.5], 4.0)
    clock.run(network.start([0], [12.0]))
    assert clock.now == pytest.approx(2.0, rel=1e-12)  # it gets 6 of 10 B/s
    assert network.bytes_carried().tolist() == pytest.approx([20.0, 4.0])


def test_background_stream_is_limited_to_its_fair_share():
    clock = Clock()
    network = FluidNetwork(clock, [10.0])
    start_background_stream(network, [1.0], 100.0)
    clock.run(network.start([0], [10.0]))
    assert clock.now == pytest.approx(2.0, rel=1e-12)


def test_rate_limited_flow_leaves_bandwidth_to_others():
    clock = Clock()
    network = FluidNetwork(clock, [10.0])
    slow = network.start([0], [4.0], limit=2.0)
    fast = network.start([0], [16.0])
    clock.run(slow & fast)
    assert clock.now == pytest.approx(2.0, rel=1e-12)


@given(random_flows_and_links(), st.booleans())
@property_settings
def test_integrated_cpu_demand_equals_bytes_times_cost_per_byte(scenario, pass_uncontended_time):
    flows, bandwidth = scenario
    clock = Clock()
    network = FluidNetwork(clock, bandwidth)
    demand_log = [(0.0, 0.0)]
    network.on_cpu_demand = lambda cores: demand_log.append((clock.now, cores))

    def send(start_time, sizes, weight, latency):
        yield clock.timeout(start_time)
        uncontended_time = max(
            (num_bytes / bandwidth[link] for link, num_bytes in sizes.items()), default=0.0
        )
        yield network.start(
            *(list(sizes), list(sizes.values())),
            weight=weight,
            latency=latency,
            uncontended_time=uncontended_time * pass_uncontended_time,
            cpu_per_byte=0.25,
        )

    for flow in flows:
        clock.process(send(*flow))
    clock.run()
    cpu_time = sum(cores * (end - start) for (start, cores), (end, _) in pairwise(demand_log))
    expected = 0.25 * sum(sum(sizes.values()) for _, sizes, _, _ in flows)
    assert cpu_time == pytest.approx(expected, rel=1e-6, abs=1e-9)
    assert demand_log[-1][1] == pytest.approx(0.0, abs=1e-9)


@given(random_flows_and_links())
@property_settings
def test_flows_started_as_a_batch_end_as_if_started_one_by_one(scenario):
    flows, bandwidth = scenario
    flows = [(0.0, sizes, weight, 0.0) for _, sizes, weight, _ in flows if sizes]
    expected, _ = simulate_flows(flows, bandwidth)
    clock = Clock()
    network = FluidNetwork(clock, bandwidth)
    peak_bytes = np.array([max(sizes.values()) for _, sizes, _, _ in flows])
    fractions = [
        {link: num_bytes / max(flow_sizes.values()) for link, num_bytes in flow_sizes.items()}
        for _, flow_sizes, _, _ in flows
    ]
    ends = np.zeros(len(flows))

    def record_end(indices):
        ends[indices] = clock.now

    if flows:
        network.start_flows(
            make_flows(fractions, [flow[2] for flow in flows]), peak_bytes, record_end
        )
        clock.run()
    expected_ends = [end or 0.0 for end in expected]
    assert ends.tolist() == pytest.approx(expected_ends, rel=1e-12)


def step_time(upgraded):
    """Return the time of transfer x concurrent with y followed by z.

    x uses links 0 and 1, y link 1, and z link 2. Link 0 is the one that is upgraded.
    """
    clock = Clock()
    network = FluidNetwork(clock, [10.0 if upgraded else 1.0, 10.0, 1.0])

    def chain():
        yield network.start([1], [9.0])
        yield network.start([2], [9.0])

    x, y_then_z = network.start([0, 1], [10.0, 10.0]), clock.process(chain())
    clock.run(x & y_then_z)
    return clock.now


def test_a_faster_link_can_lengthen_a_step():
    # x at rate 1 leaves 9 to y: y takes 1 s and z 9 s; x is done at 10 s as well.
    assert step_time(upgraded=False) == pytest.approx(10.0, rel=1e-12)
    # x, no longer slow, takes half of link 1: y takes 1.8 s. z still takes 9 s.
    assert step_time(upgraded=True) == pytest.approx(10.8, rel=1e-12)


@pytest.mark.parametrize(
    ("links", "sizes", "options"),
    [
        ([0, 0], [1.0, 1.0], {}),
        ([0], [-1.0], {}),
        ([0], [1.0], {"weight": 0.0}),
        ([0], [1.0], {"latency": -1.0}),
        ([0], [1.0], {"limit": 0.0}),
    ],
)
def test_flow_with_duplicate_links_or_out_of_range_values_raises_value_error(links, sizes, options):
    network = FluidNetwork(Clock(), [1.0])
    with pytest.raises(ValueError, match=r"weight|twice"):
        network.start(links, sizes, **options)


def test_zero_bandwidth_links_are_rejected():
    with pytest.raises(ValueError, match="bandwidth"):
        FluidNetwork(Clock(), [1.0, 0.0])


def test_network_engine_does_not_import_matplotlib_networkx_or_scipy():
    code = (
        "import sys, rehearsal.simulator.engines.network, rehearsal.topologies.graphs\n"
        "assert not {'matplotlib', 'networkx', 'scipy'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
