"""Flows that meet few others, in plain numbers: each link knows who is on it.

NumPy's calls cost more than a message that ends at its own time is worth. Here a flow
that takes nothing from others has its rate at once, and a timer for its end. Any other
change gives new rates to those only whom it reaches (`local_rates.py`), and one alarm
rings for the first that ends of all whose rate has changed.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import count, pairwise
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.local_rates import KnownRates
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, SecondsPerByte

SAME_TIME = 2.0**-48  # a few roundings of the clock: what ends so close ends together
_ROUNDING: Ratio = 2.0**-46  # of a rate, which then is the same
_NEVER = float("inf")

OnEnd = Callable[[Any], None]
"""Told the places of those flows that end in one instant, a list or an array."""


class Route(NamedTuple):
    """What a flow crosses.

    Fields:
        links: each once, and at least one.
        hops: each link, with the share of the flow's rate on it, above 0 [1].
        most: rate of the flow where it meets nobody [B/s].
    """

    links: tuple[int, ...]
    hops: tuple[tuple[int, Ratio], ...]
    most: BytesPerSecond


def routes_of(flows: Flows, bandwidth: Floats, limit: BytesPerSecond | Floats) -> list[Route]:
    """Routes of flows, in plain numbers; one without links has no limit but its own.

    Args:
        flows: in arrays.
        bandwidth: of every link [B/s].
        limit: of the rate of each flow, or of all [B/s].
    """
    most = np.full(len(flows.weight), np.inf)
    of = np.repeat(np.arange(len(most)), np.diff(flows.start))
    np.minimum.at(most, of, bandwidth[flows.link] / flows.share)
    link = flows.link.tolist()
    hops = list(zip(link, flows.share.tolist(), strict=True))
    rates = np.minimum(most, limit).tolist()
    return [
        Route(tuple(link[first:last]), tuple(hops[first:last]), rate)
        for (first, last), rate in zip(pairwise(flows.start.tolist()), rates, strict=True)
    ]


class Flow:
    """A flow under way; what is left of it is a straight line.

    Fields:
        route: that it takes.
        size: infinite for one that only stops when told [B].
        on_end, place: who is told of the end, and which of its flows it is.
        weight: its rate is in proportion to it where it shares a link [1].
        work: that every byte on every link makes for processors [s/B].
        through: gone at time `since` [B].
        since: when the rate was set, or when it begins [s].
        rate: from then on [B/s].
        due: when it ends, until its rate changes; then below 0 [s].
        end: if nothing changes, once its rate has changed [s].
        looked: when the alarm looks at it, which may be too early [s].
        full: the link that holds it back; -1 if none does.
        next: its rate, also while it is sought; below 0 as long as it rises [B/s].
    """

    __slots__ = (
        "due",
        "end",
        "full",
        "looked",
        "next",
        "on_end",
        "place",
        "rate",
        "route",
        "since",
        "size",
        "through",
        "weight",
        "work",
    )
    since: Seconds
    end: Seconds
    next: BytesPerSecond

    def __init__(  # noqa: PLR0913 - what goes where, and three options
        self,
        route: Route,
        size: Bytes,
        on_end: OnEnd,
        *,
        place: int = 0,
        weight: Count = 1.0,
        work: SecondsPerByte = 0.0,
    ) -> None:
        """Stand still until there is a rate."""
        self.route, self.size, self.on_end, self.place = route, size, on_end, place
        self.weight, self.work = weight, work
        self.through = self.rate = 0.0
        self.full = -1
        self.due = -1.0
        self.looked = _NEVER

    def again(self, size: Bytes) -> Flow:
        """The same from its beginning, once it has ended or others went on with it."""
        self.size, self.full = size, -1
        self.through = self.rate = 0.0
        return self

    def moved(self, now: Seconds) -> Bytes:
        """What is through where its share is 1 [B]."""
        went = self.rate * max(now - self.since, 0.0)
        return min(self.through + went, self.size)

    def go_on(self, rate: BytesPerSecond, now: Seconds) -> None:
        """Take another rate from now on."""
        self.through = self.moved(now)
        self.since, self.rate, self.due = now, rate, -1.0
        self.end = now + (self.size - self.through) / rate if rate else _NEVER


class FewFlows:
    """Flows on links that none of `ManyFlows` is on.

    Fields:
        solved: flows whose rates were computed, summed over all changes [1].
    """

    def __init__(
        self,
        clock: Clock,
        bandwidth: Floats,
        say_demand: Callable[[], None],
        start_later: Callable[[Flow, Seconds, Seconds], None],
    ) -> None:
        """Begin with idle links.

        Args:
            clock: a SimPy environment, or what looks like one.
            bandwidth: of every link [B/s].
            say_demand: called whenever rates have changed.
            start_later: calls for the start of a flow, with the time it takes alone,
                after a delay.
        """
        self.clock, self._call = clock, clock.call
        self.solved = 0
        self._bandwidth: Sequence[BytesPerSecond] = bandwidth.data
        self._on_link: dict[int, dict[Flow, Ratio]] = {}  # with its share there
        self._rates = KnownRates(self._on_link, self._bandwidth)
        self._carried: defaultdict[int, Bytes] = defaultdict(float)  # by who is gone
        self._say_demand, self._start_later = say_demand, start_later
        self._changed: set[int] = set()
        self._is_waiting = False  # for the solution of this instant
        self._looks: list[tuple[Seconds, int, Flow]] = []
        self._order = count()
        self._alarm: Seconds = _NEVER

    def is_on(self, links: Integers) -> bool:
        """Whether any flow is on some of these links."""
        on_link = self._on_link
        return bool(on_link) and not on_link.keys().isdisjoint(links.tolist())

    def start(self, flow: Flow, alone: Seconds = 0.0, latency: Seconds = 0.0) -> None:
        """Let a flow begin; see `FluidNetwork.start_one`.

        One that finds its links idle has them from now on, also before it begins, so
        that its end is known at once. Who comes meanwhile puts it off.
        """
        on_link, route = self._on_link, flow.route
        if not on_link.keys().isdisjoint(route.links):
            if latency:
                self._start_later(flow, alone, latency)
            else:
                self._meet(flow)
            return
        for link, share in route.hops:
            on_link[link] = {flow: share}
        self._begin(flow, alone, latency)

    def release(self, links: Integers) -> list[Flow]:
        """Stop whoever is connected to some links; what is left of them is theirs."""
        found: dict[Flow, None] = {}
        to_see = links.tolist()
        seen: set[int] = set()
        while to_see:
            link = to_see.pop()
            if link not in seen:
                seen.add(link)
                self._put_off(link)
                for flow in self._on_link.get(link, ()):
                    if flow not in found:
                        found[flow] = None
                        to_see += flow.route.links
        now = self.clock.now
        for flow in found:
            moved = flow.moved(now)
            self._leave(flow, moved)
            flow.size -= moved
        return list(found)

    def flows(self) -> list[Flow]:
        """All that are under way."""
        now, on_links = self.clock.now, self._on_link.values()
        flows = dict.fromkeys(flow for on in on_links for flow in on)
        return [flow for flow in flows if flow.since <= now]

    def add_carried(self, total: Floats) -> None:
        """Add what each link has carried until now [B]."""
        now = self.clock.now
        for link, moved in self._carried.items():
            total[link] += moved
        for link, on in self._on_link.items():
            total[link] += sum(share * flow.moved(now) for flow, share in on.items())

    def demand(self) -> Count:
        """Number of processors that all flows keep busy at their rates [1]."""
        return sum(
            share * flow.rate * flow.work
            for on in self._on_link.values()
            for flow, share in on.items()
        )

    def _begin(self, flow: Flow, alone: Seconds = 0.0, latency: Seconds = 0.0) -> None:
        """Let a flow go whom nobody holds back."""
        flow.since = self.clock.now + latency
        flow.rate = flow.next = flow.size / alone if alone else flow.route.most
        time = alone or flow.size / flow.rate
        if time < _NEVER:
            time += latency
            flow.due = self.clock.now + time
            self._call(time, self._finish, flow)
        if flow.work:
            self._say_demand()

    def _meet(self, flow: Flow) -> None:
        """Let a flow begin now beside others."""
        on_link, route = self._on_link, flow.route
        for link in route.links:
            self._put_off(link)
        is_undisturbed = not self._is_waiting and self._has_room(route)
        for link, share in route.hops:
            if link in on_link:
                on_link[link][flow] = share
            else:
                on_link[link] = {flow: share}
        if is_undisturbed:
            self._begin(flow)
        else:
            flow.since = self.clock.now
            self._change(route.links)

    def _has_room(self, route: Route) -> bool:
        """Whether a flow can have its most without taking from others."""
        for link, share in route.hops:
            left = self._bandwidth[link] - route.most * share
            for other, its_share in self._on_link.get(link, {}).items():
                left -= other.rate * its_share
            if left < 0.0:
                return False
        return True

    def _put_off(self, link: int) -> None:
        """Take a flow off its links that has them to itself before it begins."""
        for flow in self._on_link.get(link, ()):
            wait = flow.since - self.clock.now
            if wait > 0:
                self._leave(flow, 0.0)
                alone = 0.0 if flow.rate == flow.route.most else flow.size / flow.rate
                flow.rate = 0.0
                self._start_later(flow, alone, wait)
            return

    def _leave(self, flow: Flow, moved: Bytes) -> None:
        """Take a flow off its links, and mark those that hold others back."""
        on_link, carried = self._on_link, self._carried
        for link, share in flow.route.hops:
            others = on_link[link]
            if len(others) == 1:
                del on_link[link]
            else:
                del others[flow]
                if any(other.full == link for other in others):
                    self._changed.add(link)
            carried[link] += share * moved
        flow.due, flow.looked = -1.0, _NEVER

    def _finish(self, flow: Flow) -> None:
        """End a flow whose rate has never changed."""
        if flow.due == self.clock.now:
            self._leave(flow, flow.size)
            flow.on_end([flow.place])
            if self._changed:
                self._change(())
            elif flow.work:
                self._say_demand()

    def _change(self, links: Iterable[int]) -> None:
        """Mark links; all changes of this instant are solved together."""
        self._changed.update(links)
        if not self._is_waiting:
            self._is_waiting = True
            self._call(0.0, self._solve, None)

    def _solve(self, _: Any) -> None:
        """Give new rates to those whom changes reach."""
        self._is_waiting = False
        now = self.clock.now
        reached = self._rates.after(self._changed)
        self._changed.clear()
        self.solved += len(reached)
        for flow in reached:
            if abs(flow.next - flow.rate) <= flow.rate * _ROUNDING:
                flow.next = flow.rate
            elif flow.since <= now:
                flow.go_on(flow.next, now)
                if flow.end < flow.looked:
                    self._look_at(flow)
        self._set_alarm()
        self._say_demand()

    def _look_at(self, flow: Flow) -> None:
        """Look at a flow again when it is to end."""
        flow.looked = flow.end
        heapq.heappush(self._looks, (flow.end, next(self._order), flow))

    def _set_alarm(self) -> None:
        """Wake up when the first flow ends, if no earlier alarm does."""
        looks = self._looks
        while looks:
            when, _, flow = looks[0]
            if flow.looked == when == flow.end:
                break
            heapq.heappop(looks)
            if flow.looked == when:
                self._look_at(flow)
        if looks and looks[0][0] < self._alarm:
            self._alarm = looks[0][0]
            delay = max(self._alarm - self.clock.now, 0.0)
            self._call(delay, self._ring, self._alarm)

    def _ring(self, alarm: Seconds) -> None:
        """End the flows whose last byte has arrived, of those with an alarm."""
        if alarm != self._alarm:
            return
        latest = max(self.clock.now * (1.0 + SAME_TIME), self._alarm)
        self._alarm = _NEVER
        told: dict[OnEnd, list[int]] = {}
        looks = self._looks
        while looks and looks[0][0] <= latest:
            when, _, flow = heapq.heappop(looks)
            if flow.looked != when:
                continue
            if flow.end > latest:
                self._look_at(flow)
            else:
                self._leave(flow, flow.size)
                told.setdefault(flow.on_end, []).append(flow.place)
        # The solution comes after the calls and their events, so that what those
        # start is part of it.
        was_waiting, self._is_waiting = self._is_waiting, True
        for on_end, places in told.items():
            on_end(places)
        self._is_waiting = was_waiting
        if self._changed:
            self._change(())
        else:
            self._set_alarm()
            self._say_demand()
