"""Links that are left out change no rate, however many of each flow there are."""

from itertools import pairwise

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.network.binding_links import BindingLinks
from rehearsal.simulator.engines.network.fair import Flows, fair_rates
from rehearsal.simulator.engines.network.jobs import subset

laws = settings(derandomize=True, deadline=None, max_examples=100, database=None)


def flows_of(*hops):
    """Flows, each given as the share on every link it crosses."""
    start = np.cumsum([0, *map(len, hops)])
    links = [link for flow in hops for link in flow]
    shares = [share for flow in hops for share in flow.values()]
    return Flows(start, np.array(links), np.array(shares), np.ones(len(hops)))


def crossed(flows, binding):
    """Links and shares of each flow, as far as they matter."""
    lean = binding.lean(flows)
    hops = list(zip(lean.link.tolist(), lean.share.tolist(), strict=True))
    return [hops[first:last] for first, last in pairwise(lean.start.tolist())]


def test_of_equal_links_one_is_left():
    adapters = flows_of({0: 1.0, 1: 1.0, 2: 0.5}, {0: 1.0, 1: 1.0, 2: 0.5, 3: 1.0})
    binding = BindingLinks([adapters], [], np.array([2.0, 2.0, 1.0, 4.0]))
    assert crossed(adapters, binding) == [[(0, 1.0)], [(0, 1.0)]]


def test_a_link_that_others_need_more_is_kept():
    crossing = flows_of({0: 1.0, 1: 0.5}, {1: 0.5})
    binding = BindingLinks([crossing], [], np.ones(2))
    assert crossed(crossing, binding) == [[(0, 1.0), (1, 0.5)], [(1, 0.5)]]


def test_links_that_differ_in_phases_are_one_with_the_greatest_load():
    sent, first, second = (
        flows_of(hops) for hops in ({0: 1.0, 1: 1.0}, {0: 1.0, 1: 0.5}, {1: 0.5})
    )
    binding = BindingLinks([sent], [[first, second]], np.ones(2))
    found = [crossed(flows, binding) for flows in (sent, first, second)]
    assert found == [[[(0, 1.0)]], [[(0, 1.0)]], [[(0, 0.5)]]]


hops = st.dictionaries(st.integers(0, 5), st.sampled_from([0.25, 0.5, 1.0]), min_size=1, max_size=6)
kinds = st.lists(hops, min_size=1, max_size=4)


@laws
@given(
    kinds,
    st.lists(kinds, max_size=3),
    st.lists(st.sampled_from([1.0, 2.0, 3.0]), min_size=6, max_size=6),
    st.lists(st.integers(0, 3), min_size=1, max_size=7),
)
def test_rates_are_the_same_without_the_other_links(kinds, sets, bandwidth, sent):
    flows, in_turn, width = (flows_of(*kinds), [flows_of(*one) for one in sets], bandwidth)
    binding = BindingLinks([flows], [[one] for one in in_turn], np.array(width))
    under_way = [subset(flows, np.array(sent) % len(kinds))]
    under_way += [subset(one, np.array(sent[:1]) % len(one.weight)) for one in in_turn]
    lean = [binding.lean(each) for each in under_way]
    assert min(np.diff(each.start).min() for each in lean) > 0
    found, expected = (fair_rates(joined(each), np.array(width)) for each in (lean, under_way))
    np.testing.assert_allclose(found, expected, rtol=1e-11)


def joined(flows):
    """Flows one after the other."""
    counts = np.concatenate([np.diff(each.start) for each in flows])
    columns = zip(*(each[1:] for each in flows), strict=True)
    return Flows(np.cumsum([0, *counts]), *map(np.concatenate, columns))
