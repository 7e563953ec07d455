"""Dropping links that can never be a bottleneck changes no flow's max-min fair rate."""

from itertools import pairwise

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.network.bottleneck_links import BottleneckLinks
from rehearsal.simulator.engines.network.fair_rates import Flows, fair_rates
from rehearsal.simulator.engines.network.flow_table import select_flows

property_settings = settings(derandomize=True, deadline=None, max_examples=100, database=None)


def make_flows(*hops):
    """Build flows from one `{link: fraction}` dict each."""
    offsets = np.cumsum([0, *map(len, hops)])
    links = [link for flow in hops for link in flow]
    fractions = [share for flow in hops for share in flow.values()]
    return Flows(offsets, np.array(links), np.array(fractions), np.ones(len(hops)))


def pruned_hops(flows, bottleneck_links):
    """Return the `(link, fraction)` pairs of each flow after pruning."""
    pruned = bottleneck_links.prune(flows)
    hops = list(zip(pruned.link.tolist(), pruned.fraction.tolist(), strict=True))
    return [hops[start:end] for start, end in pairwise(pruned.offsets.tolist())]


def test_pruning_keeps_only_one_of_several_equally_loaded_links():
    flows = make_flows({0: 1.0, 1: 1.0, 2: 0.5}, {0: 1.0, 1: 1.0, 2: 0.5, 3: 1.0})
    binding = BottleneckLinks([flows], [], np.array([2.0, 2.0, 1.0, 4.0]))
    assert pruned_hops(flows, binding) == [[(0, 1.0)], [(0, 1.0)]]


def test_pruning_keeps_a_link_that_another_flow_loads_more():
    flows = make_flows({0: 1.0, 1: 0.5}, {1: 0.5})
    binding = BottleneckLinks([flows], [], np.ones(2))
    assert pruned_hops(flows, binding) == [[(0, 1.0), (1, 0.5)], [(1, 0.5)]]


def test_links_that_differ_only_in_sequential_flows_merge_with_the_highest_load():
    concurrent, first_phase, second_phase = (
        make_flows(hops) for hops in ({0: 1.0, 1: 1.0}, {0: 1.0, 1: 0.5}, {1: 0.5})
    )
    binding = BottleneckLinks([concurrent], [[first_phase, second_phase]], np.ones(2))
    actual = [pruned_hops(flows, binding) for flows in (concurrent, first_phase, second_phase)]
    assert actual == [[[(0, 1.0)]], [[(0, 1.0)]], [[(0, 0.5)]]]


flow_strategy = st.dictionaries(
    st.integers(0, 5), st.sampled_from([0.25, 0.5, 1.0]), min_size=1, max_size=6
)
flow_set_strategy = st.lists(flow_strategy, min_size=1, max_size=4)


@property_settings
@given(
    flow_set_strategy,
    st.lists(flow_set_strategy, max_size=3),
    st.lists(st.sampled_from([1.0, 2.0, 3.0]), min_size=6, max_size=6),
    st.lists(st.integers(0, 3), min_size=1, max_size=7),
)
def test_pruning_preserves_fair_rates(concurrent_hops, sequential_hops, bandwidth, active_indices):
    flows, sequential, capacities = (
        make_flows(*concurrent_hops),
        [make_flows(*flow_set) for flow_set in sequential_hops],
        bandwidth,
    )
    binding = BottleneckLinks(
        [flows], [[flow_set] for flow_set in sequential], np.array(capacities)
    )
    active = [select_flows(flows, np.array(active_indices) % len(concurrent_hops))]
    active += [
        select_flows(flow_set, np.array(active_indices[:1]) % len(flow_set.weight))
        for flow_set in sequential
    ]
    pruned = [binding.prune(batch) for batch in active]
    assert min(np.diff(batch.offsets).min() for batch in pruned) > 0
    actual, expected = (
        fair_rates(concat_flows(batch), np.array(capacities)) for batch in (pruned, active)
    )
    np.testing.assert_allclose(actual, expected, rtol=1e-11)


def concat_flows(flows):
    hops_per_flow = np.concatenate([np.diff(batch.offsets) for batch in flows])
    field_arrays = zip(*(batch[1:] for batch in flows), strict=True)
    return Flows(np.cumsum([0, *hops_per_flow]), *map(np.concatenate, field_arrays))
