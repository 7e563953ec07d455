"""Max-min fair rates after a change, of those flows alone that it reaches.

Rates are fair if each flow has a link that is full, and on which no flow has more for
its weight (`fair.py`). So flows on changed links share anew what all others leave
there. Then the links that they cross are asked whether that still holds for every flow
that the link holds back; if not, the others on it join in, until it holds everywhere.

Messages of a collective meet again and again in the same few sets. Rates of a set
follow from the routes in it, and are the same for all flows on one, so that they are
remembered.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from rehearsal.topologies.units import BytesPerSecond, Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.few_flows import Flow, Route

_SAME = 1.0 - 2.0**-42  # what rounding leaves of a rate, or of a link's bandwidth

_MOST_MET = 64  # flows in a set whose rates are remembered
_MOST_KNOWN = 10_000  # such sets

_Known = Mapping[int, tuple[BytesPerSecond, int, "Route"]]
"""Rate of each route, the link that holds it back, and itself, so that it lives on."""

OnLink = Mapping[int, Mapping["Flow", Ratio]]
"""Flows on every link, with the share of their rate there."""


class KnownRates:
    """Fair rates after changes on some links.

    Args:
        on_link: flows on every link.
        width: bandwidth of every link [B/s].
    """

    def __init__(self, on_link: OnLink, width: Sequence[BytesPerSecond]) -> None:
        """Begin without any."""
        self._on_link, self._width = on_link, width
        self._known: dict[tuple[int, ...], _Known] = {}  # by identities of routes

    def after(self, changed: Collection[int]) -> Collection[Flow]:
        """Flows that a change may reach, with their fair rate in `next`.

        Args:
            changed: links that flows have come to or gone from since the last time.
        """
        on_link = self._on_link
        met = _connected(on_link, changed)
        if met is None:
            return local_rates(on_link, self._width, changed)
        key = tuple(sorted([id(flow.route) for flow in met]))
        known = self._known.get(key)
        if known is None:
            _fill(on_link, self._width, met)
            if len(self._known) == _MOST_KNOWN:
                self._known.clear()
            self._known[key] = {id(flow.route): (flow.next, flow.full, flow.route) for flow in met}
        else:
            for flow in met:
                flow.next, flow.full, _ = known[id(flow.route)]
        return met


def _connected(on_link: OnLink, links: Iterable[int]) -> Collection[Flow] | None:
    """Flows that shared links connect to some links; None if they are many."""
    found: dict[Flow, None] = {}
    to_see = list(links)
    seen = set(to_see)
    for link in to_see:  # which grows meanwhile
        for flow in on_link.get(link, ()):
            if flow not in found:
                found[flow] = None
                if len(found) > _MOST_MET:
                    return None
                for other in flow.route.links:
                    if other not in seen:
                        seen.add(other)
                        to_see.append(other)
    return found


def local_rates(
    on_link: OnLink, width: Sequence[BytesPerSecond], changed: Iterable[int]
) -> Collection[Flow]:
    """Flows that a change reaches, with their fair rate in `next`.

    Args:
        on_link: flows on every link.
        width: bandwidth of every link [B/s].
        changed: links that flows have come to or gone from since the last time.

    Source: derived above.
    """
    reached: dict[Flow, Ratio] = {}
    for link in changed:
        reached.update(on_link.get(link, ()))
    joining = reached
    while joining:
        crossed = _fill(on_link, width, reached)
        joining = {}
        for link in crossed:
            on = on_link[link]
            if not (on.keys() <= reached.keys() or _is_fair(link, on, width[link])):
                joining.update(on)
        reached.update(joining)
    return reached


def _fill(
    on_link: OnLink, width: Sequence[BytesPerSecond], flows: Iterable[Flow]
) -> Collection[int]:
    """Share among flows what others leave; return the links on which they meet any."""
    crossed: dict[int, None] = {}
    for flow in flows:
        flow.next, flow.full = -1.0, -1
        for link in flow.route.links:
            if len(on_link[link]) > 1:
                crossed[link] = None
    _settle(on_link, width, crossed)
    for flow in flows:
        if flow.next < 0.0:
            flow.next = flow.route.most
    return crossed


def _settle(on_link: OnLink, width: Sequence[BytesPerSecond], crossed: Iterable[int]) -> None:
    """Let rates rise together until links are full, the lowest first.

    Flows that have their most before their link is full leave the rest to others. What
    was known of links before any flow settled is too low, and looked at again.
    """
    levels = [(_level(on_link[link], width[link]), 0, link) for link in crossed]
    heapq.heapify(levels)
    settled = 0
    while levels:
        level, known, link = levels[0]
        on = on_link[link]
        if known < settled:
            level = _level(on, width[link])
            heapq.heapreplace(levels, (level, settled, link))
            continue
        rising = [flow for flow in on if flow.next < 0.0]
        limited = [flow for flow in rising if flow.route.most <= level * flow.weight]
        for flow in limited:
            flow.next = flow.route.most
        if not limited:
            for flow in rising:
                flow.next, flow.full = level * flow.weight, link
            heapq.heappop(levels)
        settled += len(limited or rising)


def _level(on: Mapping[Flow, Ratio], width: BytesPerSecond) -> BytesPerSecond:
    """Rate for a weight of 1 at which a link is full; infinite if none on it rises."""
    pull = 0.0
    for flow, share in on.items():
        if flow.next < 0.0:
            pull += flow.weight * share
        else:
            width -= flow.next * share
    return max(width, 0.0) / pull if pull else float("inf")


def _is_fair(link: int, on: Mapping[Flow, Ratio], width: BytesPerSecond) -> bool:
    """Whether a link is full, and nobody has more, for all whom it holds back."""
    held = [flow.next / flow.weight for flow in on if flow.full == link]
    if not held:
        return True
    if sum(flow.next * share for flow, share in on.items()) < width * _SAME:
        return False
    return min(held) >= max(flow.next / flow.weight for flow in on) * _SAME
