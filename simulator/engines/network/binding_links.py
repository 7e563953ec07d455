"""Links that can hold flows back, of all that they cross.

A link is full when its flows' rates, each times its load there, add up to 1; the load
is its share / bandwidth. If all flows load another link at least as much, that one is
full as soon, and fair rates are the same without the first. Most links of a cluster are
like others in this: the adapters of all devices that do the same, or all links from a
leaf to its spines.

Of some flows only one is under way at a time, as of the phases of one collective. Links
that differ in these alone are one link, with the greatest load of each.

Hashed routes load every link differently, so few links are alike. An approximation then
keeps only the link on which each two flows collide most, and each flow's busiest link
when all run at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.topologies.graphs.arrays import (
    Booleans,
    Floats,
    Integers,
    expand,
    grouped,
    renumbered,
    sums,
)

_DIGITS = 12  # of a load; what differs by less does so by rounding
_MOST = 1 << 23  # loads that are compared with others
_CALLS = 2000  # loads that take as long as the NumPy calls of one comparison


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
        *,
        is_exact: bool = True,
    ) -> None:
        """Find them.

        Args:
            flows: all that can be under way, together or not.
            in_turn: the others, in sets of which one is under way at most.
            bandwidth: of every link [B/s].
            is_exact: if not, only the worst collisions are kept.
        """
        self._bandwidth = bandwidth
        sets = [list(flows), *map(list, in_turn)]
        kinds = [kind for one in sets for kind in one]
        ends = np.cumsum([sum(len(kind.weight) for kind in one) for one in sets])
        hops = _hops(kinds, bandwidth)
        used, link = renumbered(hops.link)
        hops = _Hops(link, hops.flow, _rounded(hops.load))
        # Indices into `used` from here on, so that only links in use cost time.
        marks = hops.marks(len(used))
        stand_in = _first_alike(marks, np.arange(len(used)))
        hops = hops.some(stand_in[hops.link] == hops.link)
        left = np.flatnonzero(stand_in == np.arange(len(used)))
        hops = hops._replace(link=np.searchsorted(left, hops.link))
        hops, instead = _merged_in_turn(hops, marks[left], ends)
        stand_in = left[instead[np.searchsorted(left, stand_in)]]
        self._instead = np.arange(len(bandwidth))
        self._instead[used] = used[stand_in]
        self._is_binding = np.zeros(len(bandwidth), bool)
        self._is_binding[used[left[(_highest if is_exact else _collisions)(hops)]]] = True

    def lean(self, flows: Flows) -> Flows:
        """Flows without the links that never hold them back."""
        hops = _hops([flows], self._bandwidth)
        hops = hops.some(self._is_binding[self._instead[hops.link]]).on(self._instead)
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


def _merged_in_turn(hops: _Hops, marks: Integers, ends: Integers) -> tuple[_Hops, Integers]:
    """Merge links that differ only within one set; also return their stand-ins.

    Args:
        hops: of all flows, on links numbered from 0.
        marks: of these links.
        ends: of the flows that may run together, then of each set that runs in turn.
    """
    stand_in = links = np.arange(len(marks))
    for first, last in pairwise(ends):
        is_mine = (hops.flow >= first) & (hops.flow < last)
        mine = hops.some(is_mine)
        others = marks - mine.marks(len(marks))
        instead = _first_alike(others, links)
        if np.array_equal(instead[links], links):
            continue
        mine = mine.on(instead)
        marks = others + mine.marks(len(marks))
        hops = hops.some(~is_mine & (instead[hops.link] == hops.link)).beside(mine)
        stand_in, links = instead[stand_in], links[instead[links] == links]
    return hops, stand_in


def _highest(hops: _Hops) -> Integers:
    """Links that no other is loaded at least as much as by every flow.

    The link with the greatest sum of loads is one, and rules out those below it. If
    that takes too long, the links that are left all stay.
    """
    links, column = renumbered(hops.link)
    flows, row = renumbered(hops.flow)
    total = sums(column, hops.load, len(links))
    highest, work = [], 0
    while len(column) and work < _MOST:
        work += len(column) + _CALLS
        top = int(total.argmax())
        highest.append(top)
        its = np.zeros(len(flows))
        its[row[column == top]] = hops.load[column == top]
        is_open = np.zeros(len(links), bool)
        is_open[column[hops.load > its[row]]] = True
        total[~is_open] = -1.0
        keep = is_open[column]
        hops, column, row = hops.some(keep), column[keep], row[keep]
    return links[np.append(column, highest).astype(np.int64)]


def _collisions(hops: _Hops) -> Integers:
    """The busiest link of each flow: alone, with each other flow, and with all."""
    if not len(hops.link):
        return hops.link
    flows, row = renumbered(hops.flow)
    most = np.zeros(len(flows))
    np.maximum.at(most, row, hops.load)
    use = hops.load / most[row]  # of the link, if the flow ran alone at its full rate
    total = sums(hops.link, use, 0)
    on_link, link_start = grouped(hops.link, len(total))
    of_flow, flow_start = grouped(row, len(flows))
    kept = []
    for mine in np.split(of_flow, flow_start[1:-1]):
        links = hops.link[mine]
        which, place = expand(link_start, links)
        other = on_link[place]
        order = np.lexsort((-use[mine][which] - use[other], row[other]))
        is_worst = np.diff(row[other][order], prepend=-1) != 0
        kept += [links[which[order][is_worst]], links[[total[links].argmax()]]]
    return np.concatenate(kept)


def _first_alike(marks: Integers, links: Integers) -> Integers:
    """For each of some distinct links the first with the same mark; others stay."""
    _, first, which = np.unique(marks[links], return_index=True, return_inverse=True)
    alike = np.arange(len(marks))
    alike[links] = links[first[which]]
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
