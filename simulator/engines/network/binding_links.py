"""Links that can hold flows back, of all that they cross.

A link is full when its flows' rates, each times its load there, add up to 1; the load
is its share / bandwidth. If all flows load another link at least as much, that one is
full as soon, and fair rates are the same without the first. Most links of a cluster are
like others in this: the adapters of all devices that do the same, or all links from a
leaf to its spines.

Of some flows only one is under way at a time, as of the phases of one collective. Links
that differ in these alone are one link, with the greatest load of each.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers

_DIGITS = 12  # of a load; what differs by less does so by rounding
_MOST = 1 << 26  # loads that are compared with each other


class _Hops(NamedTuple):
    """Flows on links; rows are hops."""

    link: Integers
    flow: Integers
    load: Floats

    def some(self, which: Booleans) -> _Hops:
        """Some of the rows."""
        return _Hops(self.link[which], self.flow[which], self.load[which])

    def beside(self, others: _Hops) -> _Hops:
        """These rows and others."""
        return _Hops(
            np.concatenate([self.link, others.link]),
            np.concatenate([self.flow, others.flow]),
            np.concatenate([self.load, others.load]),
        )

    def on(self, instead: Integers) -> _Hops:
        """The same where links stand for others, with a flow's greatest load there."""
        link = instead[self.link]
        order = np.lexsort((-self.load, link, self.flow))
        link, flow = link[order], self.flow[order]
        is_first = np.ones(len(link), bool)
        is_first[1:] = (link[1:] != link[:-1]) | (flow[1:] != flow[:-1])
        return _Hops(link, flow, self.load[order]).some(is_first)

    def marks(self, number: int) -> Integers:
        """A number for each link, which is the same for those with the same loads."""
        marks = np.zeros(number, np.int64)
        np.add.at(marks, self.link, _mixed(self.flow, self.load))
        return marks


class BindingLinks:
    """Which links can hold back any of some flows, in whatever numbers these are there.

    Source: derived above.
    """

    def __init__(
        self,
        flows: Iterable[Flows],
        in_turn: Iterable[Sequence[Flows]],
        bandwidth: Floats,
    ) -> None:
        """Find them.

        Args:
            flows: all that can be under way, together or not.
            in_turn: the others, in sets of which one is under way at most.
            bandwidth: of every link [B/s].
        """
        self._bandwidth = bandwidth
        sets = [list(flows), *map(list, in_turn)]
        kinds = [kind for one in sets for kind in one]
        ends = np.cumsum([sum(len(kind.weight) for kind in one) for one in sets])
        hops = _hops(kinds, bandwidth)
        hops = hops._replace(load=_rounded(hops.load))
        marks = hops.marks(len(bandwidth))
        self._instead = _first_alike(marks, hops.link)
        hops = hops.on(self._instead)
        for first, last in pairwise(ends):
            is_mine = (hops.flow >= first) & (hops.flow < last)
            mine = hops.some(is_mine)
            others = marks - mine.marks(len(marks))
            instead = _first_alike(others, hops.link)
            mine = mine.on(instead)
            marks = others + mine.marks(len(marks))
            rest = hops.some(~is_mine)
            rest = rest.some(instead[rest.link] == rest.link)
            hops = rest.beside(mine)
            self._instead = instead[self._instead]
        self._is_binding = _highest(hops, len(bandwidth))

    def lean(self, flows: Flows) -> Flows:
        """Flows without the links that never hold them back."""
        hops = _hops([flows], self._bandwidth).on(self._instead)
        hops = hops.some(self._is_binding[hops.link])
        start = np.searchsorted(hops.flow, np.arange(len(flows.start)))
        share = hops.load * self._bandwidth[hops.link]
        return Flows(start, hops.link, share, flows.weight)


def _hops(flows: Sequence[Flows], bandwidth: Floats) -> _Hops:
    """Flows one after the other."""
    if not flows:
        return _Hops(np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0))
    counts = np.concatenate([np.diff(each.start) for each in flows])
    link = np.concatenate([each.link for each in flows])
    share = np.concatenate([each.share for each in flows])
    flow = np.repeat(np.arange(len(counts)), counts)
    return _Hops(link, flow, share / bandwidth[link])


def _highest(hops: _Hops, number: int) -> Booleans:
    """Links that no other is loaded at least as much as by every flow."""
    is_highest = np.zeros(number, bool)
    links, column = np.unique(hops.link, return_inverse=True)
    flows, row = np.unique(hops.flow, return_inverse=True)
    if len(links) ** 2 * len(flows) > _MOST:
        is_highest[links] = True
        return is_highest
    table = np.zeros((len(links), len(flows)))
    table[column, row] = hops.load
    for place, mine in enumerate(table):
        # No two are alike, so that only the link itself is counted if none is above.
        is_highest[links[place]] = np.all(mine <= table, axis=1).sum() == 1
    return is_highest


def _first_alike(marks: Integers, links: Integers) -> Integers:
    """For each link the first with the same mark, of some; others stay."""
    used = np.unique(links)
    _, first, which = np.unique(marks[used], return_index=True, return_inverse=True)
    alike = np.arange(len(marks))
    alike[used] = used[first[which]]
    return alike


def _rounded(loads: Floats) -> Floats:
    """Loads to so few digits that those which differ by rounding are equal."""
    mantissa, exponent = np.frexp(loads)
    return np.ldexp(np.round(mantissa * 10.0**_DIGITS), exponent)


def _mixed(flow: Integers, load: Floats) -> Integers:
    """A number for each flow and load, of which sums tell sets apart."""
    mixed = flow.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    mixed ^= load.view(np.uint64)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):  # as SplitMix64 does
        mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(factor)
    return (mixed ^ (mixed >> np.uint64(31))).view(np.int64)
