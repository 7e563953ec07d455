"""Flow rates satisfy the max-min fairness conditions and match naive filling."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.network.fair_rates import Flows, fair_rates, progressive_fill
from rehearsal.simulator.engines.network.flow_table import connected_flows
from rehearsal.topologies.graphs import build_topology, compute_routes

RTOL = 1e-12
property_settings = settings(max_examples=300, database=None)


def make_flows(fractions, weights):
    """Build flows from one `{link: fraction}` dict each."""
    offsets = np.cumsum([0, *map(len, fractions)])
    link = np.array([link for flow_links in fractions for link in flow_links], np.int64)
    fraction = np.array([value for flow_links in fractions for value in flow_links.values()], float)
    return Flows(offsets, link, fraction, np.array(weights, float))


def reference_rates(fractions, weights, bandwidth):
    """Compute max-min fair rates by progressive filling in exact arithmetic."""
    spare = [Fraction(capacity) for capacity in bandwidth]
    rates = [None if flow_links else np.inf for flow_links in fractions]
    while None in rates:
        growing = [flow for flow, rate in enumerate(rates) if rate is None]
        slope = [Fraction(0)] * len(spare)
        for flow in growing:
            for link, fraction in fractions[flow].items():
                slope[link] += Fraction(fraction) * Fraction(weights[flow])
        levels = [
            link_spare / link_slope if link_slope else None
            for link_spare, link_slope in zip(spare, slope, strict=True)
        ]
        lowest = min(level for level in levels if level is not None)
        for flow in growing:
            if any(levels[link] == lowest for link in fractions[flow]):
                rates[flow] = lowest * Fraction(weights[flow])
                for link, fraction in fractions[flow].items():
                    spare[link] -= rates[flow] * Fraction(fraction)
    return [float(rate) for rate in rates]


bandwidth_strategy = st.lists(st.sampled_from([1.0, 1.5, 4.0, 10.0, 100.0]), min_size=1, max_size=7)
# Multiples of the smallest value have exact sums; the others do not.
fraction_strategy = st.sampled_from([0.125, 0.25, 0.5, 1.0, 1.0, 1.0, 1 / 3, 0.7])
weight_strategy = st.sampled_from([0.5, 1.0, 1.0, 1.0, 2.0, 3.0, 64.0, 0.1])


@st.composite
def random_flows_and_links(draw):
    bandwidth = draw(bandwidth_strategy)
    link = st.integers(0, len(bandwidth) - 1)
    fractions = draw(st.lists(st.dictionaries(link, fraction_strategy), min_size=1, max_size=12))
    weights = [draw(weight_strategy) for _ in fractions]
    return fractions, weights, np.array(bandwidth)


def link_loads(flows, rates, num_links):
    hop_rates = np.repeat(rates, np.diff(flows.offsets))
    return np.bincount(flows.link, hop_rates * flows.fraction, num_links)


def assert_max_min_fair(flows, rates, bandwidth):
    loads = link_loads(flows, rates, len(bandwidth))
    assert np.all(loads <= bandwidth * (1 + RTOL))
    per_weight = rates / flows.weight
    hop_levels = np.repeat(per_weight, np.diff(flows.offsets))
    max_level = np.zeros(len(bandwidth))
    np.maximum.at(max_level, flows.link, hop_levels)
    is_saturated = loads >= bandwidth * (1 - RTOL)
    is_bottleneck = is_saturated[flows.link] & (hop_levels >= max_level[flows.link] * (1 - RTOL))
    for flow in np.flatnonzero(np.diff(flows.offsets)):
        assert is_bottleneck[flows.offsets[flow] : flows.offsets[flow + 1]].any()


@given(random_flows_and_links())
@property_settings
def test_flow_rates_satisfy_the_max_min_fairness_conditions(scenario):
    fractions, weights, bandwidth = scenario
    flows = make_flows(fractions, weights)
    rates = fair_rates(flows, bandwidth)
    with_links = [index for index in range(len(fractions)) if fractions[index]]
    assert np.all(np.isinf(np.delete(rates, with_links)))
    linked_flows = make_flows(
        [fractions[flow_index] for flow_index in with_links],
        [weights[flow_index] for flow_index in with_links],
    )
    assert_max_min_fair(linked_flows, rates[with_links], bandwidth)


@given(random_flows_and_links())
@property_settings
def test_fair_rates_match_progressive_filling_in_exact_arithmetic(scenario):
    fractions, weights, bandwidth = scenario
    rates = fair_rates(make_flows(fractions, weights), bandwidth)
    assert rates == pytest.approx(reference_rates(fractions, weights, bandwidth), rel=RTOL)


@given(random_flows_and_links(), st.sampled_from([0.25, 3.0, 1e6]))
@property_settings
def test_fair_rates_scale_with_bandwidth_but_not_with_a_common_weight_factor(scenario, factor):
    fractions, weights, bandwidth = scenario
    flows = make_flows(fractions, weights)
    rates = fair_rates(flows, bandwidth)
    scaled_rates = fair_rates(flows, bandwidth * factor)
    assert scaled_rates == pytest.approx(rates * factor, rel=RTOL)
    reweighted = flows._replace(weight=flows.weight * factor)
    assert fair_rates(reweighted, bandwidth) == pytest.approx(rates, rel=RTOL)


@given(random_flows_and_links(), st.randoms(use_true_random=False))
@property_settings
def test_rates_are_invariant_to_flow_order_and_link_numbering(scenario, random):
    fractions, weights, bandwidth = scenario
    rates = fair_rates(make_flows(fractions, weights), bandwidth)
    flows, link_permutation = list(range(len(fractions))), list(range(len(bandwidth)))
    random.shuffle(flows)
    random.shuffle(link_permutation)
    renamed = [
        {link_permutation[link]: fraction for link, fraction in fractions[flow].items()}
        for flow in flows
    ]
    permuted_bandwidth = np.empty(len(bandwidth))
    permuted_bandwidth[link_permutation] = bandwidth
    permuted_rates = fair_rates(
        make_flows(renamed, [weights[flow] for flow in flows]), permuted_bandwidth
    )
    assert permuted_rates == pytest.approx(rates[flows], rel=RTOL)


@given(random_flows_and_links(), st.integers(0, 6))
@property_settings
def test_disconnected_flows_do_not_affect_each_other(scenario, link):
    fractions, weights, bandwidth = scenario
    link_mask = np.zeros(len(bandwidth), bool)
    link_mask[link % len(bandwidth)] = True
    with_links = [index for index in range(len(fractions)) if fractions[index]]
    if not with_links:
        return
    fractions, weights = (
        [fractions[flow_index] for flow_index in with_links],
        [weights[flow_index] for flow_index in with_links],
    )
    flows = make_flows(fractions, weights)
    component = np.flatnonzero(connected_flows(flows, link_mask))
    component_flows = make_flows(
        [fractions[flow_index] for flow_index in component],
        [weights[flow_index] for flow_index in component],
    )
    expected = fair_rates(flows, bandwidth)[component]
    assert fair_rates(component_flows, bandwidth) == pytest.approx(expected, rel=RTOL)


@st.composite
def equal_weight_flows_and_links(draw):
    """Draw link bandwidths and flows that have equal weights and no path splitting."""
    fractions, weights, bandwidth = draw(random_flows_and_links())
    fractions = [dict.fromkeys(flow_links, 1.0) for flow_links in fractions]
    return fractions, [draw(weight_strategy)] * len(weights), bandwidth


@given(equal_weight_flows_and_links())
@property_settings
def test_rates_of_equal_weight_flows_match_exact_progressive_filling(scenario):
    fractions, weights, bandwidth = scenario
    rates = fair_rates(make_flows(fractions, weights), bandwidth)
    assert rates == pytest.approx(reference_rates(fractions, weights, bandwidth), rel=RTOL)


def count_distinct_rate_levels(rates, weights):
    """Count the distinct rates per weight, up to rounding."""
    level = rates / weights
    return len(np.unique(np.round(np.log(level[np.isfinite(level)]), 9)))


@given(random_flows_and_links())
@property_settings
def test_progressive_filling_takes_at_most_one_round_per_distinct_rate(scenario):
    fractions, weights, bandwidth = scenario
    rates, num_rounds = progressive_fill(make_flows(fractions, weights), bandwidth)
    assert num_rounds <= count_distinct_rate_levels(rates, weights)


def random_flows(rng, hops, num_links):
    """Build flows with the given hop counts and random weights and fractions."""
    links_by_flow = [rng.choice(num_links, count, replace=False) for count in hops]
    offsets = np.cumsum([0, *hops])
    fraction = rng.uniform(0.05, 1.0, offsets[-1])
    link = np.concatenate(links_by_flow).astype(np.int64)
    return Flows(offsets, link, fraction, rng.uniform(0.1, 10.0, len(hops)))


@given(st.integers(0, 2**32 - 1))
@settings(property_settings, max_examples=50)
def test_flows_with_very_different_hop_counts_are_max_min_fair(seed):
    rng = np.random.default_rng(seed)
    num_links = 300
    bandwidth = 10.0 ** rng.uniform(-1.0, 1.0, num_links)
    hops = rng.choice([1, 2, 3, 7, 20, 150, 300], 40, p=[0.3, 0.3, 0.2, *[0.05] * 4])
    flows = random_flows(rng, hops, num_links)
    rates, num_rounds = progressive_fill(flows, bandwidth)
    assert_max_min_fair(flows, rates, bandwidth)
    assert num_rounds <= count_distinct_rate_levels(rates, flows.weight)


def test_extreme_weight_ratios_do_not_lose_precision():
    # Flow 0 has 2^60 times the weight until link 0 saturates; flow 1 gets the rest.
    flows = make_flows([{0: 1, 1: 1}, {1: 1}], [2.0**60, 1.0])
    assert fair_rates(flows, np.array([1.0, 4.0])).tolist() == [1.0, 3.0]


def test_flow_without_links_has_an_infinite_rate():
    assert fair_rates(make_flows([], []), np.ones(2)).tolist() == []
    assert fair_rates(make_flows([{}], [2.0]), np.ones(2)).tolist() == [np.inf]


def test_two_link_flow_gets_half_and_single_link_flows_get_the_rest():
    # Two links of 1 B/s, one flow over both and one over each: all get half.
    flows = make_flows([{0: 1, 1: 1}, {0: 1}, {1: 1}], [1, 1, 1])
    assert fair_rates(flows, np.ones(2)).tolist() == [0.5, 0.5, 0.5]
    # With a second link of 2 B/s, the short flow gets what the long one cannot use.
    assert fair_rates(flows, np.array([1.0, 2.0])).tolist() == [0.5, 0.5, 1.5]


@pytest.mark.parametrize("spread", ["one", "hashed", "split"])
def test_random_flows_on_a_fat_tree_are_max_min_fair(spread):
    network = build_topology("fat-tree", k=8, bandwidth=12.5e9, latency=1e-6)
    rng = np.random.default_rng(7)
    sender = rng.integers(0, network.num_hosts, 1000)
    receiver = (sender + rng.integers(1, network.num_hosts, 1000)) % network.num_hosts
    flow_routes = compute_routes(network, np.stack([sender, receiver], 1), spread=spread)
    flows = Flows(
        flow_routes.offsets, flow_routes.link, flow_routes.fraction, rng.choice([1.0, 2.0], 1000)
    )
    rates, num_rounds = progressive_fill(flows, network.bandwidth)
    assert_max_min_fair(flows, rates, network.bandwidth)
    assert num_rounds <= min(count_distinct_rate_levels(rates, flows.weight), 50)
