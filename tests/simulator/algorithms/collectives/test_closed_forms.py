"""Each collective algorithm's closed-form cost equals the sum over its rounds of sends."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS, CollectiveOptions
from rehearsal.simulator.formulas.collectives import num_doublings, num_hops
from rehearsal.simulator.timing.collective_estimates import _count_round_loads, _round_loads

property_settings = settings(max_examples=25, database=None)
IDS = [f"{row.pattern}-{row.name}" for row in COLLECTIVE_ALGORITHMS.values()]
for_each_algorithm = pytest.mark.parametrize("row", COLLECTIVE_ALGORITHMS.values(), ids=IDS)

SINGLE_ROUND_ALGORITHMS = {"direct", "central", "sharded", "parameter-server", "sharded-servers"}
rank_counts = st.integers(1, 32)
sizes = st.one_of(st.just(0.0), st.floats(1.0, 1e9))


@st.composite
def valid_options(draw, num_ranks):
    """Draw options that are valid for `num_ranks`."""
    divisors = [d for d in range(1, num_ranks + 1) if num_ranks % d == 0]
    rank = st.integers(0, num_ranks - 1)
    pair = st.tuples(rank, rank).filter(lambda pair: pair[0] != pair[1])
    order = st.permutations(range(num_ranks)).map(tuple)
    orders = draw(st.lists(order, max_size=3).map(tuple))
    pairs = draw(st.lists(pair, max_size=9).map(tuple)) if num_ranks > 1 else ()
    return CollectiveOptions(
        root=draw(rank),
        per_node=draw(st.sampled_from(divisors)),
        columns=draw(st.sampled_from([None, *divisors])),
        num_rings=draw(st.integers(1, 5)),
        orders=orders,
        grain=draw(st.floats(1e3, 1e9)),
        num_servers=draw(st.one_of(st.none(), st.integers(1, num_ranks))),
        is_colocated=draw(st.booleans()),
        pairs=pairs,
    )


@st.composite
def collective_cases(draw):
    num_ranks = draw(rank_counts)
    return num_ranks, draw(sizes), draw(valid_options(num_ranks))


def busiest_port_bytes(round_, num_participants):
    """Return the bytes of a round's busiest port; the switch has no port."""
    sent = np.bincount(round_.sender, round_.size, num_participants)
    received = np.bincount(round_.receiver, round_.size, num_participants)
    return max(sent[:num_participants].max(), received[:num_participants].max())


@for_each_algorithm
@given(case=collective_cases())
@property_settings
def test_closed_form_time_and_bytes_equal_the_sum_over_scheduled_rounds(row, case):
    num_ranks, size, options = case
    if row.unsupported_reason(num_ranks, options):
        return
    rounds = row.build_rounds(num_ranks, size, options)
    num_participants = row.num_participants(num_ranks, options)
    steps = sum(round_.count for round_ in rounds)
    wire_bytes = sum(round_.count * round_.size.sum() for round_ in rounds)
    port_bytes = sum(
        round_.count * busiest_port_bytes(round_, num_participants) for round_ in rounds
    )
    assert steps == row.num_steps(num_ranks, size, options)
    assert row.wire_bytes(size, num_ranks, options) == pytest.approx(wire_bytes, rel=1e-12)
    for latency, bandwidth in ((0.0, 3.0), (5e-6, 1e9), (1.0, 1e12)):
        expected = steps * latency + port_bytes / bandwidth
        time = row.time(size, num_ranks, latency, bandwidth, options)
        assert time == pytest.approx(expected, rel=1e-9)


@for_each_algorithm
def test_closed_form_rounds_and_bytes_match_the_schedule_for_1_to_130_ranks(row):
    for num_ranks in range(1, 131):
        if not row.unsupported_reason(num_ranks):
            rounds = row.build_rounds(num_ranks, 1e7)
            cost = row.cost(1e7, num_ranks)
            num_participants = row.num_participants(num_ranks)
            port_bytes = sum(
                round_.count * busiest_port_bytes(round_, num_participants) for round_ in rounds
            )
            assert sum(round_.count for round_ in rounds) == cost.steps
            assert cost.port_bytes == pytest.approx(port_bytes, rel=1e-9)


@for_each_algorithm
@given(case=collective_cases())
@property_settings
def test_sends_have_valid_and_distinct_endpoints(row, case):
    num_ranks, size, options = case
    if row.unsupported_reason(num_ranks, options):
        return
    max_index = row.num_participants(num_ranks, options) - 1 + row.is_in_switch
    for round_ in row.build_rounds(num_ranks, size, options):
        assert len(round_.sender) == len(round_.receiver) == len(round_.size) > 0
        assert round_.count >= 1
        assert (round_.sender != round_.receiver).all()
        assert min(round_.sender.min(), round_.receiver.min()) >= 0
        assert max(round_.sender.max(), round_.receiver.max()) <= max_index


def min_port_bytes(pattern, size, num_ranks):
    """Return the bytes that some port must carry with any algorithm."""
    buffer_fractions = {
        "all-reduce": 2 * (num_ranks - 1) / num_ranks,
        "broadcast": 1.0,
        "reduce": 1.0,
        "push": 1.0,
        "pull": 1.0,
        "neighbour-exchange": 1.0,
        "barrier": 0.0,
    }
    return buffer_fractions.get(pattern, (num_ranks - 1) / num_ranks) * size


@for_each_algorithm
@given(num_ranks=st.integers(2, 32), size=sizes)
@property_settings
def test_no_algorithm_beats_the_bandwidth_and_latency_bounds(row, num_ranks, size):
    if row.unsupported_reason(num_ranks):
        return
    cost = row.cost(size, num_ranks)
    # With in-network reduction a rank sends and receives the buffer only once.
    lower_bound = size if row.is_in_switch else min_port_bytes(row.pattern, size, num_ranks)
    assert cost.port_bytes >= lower_bound * (1 - 1e-12)
    # Direct algorithms receive from all ranks in one round; others need log₂ n.
    is_single_round = row.is_in_switch or row.name in SINGLE_ROUND_ALGORITHMS
    assert cost.steps >= (1 if is_single_round else num_doublings(num_ranks))


@for_each_algorithm
def test_collective_times_for_an_array_of_rank_counts_match_scalar_calls(row):
    num_ranks = np.array([1, 2, 4, 8, 16, 64])
    options = CollectiveOptions(columns=1, num_servers=1)
    vectorized = row.time(1e6, num_ranks, 1e-6, 1e9, options)
    scalar = [row.time(1e6, int(rank_count), 1e-6, 1e9, options) for rank_count in num_ranks]
    assert scalar == pytest.approx(np.broadcast_to(vectorized, 6), rel=1e-12)


def test_binomial_tree_hop_count_equals_the_set_bits_of_all_ranks():
    for num_ranks in range(1, 200):
        assert sum(i.bit_count() for i in range(num_ranks)) == num_hops(num_ranks)


@pytest.mark.parametrize("num_ranks", [8, 12, 15, 16])
@pytest.mark.parametrize(
    "key",
    [
        key
        for key, algorithm in COLLECTIVE_ALGORITHMS.items()
        if "grain" in algorithm.schedule_options
    ],
    ids=" ".join,
)
def test_chunk_size_is_optimal_at_the_bandwidth_delay_product(key, num_ranks):
    algorithm = COLLECTIVE_ALGORITHMS[key]
    latency, bandwidth, size = 2e-6, 1e10, 1e8
    bdp_sizes = latency * bandwidth * 1.1 ** np.arange(-20, 21)
    times = [
        algorithm.time(size, num_ranks, latency, bandwidth, CollectiveOptions(grain=grain))
        for grain in bdp_sizes
    ]
    assert abs(int(np.argmin(times)) - 20) <= 1


@given(st.integers(2, 4096))
@property_settings
def test_double_binary_tree_takes_two_log_n_rounds(num_ranks):
    algorithm = COLLECTIVE_ALGORITHMS["all-reduce", "double-binary-tree"]
    max_rounds = 2 * num_doublings(num_ranks)
    assert max_rounds - 2 <= algorithm.num_steps(num_ranks) <= max_rounds
    # Each byte of a large buffer passes every port twice.
    port_bytes = algorithm.cost(1e15, num_ranks, CollectiveOptions(grain=1.0)).port_bytes
    assert port_bytes == pytest.approx(2e15 if num_ranks > 2 else 1e15, rel=1e-5)


def test_ring_is_stored_as_one_repeated_round_per_pass():
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].build_rounds(16_384, 1e9)
    assert [round_.count for round_ in rounds] == [16_383, 16_383]
    assert sum(len(round_.sender) for round_ in rounds) <= 4 * 16_384


@pytest.mark.parametrize("pattern", ["all-to-all", "all-gather"])
def test_closed_form_port_loads_of_direct_collectives_equal_the_counted_ones(pattern):
    # 8 ranks, 4 per node, 2 per NIC.
    arguments = (COLLECTIVE_ALGORITHMS[pattern, "direct"], 8, 4, 2, CollectiveOptions())
    (closed_form,), (counted,) = _round_loads(*arguments), _count_round_loads(*arguments)
    assert closed_form[:3] == pytest.approx(counted[:3])
