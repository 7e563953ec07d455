"""A pure-Python solver of max-min fair rates, for flows that share links with few others.

NumPy's call overhead exceeds the work for a single message, so this solver uses Python numbers. A
flow that slows no other gets its rate at once, and a timer for its end. Any other change updates
only the affected flows, and one shared timer fires when the first of those ends.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import count, pairwise
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, SecondsPerByte

TIME_TOLERANCE = 2.0**-48  # relative; flows that end this close end together
_RATE_TOLERANCE: Ratio = 2.0**-46  # smaller relative changes are ignored
_INFINITY = float("inf")

OnEnd = Callable[[Any], None]  # gets a list or array of the indices of flows that end together

_FAIRNESS_TOLERANCE = 1.0 - 2.0**-42  # for comparing rates, and loads with bandwidths

_MAX_CACHED_FLOWS = 64  # per set
_MAX_CACHED_FLOW_SETS = 10_000

# Rate and bottleneck link by route id. Holding the route keeps its id from being reused.
_CachedRates = Mapping[int, tuple[BytesPerSecond, int, "FlowRoute"]]
FlowsByLink = Mapping[int, Mapping["Flow", Ratio]]  # with the fraction of each flow's rate


class FlowRoute(NamedTuple):
    """The links that one network flow crosses, and its rate without contention.

    Fields:
        links: Distinct link indices; at least one.
        hops: Each link with the positive fraction of the flow's rate on it.
        max_rate: Rate of the flow without contention.
    """

    links: tuple[int, ...]
    hops: tuple[tuple[int, Ratio], ...]
    max_rate: BytesPerSecond


def build_flow_routes(
    flows: Flows, bandwidth: FloatArray, max_rate: BytesPerSecond | FloatArray
) -> list[FlowRoute]:
    """Convert CSR flows to one `FlowRoute` each; `max_rate` is per flow or for all."""
    bottleneck_rates = np.full(len(flows.weight), np.inf)
    flow_index = np.repeat(np.arange(len(bottleneck_rates)), np.diff(flows.offsets))
    np.minimum.at(bottleneck_rates, flow_index, bandwidth[flows.link] / flows.fraction)
    link = flows.link.tolist()
    hops = list(zip(link, flows.fraction.tolist(), strict=True))
    rates = np.minimum(bottleneck_rates, max_rate).tolist()
    return [
        FlowRoute(tuple(link[start:end]), tuple(hops[start:end]), rate)
        for (start, end), rate in zip(pairwise(flows.offsets.tolist()), rates, strict=True)
    ]


class Flow:
    """One active network flow, whose progress is linear between rate changes.

    Fields:
        size: Bytes to send; infinite for a flow that never ends.
        on_end, index: The end callback, and the index passed to it for this flow.
        cpu_per_byte: CPU time per byte and link.
        sent_before: Bytes sent up to `last_update`.
        last_update: When the rate was set, or when the flow will start.
        initial_end: End time at the initial rate; negative once the rate has changed.
        end: End time at the current rate, once the rate has changed.
        scheduled_check: When the solver next checks whether the flow has ended.
        bottleneck_link: The link that limits it, or -1.
        new_rate: Rate from the solver; negative until determined.
    """

    __slots__ = (
        "bottleneck_link",
        "cpu_per_byte",
        "end",
        "index",
        "initial_end",
        "last_update",
        "new_rate",
        "on_end",
        "rate",
        "route",
        "scheduled_check",
        "sent_before",
        "size",
        "weight",
    )
    last_update: Seconds
    end: Seconds
    new_rate: BytesPerSecond

    def __init__(  # noqa: PLR0913 - three inputs and three options
        self,
        route: FlowRoute,
        size: Bytes,
        on_end: OnEnd,
        *,
        index: int = 0,
        weight: Count = 1.0,
        cpu_per_byte: SecondsPerByte = 0.0,
    ) -> None:
        self.route = route
        self.size = size
        self.on_end = on_end
        self.index = index
        self.weight = weight
        self.cpu_per_byte = cpu_per_byte
        self.sent_before = self.rate = 0.0
        self.bottleneck_link = -1
        self.initial_end = -1.0
        self.scheduled_check = _INFINITY

    def restart(self, size: Bytes) -> Flow:
        """Reset a flow that has ended or been handed over, so that it can be reused."""
        self.size = size
        self.bottleneck_link = -1
        self.sent_before = self.rate = 0.0
        return self

    def bytes_sent(self, now: Seconds) -> Bytes:
        """Return the bytes that the flow has sent on its busiest link until `now`."""
        sent_since = self.rate * max(now - self.last_update, 0.0)
        return min(self.sent_before + sent_since, self.size)

    def set_rate(self, rate: BytesPerSecond, now: Seconds) -> None:
        """Change the rate from `now` on."""
        self.sent_before = self.bytes_sent(now)
        self.last_update = now
        self.rate = rate
        self.initial_end = -1.0
        self.end = now + (self.size - self.sent_before) / rate if rate else _INFINITY


class ScalarSolver:
    """Simulates network flows one by one in pure Python, where few of them share links.

    Fields:
        num_solved: Number of flow rates computed, summed over all changes.
    """

    def __init__(
        self,
        clock: Clock,
        bandwidth: FloatArray,
        report_cpu_demand: Callable[[], None],
        start_later: Callable[[Flow, Seconds, Seconds], None],
    ) -> None:
        """Start with idle links.

        Args:
            report_cpu_demand: Called whenever rates have changed.
            start_later: Starts a flow, with its uncontended time, after a delay.
        """
        self.clock = clock
        self._call = clock.call
        self.num_solved = 0
        # A memory view yields Python floats, which are faster than NumPy scalars.
        self._bandwidth: Sequence[BytesPerSecond] = bandwidth.data
        self._flows_by_link: dict[int, dict[Flow, Ratio]] = {}  # with each fraction
        self._rate_cache = RateCache(self._flows_by_link, self._bandwidth)
        self._finished_bytes: defaultdict[int, Bytes] = defaultdict(float)  # of flows that left
        self._report_cpu_demand = report_cpu_demand
        self._start_later = start_later
        self._changed_links: set[int] = set()
        self._is_solve_pending = False
        self._end_heap: list[tuple[Seconds, int, Flow]] = []
        self._tie_breaker = count()
        self._timer_time: Seconds = _INFINITY

    def uses_any(self, links: IntArray) -> bool:
        """Return whether any flow is on one of these links."""
        flows_by_link = self._flows_by_link
        return bool(flows_by_link) and not flows_by_link.keys().isdisjoint(links.tolist())

    def start(self, flow: Flow, uncontended_time: Seconds = 0.0, latency: Seconds = 0.0) -> None:
        """Start a flow after `latency`, taking `uncontended_time` if given and it stays alone.

        A flow on idle links reserves them even during its latency, so its end is known at once.
        Another flow that arrives in the meantime cancels the reservation.
        """
        flows_by_link = self._flows_by_link
        route = flow.route
        if not flows_by_link.keys().isdisjoint(route.links):
            if latency:
                self._start_later(flow, uncontended_time, latency)
            else:
                self._start_shared(flow)
            return
        for link, fraction in route.hops:
            flows_by_link[link] = {flow: fraction}
        self._start_uncontended(flow, uncontended_time, latency)

    def release(self, links: IntArray) -> list[Flow]:
        """Remove and return the running flows connected to `links`, with their remaining sizes.

        A flow that has reserved one of their links but not started is not returned. It gives up
        the link and is retried at its start time.
        """
        connected_flow_set: dict[Flow, None] = {}
        pending_links = links.tolist()
        seen_links: set[int] = set()
        while pending_links:
            link = pending_links.pop()
            if link not in seen_links:
                seen_links.add(link)
                self._cancel_reservation(link)
                for flow in self._flows_by_link.get(link, ()):
                    if flow not in connected_flow_set:
                        connected_flow_set[flow] = None
                        pending_links += flow.route.links
        now = self.clock.now
        for flow in connected_flow_set:
            bytes_sent = flow.bytes_sent(now)
            self._remove(flow, bytes_sent)
            flow.size -= bytes_sent
        return list(connected_flow_set)

    def active_flows(self) -> list[Flow]:
        """Return the flows whose latency has passed."""
        now = self.clock.now
        all_link_flows = self._flows_by_link.values()
        flows = dict.fromkeys(flow for link_flows in all_link_flows for flow in link_flows)
        return [flow for flow in flows if flow.last_update <= now]

    def add_bytes_carried(self, total: FloatArray) -> None:
        """Add the bytes that each link has carried so far to `total`."""
        now = self.clock.now
        for link, bytes_sent in self._finished_bytes.items():
            total[link] += bytes_sent
        for link, link_flows in self._flows_by_link.items():
            flow_bytes = (fraction * flow.bytes_sent(now) for flow, fraction in link_flows.items())
            total[link] += sum(flow_bytes)

    def cpu_demand(self) -> Count:
        """Return the number of CPU cores that the flows keep busy."""
        return sum(
            fraction * flow.rate * flow.cpu_per_byte
            for link_flows in self._flows_by_link.values()
            for flow, fraction in link_flows.items()
        )

    def _start_uncontended(
        self, flow: Flow, uncontended_time: Seconds = 0.0, latency: Seconds = 0.0
    ) -> None:
        """Start a flow at its maximum rate and schedule its end."""
        flow.last_update = self.clock.now + latency
        rate = flow.size / uncontended_time if uncontended_time else flow.route.max_rate
        flow.rate = flow.new_rate = rate
        time = uncontended_time or flow.size / flow.rate
        if time < _INFINITY:
            time += latency
            flow.initial_end = self.clock.now + time
            self._call(time, self._finish_uncontended, flow)
        if flow.cpu_per_byte:
            self._report_cpu_demand()

    def _start_shared(self, flow: Flow) -> None:
        """Start a flow now on links that other flows use."""
        flows_by_link = self._flows_by_link
        route = flow.route
        for link in route.links:
            self._cancel_reservation(link)
        # While a solve is pending, the current rates are out of date.
        has_room = not self._is_solve_pending and self._has_room(route)
        for link, fraction in route.hops:
            flows_by_link.setdefault(link, {})[flow] = fraction
        if has_room:
            self._start_uncontended(flow)
        else:
            flow.last_update = self.clock.now
            self._mark_changed(route.links)

    def _has_room(self, route: FlowRoute) -> bool:
        """Return whether a flow can run at its maximum rate without slowing others."""
        for link, fraction in route.hops:
            spare_bandwidth = self._bandwidth[link] - route.max_rate * fraction
            for other_flow, other_fraction in self._flows_by_link.get(link, {}).items():
                spare_bandwidth -= other_flow.rate * other_fraction
            if spare_bandwidth < 0.0:
                return False
        return True

    def _cancel_reservation(self, link: int) -> None:
        """Remove a flow that has reserved the link but not started, and retry it later."""
        for flow in self._flows_by_link.get(link, ()):
            time_until_start = flow.last_update - self.clock.now
            if time_until_start > 0:
                self._remove(flow, 0.0)
                is_at_max_rate = flow.rate == flow.route.max_rate
                uncontended_time = 0.0 if is_at_max_rate else flow.size / flow.rate
                flow.rate = 0.0
                self._start_later(flow, uncontended_time, time_until_start)
            # A reserving flow is alone on its link, so checking the first is enough.
            return

    def _remove(self, flow: Flow, bytes_sent: Bytes) -> None:
        """Remove a flow from its links, and mark those that limit other flows."""
        flows_by_link = self._flows_by_link
        finished_bytes = self._finished_bytes
        for link, fraction in flow.route.hops:
            link_flows = flows_by_link[link]
            if len(link_flows) == 1:
                del flows_by_link[link]
            else:
                del link_flows[flow]
                for other_flow in link_flows:
                    if other_flow.bottleneck_link == link:
                        self._changed_links.add(link)
                        break
            finished_bytes[link] += fraction * bytes_sent
        flow.initial_end = -1.0
        flow.scheduled_check = _INFINITY

    def _finish_uncontended(self, flow: Flow) -> None:
        """End a flow, unless its rate has changed since its start."""
        if flow.initial_end == self.clock.now:
            self._remove(flow, flow.size)
            flow.on_end([flow.index])
            if self._changed_links:
                self._mark_changed(())
            elif flow.cpu_per_byte:
                self._report_cpu_demand()

    def _mark_changed(self, links: Iterable[int]) -> None:
        """Mark links as changed; all changes of one instant are solved together."""
        self._changed_links.update(links)
        if not self._is_solve_pending:
            self._is_solve_pending = True
            self._call(0.0, self._solve, None)

    def _solve(self, _: Any) -> None:
        """Update the rates of the flows that the changes affect."""
        self._is_solve_pending = False
        now = self.clock.now
        affected_flows = self._rate_cache.update(self._changed_links)
        self._changed_links.clear()
        self.num_solved += len(affected_flows)
        for flow in affected_flows:
            if abs(flow.new_rate - flow.rate) <= flow.rate * _RATE_TOLERANCE:
                flow.new_rate = flow.rate
            elif flow.last_update <= now:
                flow.set_rate(flow.new_rate, now)
                if flow.end < flow.scheduled_check:
                    self._schedule_check(flow)
        self._set_timer()
        self._report_cpu_demand()

    def _schedule_check(self, flow: Flow) -> None:
        flow.scheduled_check = flow.end
        heapq.heappush(self._end_heap, (flow.end, next(self._tie_breaker), flow))

    def _set_timer(self) -> None:
        """Set the timer for the first flow to end, unless an earlier one is pending."""
        end_heap = self._end_heap
        while end_heap:
            check_time, _, flow = end_heap[0]
            if flow.scheduled_check == check_time == flow.end:
                break
            # The entry is stale: drop it, and push it again if the flow merely ends later.
            heapq.heappop(end_heap)
            if flow.scheduled_check == check_time:
                self._schedule_check(flow)
        if end_heap and end_heap[0][0] < self._timer_time:
            self._timer_time = end_heap[0][0]
            delay = max(self._timer_time - self.clock.now, 0.0)
            self._call(delay, self._on_timer, self._timer_time)

    def _on_timer(self, timer_time: Seconds) -> None:
        """End the flows in the heap whose last byte has arrived."""
        # Timers cannot be cancelled, so a superseded one still fires.
        if timer_time != self._timer_time:
            return
        latest_end = max(self.clock.now * (1.0 + TIME_TOLERANCE), self._timer_time)
        self._timer_time = _INFINITY
        ended_by_callback: dict[OnEnd, list[int]] = {}
        end_heap = self._end_heap
        while end_heap and end_heap[0][0] <= latest_end:
            check_time, _, flow = heapq.heappop(end_heap)
            if flow.scheduled_check != check_time:
                continue
            if flow.end > latest_end:
                self._schedule_check(flow)
            else:
                self._remove(flow, flow.size)
                ended_by_callback.setdefault(flow.on_end, []).append(flow.index)
        # Defer solving until after the callbacks and their events, so that it includes the flows
        # that they start.
        was_pending = self._is_solve_pending
        self._is_solve_pending = True
        for on_end, indices in ended_by_callback.items():
            on_end(indices)
        self._is_solve_pending = was_pending
        if self._changed_links:
            self._mark_changed(())
        else:
            self._set_timer()
            self._report_cpu_demand()


class RateCache:
    """Computes fair rates after a change, with a cache for small sets of flows.

    The messages of a collective meet repeatedly in the same few sets, whose rates depend only on
    their routes.
    """

    def __init__(self, flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond]) -> None:
        self._flows_by_link = flows_by_link
        self._bandwidth = bandwidth
        self._cache: dict[tuple[int, ...], _CachedRates] = {}  # by route ids

    def update(self, changed_links: Collection[int]) -> Collection[Flow]:
        """Set `new_rate` of the flows that the changed links may affect, and return them.

        `changed_links` are those that flows have joined or left since the last call.
        """
        flows_by_link = self._flows_by_link
        connected = _connected_flows(flows_by_link, changed_links)
        if connected is None:
            return update_affected_rates(flows_by_link, self._bandwidth, changed_links)
        route_ids = tuple(sorted([id(flow.route) for flow in connected]))
        cached_rates = self._cache.get(route_ids)
        if cached_rates is None:
            _redistribute(flows_by_link, self._bandwidth, connected)
            if len(self._cache) == _MAX_CACHED_FLOW_SETS:
                self._cache.clear()
            self._cache[route_ids] = {
                id(flow.route): (flow.new_rate, flow.bottleneck_link, flow.route)
                for flow in connected
            }
        else:
            for flow in connected:
                flow.new_rate, flow.bottleneck_link, _ = cached_rates[id(flow.route)]
        return connected


def _connected_flows(flows_by_link: FlowsByLink, links: Iterable[int]) -> Collection[Flow] | None:
    """Return the flows connected to `links`, or None if there are too many to cache."""
    connected: dict[Flow, None] = {}  # an ordered set, so that results are reproducible
    pending_links = list(links)
    seen_links = set(pending_links)
    for link in pending_links:  # the list grows during the iteration
        for flow in flows_by_link.get(link, ()):
            if flow not in connected:
                connected[flow] = None
                if len(connected) > _MAX_CACHED_FLOWS:
                    return None
                for next_link in flow.route.links:
                    if next_link not in seen_links:
                        seen_links.add(next_link)
                        pending_links.append(next_link)
    return connected


def update_affected_rates(
    flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond], changed_links: Iterable[int]
) -> Collection[Flow]:
    """Set `new_rate` of the flows that the changed links affect, and return them.

    Rates are fair if each flow has a saturated link on which no flow has a higher rate per weight.
    Only the flows on changed links are recomputed at first. If that makes a link unfair, its other
    flows are added and the computation repeats.
    """
    affected_flows: dict[Flow, Ratio] = {}
    for link in changed_links:
        affected_flows.update(flows_by_link.get(link, ()))
    joining_flows = affected_flows
    while joining_flows:
        shared_links = _redistribute(flows_by_link, bandwidth, affected_flows)
        joining_flows = {}
        for link in shared_links:
            link_flows = flows_by_link[link]
            is_covered = link_flows.keys() <= affected_flows.keys()
            if not (is_covered or _is_fair(link, link_flows, bandwidth[link])):
                joining_flows.update(link_flows)
        affected_flows.update(joining_flows)
    return affected_flows


def _redistribute(
    flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond], flows: Collection[Flow]
) -> Collection[int]:
    """Divide the spare bandwidth among `flows`; return the links that they share."""
    shared_links: dict[int, None] = {}
    for flow in flows:
        flow.new_rate = -1.0
        flow.bottleneck_link = -1
        for link in flow.route.links:
            if len(flows_by_link[link]) > 1:
                shared_links[link] = None
    _progressive_fill(flows_by_link, bandwidth, shared_links, len(flows))
    # Flows that no shared link limits run at their own maximum.
    for flow in flows:
        if flow.new_rate < 0.0:
            flow.new_rate = flow.route.max_rate
    return shared_links


def _progressive_fill(
    flows_by_link: FlowsByLink,
    bandwidth: Sequence[BytesPerSecond],
    shared_links: Iterable[int],
    num_rising: int,
) -> None:
    """Raise the rates of `num_rising` flows together until links saturate, for max-min fair rates.

    A flow that reaches its maximum rate first leaves the rest to the others. Links are kept in a
    heap by `_saturation_level`, and stale entries are recomputed.
    """
    levels = [
        (_saturation_level(flows_by_link[link], bandwidth[link]), 0, link) for link in shared_links
    ]
    heapq.heapify(levels)
    num_settled = 0
    while levels and num_settled < num_rising:
        # Settling flows can only raise other links' levels. A stale level is thus a lower bound,
        # and is recomputed only when it reaches the top of the heap.
        level, settled_when_computed, link = levels[0]
        link_flows = flows_by_link[link]
        if settled_when_computed < num_settled:
            lower_bound = level
            level = _saturation_level(link_flows, bandwidth[link])
            if level == _INFINITY:
                heapq.heappop(levels)
                continue
            # Symmetric links tie. In the heap, each would wait for all others to be recomputed.
            if level > lower_bound * (1.0 + _RATE_TOLERANCE):
                heapq.heapreplace(levels, (level, num_settled, link))
                continue

        # A negative rate marks a flow that is not yet settled.
        rising_flows = [flow for flow in link_flows if flow.new_rate < 0.0]
        capped_flows = [flow for flow in rising_flows if flow.route.max_rate <= level * flow.weight]
        for flow in capped_flows:
            flow.new_rate = flow.route.max_rate
        # Capped flows leave bandwidth to the others, so the link then needs a new level.
        if not capped_flows:
            for flow in rising_flows:
                flow.new_rate = level * flow.weight
                flow.bottleneck_link = link
            heapq.heappop(levels)
        num_settled += len(capped_flows or rising_flows)


def _saturation_level(
    link_flows: Mapping[Flow, Ratio], bandwidth: BytesPerSecond
) -> BytesPerSecond:
    """Return the rate per flow weight that saturates a link; infinite if all are fixed."""
    demand = 0.0
    for flow, fraction in link_flows.items():
        if flow.new_rate < 0.0:
            demand += flow.weight * fraction
        else:
            bandwidth -= flow.new_rate * fraction
    return max(bandwidth, 0.0) / demand if demand else _INFINITY


def _is_fair(link: int, link_flows: Mapping[Flow, Ratio], bandwidth: BytesPerSecond) -> bool:
    """Return whether a link is a valid bottleneck for all flows that it limits."""
    limited_levels = [
        flow.new_rate / flow.weight for flow in link_flows if flow.bottleneck_link == link
    ]
    if not limited_levels:
        return True
    load = sum(flow.new_rate * fraction for flow, fraction in link_flows.items())
    if load < bandwidth * _FAIRNESS_TOLERANCE:
        return False
    max_level = max(flow.new_rate / flow.weight for flow in link_flows)
    return min(limited_levels) >= max_level * _FAIRNESS_TOLERANCE
