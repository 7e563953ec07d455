"""A collective's time is the same as fluid flows, message by message and in closed form."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic, traffic
from rehearsal.simulator.formulas.all_reduces import double_tree_chunks
from rehearsal.topologies.graphs import GraphError, build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy

TIME_RTOL = 1e-9
TIGHT_RTOL = 1e-12
property_settings = settings(derandomize=True, deadline=None, max_examples=3, database=None)
IDS = [*map(" ".join, COLLECTIVE_ALGORITHMS)]
for_each_algorithm = pytest.mark.parametrize("key", list(COLLECTIVE_ALGORITHMS), ids=IDS)
SIZES = st.floats(1.0, 1e9)
LATENCIES = st.floats(0.0, 1e-3)
FAMILIES = ("ring", "wheel", "random", "star", "full", "torus", "fat-tree")


def make_router(family, num_hosts, latency=0.0, spread="split"):
    """Build a network of the family with at least `num_hosts` hosts."""
    topology_params = {"hosts": num_hosts}
    if family == "wheel":
        topology_params = {"hosts": max(num_hosts, 4)}
    if family == "random":
        topology_params = {"hosts": max(num_hosts, 4), "probability": 0.4, "seed": num_hosts}
    if family == "torus":
        topology_params = {"shape": [max(2, -(-num_hosts // 4)), 4]}
    if family == "fat-tree":
        topology_params = {"k": 4 if num_hosts <= 16 else 6}
    network = build_topology(family, bandwidth=1e9, latency=latency, **topology_params)
    return RoutedNetwork(network=network, spread=spread)


def simulate_together(collectives, bandwidth, **options):
    """Start all traffic at once; return the end time and the network."""
    clock = Clock()
    network = FluidNetwork(clock, bandwidth)
    events = [collective.run(network, **options) for collective in collectives]
    clock.run(clock.all_of(events))
    return clock.now, network


def build_supported_rounds(key, num_ranks, size):
    """Build an algorithm's rounds for the next rank count that it supports."""
    algorithm = COLLECTIVE_ALGORITHMS[key]
    ranks_per_node = 2 if num_ranks % 2 == 0 else 1
    options = CollectiveOptions(per_node=ranks_per_node)
    while algorithm.unsupported_reason(num_ranks, options):
        num_ranks += 1
        options = CollectiveOptions(per_node=2 if num_ranks % 2 == 0 else 1)
    num_participants = algorithm.num_participants(num_ranks, options)
    return num_ranks, num_participants, algorithm.build_rounds(num_ranks, size, options), options


def ring_all_reduce_rounds(num_ranks, size):
    rank = np.arange(num_ranks)
    count = 2 * (num_ranks - 1)
    return [Round(rank, (rank + 1) % num_ranks, np.full(num_ranks, size / num_ranks), count)]


@for_each_algorithm
@given(st.integers(2, 32), SIZES, LATENCIES)
@property_settings
def test_flow_and_per_message_times_equal_the_closed_form_on_a_crossbar(
    key, num_ranks, size, latency
):
    num_ranks, num_participants, rounds, options = build_supported_rounds(key, num_ranks, size)
    crossbar = make_router("star", num_participants)
    collective = Traffic.from_rounds(crossbar, [range(num_participants)], rounds, latency=latency)
    expected = COLLECTIVE_ALGORITHMS[key].time(size, num_ranks, latency, 1e9, options)
    times = [
        simulate_together([collective], crossbar.bandwidth)[0],
        simulate_together([collective], crossbar.bandwidth, expanded=True)[0],
        collective.isolated_time(),
    ]
    assert times == pytest.approx([times[0]] * 3, rel=TIME_RTOL, abs=0)
    assert times[0] == pytest.approx(expected, rel=TIME_RTOL, abs=0)


@pytest.mark.parametrize("num_chunks", [1, 2, 3])
def test_double_binary_tree_matches_the_closed_form_with_few_chunks(num_chunks):
    algorithm = COLLECTIVE_ALGORITHMS["all-reduce", "double-binary-tree"]
    for num_ranks in range(4, 65):
        bdp_sizes = 1e6 * 1.1 ** np.arange(-40, 80)
        counts = double_tree_chunks(1e6, num_ranks, bdp_sizes)
        options = CollectiveOptions(grain=bdp_sizes[list(counts).index(num_chunks)])
        crossbar = make_router("star", num_ranks)
        rounds = algorithm.build_rounds(num_ranks, 1e6, options)
        collective = Traffic.from_rounds(crossbar, [range(num_ranks)], rounds, latency=1e-6)
        time, _ = simulate_together([collective], crossbar.bandwidth, expanded=True)
        expected = algorithm.time(1e6, num_ranks, 1e-6, 1e9, options)
        assert time == pytest.approx(expected, rel=TIME_RTOL, abs=0)


@for_each_algorithm
@given(
    st.sampled_from(FAMILIES),
    st.tuples(st.integers(2, 32), SIZES),
    st.tuples(LATENCIES, st.sampled_from(["split", "one", "hashed"])),
    st.randoms(use_true_random=False),
)
@property_settings
def test_flow_and_per_message_simulation_give_equal_time_and_link_bytes(
    key, family, ranks_and_size, latency_and_spread, random
):
    (num_ranks, size), (latency, spread) = ranks_and_size, latency_and_spread
    # If the fluid form is inexact, messages are simulated, so the times must be equal.
    if "grain" in COLLECTIVE_ALGORITHMS[key].schedule_options:
        size = min(size, 1e6)  # avoids hundreds of chunks
    num_ranks, num_participants, rounds, _ = build_supported_rounds(key, num_ranks, size)
    router = make_router(family, max(num_participants, 2), latency=latency / 8, spread=spread)
    group = list(range(router.num_endpoints))
    random.shuffle(group)
    try:
        collective = Traffic.from_rounds(
            router, [group[:num_participants]], rounds, latency=latency
        )
    except GraphError:
        assert COLLECTIVE_ALGORITHMS[key].is_in_switch
        assert family != "star"
        return
    time, network = simulate_together([collective], router.bandwidth)
    expanded_time, expanded_network = simulate_together(
        [collective], router.bandwidth, expanded=True
    )
    assert time == pytest.approx(expanded_time, rel=TIME_RTOL, abs=0)
    rtol = TIME_RTOL if collective.is_exact else 0.01  # a wide round is timed by its busiest link
    assert collective.isolated_time() == pytest.approx(time, rel=rtol, abs=0)
    expected = collective.bytes_on_links()
    for fluid_network in (network, expanded_network):
        assert fluid_network.bytes_carried() == pytest.approx(expected, rel=TIGHT_RTOL, abs=0)


@for_each_algorithm
@given(st.sampled_from(FAMILIES), st.integers(2, 16), SIZES)
@property_settings
def test_link_bytes_equal_the_sends_along_their_routes(key, family, num_ranks, size):
    if COLLECTIVE_ALGORITHMS[key].is_in_switch:
        return
    num_ranks, num_participants, rounds, _ = build_supported_rounds(key, num_ranks, size)
    router = make_router(family, max(num_participants, 2))
    collective = Traffic.from_rounds(router, [range(num_participants)], rounds, latency=0.0)
    expected = np.zeros(len(router.bandwidth))
    for round_ in rounds:
        routes = router.routes(np.stack([round_.sender, round_.receiver], 1))
        for pair, num_bytes in enumerate(round_.size * round_.count):
            links, fractions = routes.for_pair(pair)
            expected[links] += num_bytes * fractions
    assert collective.bytes_on_links() == pytest.approx(expected, rel=TIGHT_RTOL, abs=0)


def test_doubling_bandwidth_and_halving_latency_halves_the_time():
    slow = build_topology("random", hosts=9, probability=0.3, bandwidth=1e9, latency=1e-6)
    fast = build_topology("random", hosts=9, probability=0.3, bandwidth=2e9, latency=5e-7)
    times = []
    for network, latency in ((slow, 1e-5), (fast, 5e-6)):
        router = RoutedNetwork(network=network)
        collective = Traffic.from_rounds(
            router, [range(9)], ring_all_reduce_rounds(9, 1e6), latency=latency
        )
        times.append(collective.isolated_time())
    assert times[0] == pytest.approx(2 * times[1], rel=TIGHT_RTOL, abs=0)


def test_concurrent_groups_contend_only_on_shared_links():
    crossbar = make_router("star", 8)
    rounds = ring_all_reduce_rounds(4, 1e6)
    disjoint_groups = Traffic.from_rounds(crossbar, [range(4), range(4, 8)], rounds, latency=1e-6)
    single_group = Traffic.from_rounds(crossbar, [range(4)], rounds, latency=1e-6)
    assert disjoint_groups.form == "fluid"
    assert disjoint_groups.isolated_time() == pytest.approx(
        single_group.isolated_time(), rel=TIGHT_RTOL, abs=0
    )
    same_group_twice = Traffic.from_rounds(crossbar, [range(4), range(4)], rounds, latency=0.0)
    same_group_once = Traffic.from_rounds(crossbar, [range(4)], rounds, latency=0.0)
    assert same_group_twice.isolated_time() == pytest.approx(
        2 * same_group_once.isolated_time(), rel=TIGHT_RTOL, abs=0
    )


def test_two_equal_collectives_double_the_time_and_the_bytes():
    crossbar = make_router("star", 6)
    collective = Traffic.from_rounds(
        crossbar, [range(6)], ring_all_reduce_rounds(6, 1e6), latency=0.0
    )
    fluid_time, network = simulate_together([collective, collective], crossbar.bandwidth)
    assert fluid_time == pytest.approx(2 * collective.isolated_time(), rel=TIGHT_RTOL, abs=0)
    assert network.bytes_carried() == pytest.approx(
        2 * collective.bytes_on_links(), rel=TIGHT_RTOL, abs=0
    )
    expanded_time, _ = simulate_together(
        [collective, collective], crossbar.bandwidth, expanded=True
    )
    assert expanded_time == pytest.approx(fluid_time, rel=TIGHT_RTOL, abs=0)


@pytest.mark.parametrize("expanded", [False, True])
def test_empty_messages_take_only_their_latencies(expanded):
    crossbar = make_router("star", 4)
    rank = np.arange(4)
    rounds = [Round(rank, (rank + 1) % 4, np.zeros(4), 3)]
    barrier = Traffic.from_rounds(crossbar, [range(4)], rounds, latency=0.25, base_latency=1.0)
    assert simulate_together([barrier], crossbar.bandwidth, expanded=expanded)[0] == 1.75
    assert barrier.isolated_time() == 1.75
    assert not barrier.bytes_on_links().any()
    no_rounds = Traffic.from_rounds(crossbar, [range(4)], [], latency=0.25, base_latency=1.0)
    assert simulate_together([no_rounds], crossbar.bandwidth, expanded=expanded)[0] == 1.0
    assert no_rounds.isolated_time() == 1.0


def test_send_to_self_takes_only_its_latency():
    crossbar = make_router("star", 2)
    rounds = [Round(np.array([0]), np.array([0]), np.array([1e9]), 4)]
    collective = Traffic.from_rounds(crossbar, [range(2)], rounds, latency=0.5)
    assert collective.isolated_time() == 2.0
    assert simulate_together([collective], crossbar.bandwidth, expanded=True)[0] == 2.0


@pytest.mark.parametrize("family", FAMILIES)
def test_round_by_round_time_is_within_2_percent_of_per_message_simulation(family, monkeypatch):
    algorithm = COLLECTIVE_ALGORITHMS["all-to-all", "pairwise"]
    router = make_router(family, 12, latency=1e-6)
    rounds = algorithm.build_rounds(12, 1e7)
    collective = Traffic.from_rounds(router, [range(12)], rounds, latency=0.0)
    expected, network = simulate_together([collective], router.bandwidth, expanded=True)
    monkeypatch.setattr(traffic, "MAX_EXPANDED_MESSAGES", 10)
    rounds_form = Traffic.from_rounds(router, [range(12)], rounds, latency=0.0)
    assert rounds_form.form in ("rounds", "fluid")
    time, rounds_network = simulate_together([rounds_form], router.bandwidth)
    assert rounds_form.isolated_time() == pytest.approx(time, rel=TIME_RTOL, abs=0)
    assert rounds_network.bytes_carried() == pytest.approx(
        network.bytes_carried(), rel=TIGHT_RTOL, abs=0
    )
    if rounds_form.is_exact:
        assert time == pytest.approx(expected, rel=TIME_RTOL, abs=0)
    # The times are equal on six families. On the random graph, where some ranks could run ahead,
    # the barrier adds 1.4 %. It can also help slightly by removing contention.
    assert 0.999 * expected <= time <= 1.02 * expected


@pytest.mark.parametrize("family", ["star", "torus"])
def test_lazily_and_eagerly_routed_rounds_give_equal_time_and_link_bytes(family, monkeypatch):
    router = make_router(family, 8, latency=1e-6)
    rounds = COLLECTIVE_ALGORITHMS["all-to-all", "pairwise"].build_rounds(8, 1e6)
    cached = Traffic.from_rounds(router, [range(8)], rounds, latency=0.0)
    monkeypatch.setattr("rehearsal.simulator.engines.network.routed_rounds.MAX_CACHED_MESSAGES", 0)
    on_demand = Traffic.from_rounds(router, [range(8)], rounds, latency=0.0)
    assert on_demand.form == cached.form
    assert on_demand.isolated_time() == cached.isolated_time()
    assert np.array_equal(on_demand.bytes_on_links(), cached.bytes_on_links())
    assert on_demand.rounds[0].count == 1


def test_ring_with_a_slow_link_takes_the_same_time_as_one_flow_or_per_message(monkeypatch):
    network = build_topology("ring", hosts=8, bandwidth=1e9, latency=1e-6)
    router = RoutedNetwork(network=network.with_degraded_links({4: 0.5}))
    collective = Traffic.from_rounds(
        router, [range(8)], ring_all_reduce_rounds(8, 1e7), latency=0.0
    )
    assert collective.form == "expanded"
    expected = collective.isolated_time()
    monkeypatch.setattr(traffic, "MAX_LOCKSTEP_MESSAGES", 10)
    rounds_form = Traffic.from_rounds(
        router, [range(8)], ring_all_reduce_rounds(8, 1e7), latency=0.0
    )
    assert (rounds_form.form, rounds_form.is_exact) == ("rounds", True)
    assert rounds_form.isolated_time() == pytest.approx(expected, rel=TIME_RTOL, abs=0)


@given(
    st.sampled_from(["ring", "bidirectional-ring"]),
    st.sampled_from(["ring", "wheel", "random", "torus"]),
    st.sampled_from(["split", "one", "hashed"]),
    st.integers(8, 16),
    st.randoms(use_true_random=False),
)
@settings(derandomize=True, deadline=None, max_examples=12, database=None)
def test_ring_in_any_order_is_timed_by_its_slowest_message(
    algorithm_name, family, spread, num_hosts, random
):
    # Rates differ, but no message is ever slower than the slowest when all are active (see
    # `lockstep_phase`), so a single flow is exact.
    network = make_router(family, num_hosts).network
    degraded_links = {random.randrange(network.num_links): random.uniform(0.2, 1.0)}
    router = RoutedNetwork(network=network.with_degraded_links(degraded_links), spread=spread)
    order = random.sample(range(router.num_endpoints), num_hosts)
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", algorithm_name].build_rounds(
        num_hosts, 10 ** random.uniform(3, 9)
    )
    collective = Traffic.from_rounds(router, [order], rounds, latency=2e-5)
    expected, _ = simulate_together([collective], router.bandwidth, expanded=True)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(traffic, "MAX_LOCKSTEP_MESSAGES", 0)
        assert collective.form in ("rounds", "fluid")
        assert collective.is_exact
        assert collective.isolated_time() == pytest.approx(expected, rel=TIME_RTOL, abs=0)


def test_in_network_reduction_uses_each_tree_link_once():
    algorithm = COLLECTIVE_ALGORITHMS["all-reduce", "in-network"]
    tree = build_topology(
        "leaf-spine", leaves=3, hosts_per_leaf=4, spines=1, bandwidth=1e9, latency=1e-6
    )
    router = RoutedNetwork(network=tree, paths=default_path_policy(tree))
    collective = Traffic.from_rounds(
        router, [range(12)], algorithm.build_rounds(12, 1e6), latency=0.0
    )
    assert collective.bytes_on_links() == pytest.approx(np.full(tree.num_links, 1e6))
    expanded_time, network = simulate_together([collective], router.bandwidth, expanded=True)
    assert expanded_time == pytest.approx(collective.isolated_time(), rel=TIME_RTOL, abs=0)
    assert network.bytes_carried() == pytest.approx(
        collective.bytes_on_links(), rel=TIGHT_RTOL, abs=0
    )


@pytest.mark.parametrize("family", ["ring", "wheel", "full", "fat-tree"])
def test_in_network_reduction_requires_a_tree_of_switches(family):
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", "in-network"].build_rounds(8, 1e6)
    with pytest.raises(GraphError, match="switches in a tree"):
        Traffic.from_rounds(make_router(family, 8), [range(8)], rounds, latency=0.0)


@pytest.mark.parametrize(
    ("groups", "message"), [([range(2), range(3)], "of one size"), ([[0, 9]], "beyond 0 … 3")]
)
def test_unequal_or_out_of_range_groups_are_rejected(groups, message):
    with pytest.raises(GraphError, match=message):
        Traffic.from_rounds(
            make_router("star", 4), groups, ring_all_reduce_rounds(2, 1.0), latency=0.0
        )
