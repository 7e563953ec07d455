"""A NumPy solver of max-min fair rates, for thousands of flows or links.

When flows start or end, it recomputes at once the rates of all flows connected to them through
shared links. A flow that is alone on its links needs no solving.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import (
    FlowTable,
    capped_fair_rates,
    connected_flows,
    select_flows,
)
from rehearsal.simulator.engines.network.scalar_solver import (
    TIME_TOLERANCE,
    Flow,
    OnEnd,
    build_flow_routes,
)
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, segment_sum
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, SecondsPerByte

MAX_SCALAR_SOLVER_HOPS = 2500  # connected flows with more hops stay in arrays


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class UncontendedFlow:
    """A flow that is alone on its links, so that its end is known and needs only one timer.

    Most messages of a step are such flows. They become ordinary flows if another joins their links.

    Fields:
        size, max_rate: Bytes and rate limit on its busiest link.
        start, end: Times of its transfer if it stays alone.
        done: Event that triggers at its end.
    """

    flow: Flows
    size: Bytes
    max_rate: BytesPerSecond
    start: Seconds
    end: Seconds
    done: Any
    cpu_per_byte: SecondsPerByte = 0.0

    @property
    def link(self) -> IntArray:
        """The indices of the links that the flow crosses."""
        return self.flow.link

    @property
    def fraction(self) -> FloatArray:
        """The bytes on each link relative to the busiest link."""
        return self.flow.fraction

    @property
    def cpu_demand(self) -> Count:
        """The number of CPU cores that the flow keeps busy."""
        return float(self.cpu_per_byte * self.size * self.fraction.sum() / (self.end - self.start))

    def progress(self, now: Seconds) -> Ratio:
        """Return the fraction of the flow's bytes that has been sent by `now`."""
        return (now - self.start) / (self.end - self.start)


class UncontendedFlows:
    """The active uncontended flows, indexed by link."""

    def __init__(self, num_links: int) -> None:
        self._flows: dict[int, UncontendedFlow] = {}
        self._next_id = 0
        self._flow_by_link = np.full(num_links, -1)

    def add(self, flow: UncontendedFlow) -> int:
        """Register a flow on its links and return its id."""
        flow_id = self._next_id
        self._next_id = self._next_id + 1
        self._flows[flow_id] = flow
        self._flow_by_link[flow.link] = flow_id
        return flow_id

    def pop(self, flow_id: int) -> UncontendedFlow | None:
        """Remove and return a flow; None if it has become contended in the meantime."""
        flow = self._flows.pop(flow_id, None)
        if flow is not None:
            self._flow_by_link[flow.link] = -1
        return flow

    def ids_on_links(self, links: IntArray) -> list[int]:
        """Return the ids of the flows on any of these links."""
        if not self._flows:
            return []
        link_owners = np.unique(self._flow_by_link[links])
        flow_ids: list[int] = link_owners[link_owners >= 0].tolist()
        return flow_ids

    def cpu_demand(self) -> Count:
        """Return the number of CPU cores that the flows keep busy."""
        return sum(flow.cpu_demand for flow in self._flows.values() if flow.cpu_per_byte)

    def add_bytes_carried(self, total: FloatArray, now: Seconds) -> None:
        """Add the bytes that these flows have put on each link so far to `total`."""
        for flow in self._flows.values():
            total[flow.link] += flow.fraction * flow.size * flow.progress(now)


class VectorSolver:
    """Simulates network flows in NumPy arrays, where many of them share links.

    Fields:
        num_solved: Number of flow rates computed, summed over all changes.
        num_hops: Total number of links of all flows.
    """

    def __init__(
        self,
        clock: Clock,
        bandwidth: FloatArray,
        report_cpu_demand: Callable[[], None],
        start_scalar: Callable[[Flow], None],
    ) -> None:
        """Start with idle links.

        Args:
            report_cpu_demand: Called whenever rates have changed.
            start_scalar: Hands a flow over to the scalar solver.
        """
        self.clock = clock
        self.bandwidth = bandwidth
        self.num_solved = 0
        self._table = FlowTable()
        self._batches: dict[int, _FlowBatch] = {}
        self._next_batch_id = 0
        self._uncontended = UncontendedFlows(len(bandwidth))
        self.num_hops = 0
        self._flows_per_link = np.zeros(len(bandwidth), np.int64)
        self._finished_bytes = np.zeros(len(bandwidth))
        self._is_link_changed: BoolArray = np.zeros(len(bandwidth), bool)
        self._report_cpu_demand = report_cpu_demand
        self._start_scalar = start_scalar
        self._is_solve_pending = False
        self._timer_id = 0  # timers with older ids are ignored

    def uses_any(self, links: IntArray | Sequence[int]) -> bool:
        """Return whether any flow is on one of these links."""
        return self.num_hops > 0 and bool(self._flows_per_link.take(links).any())

    def start(
        self,
        flows: Flows,
        sizes: FloatArray,
        on_end: OnEnd,
        *,
        max_rate: BytesPerSecond | FloatArray = np.inf,
        cpu_per_byte: SecondsPerByte | FloatArray = 0.0,
    ) -> None:
        """Start a batch of flows now; see `FluidNetwork.start_flows`."""
        for flow_id in self._uncontended.ids_on_links(flows.link):
            self._make_contended(flow_id)
        self._occupy_links(flows.link)
        batch_id = self._next_batch_id
        self._next_batch_id += 1
        self._batches[batch_id] = _FlowBatch(len(sizes), on_end)
        self._table.add(flows, sizes, max_rate, self.clock.now, batch_id, cpu_per_byte=cpu_per_byte)
        self._mark_changed(flows.link)

    def start_uncontended(self, flow: UncontendedFlow) -> None:
        """Start a flow on idle links, whose end time is known."""
        self._occupy_links(flow.link)
        timer = self.clock.timeout(flow.end - flow.start, self._uncontended.add(flow))
        timer.callbacks.append(self._finish_uncontended)
        self._report_cpu_demand()

    def adopt(self, flows: Sequence[Flow]) -> None:
        """Take over flows from the scalar solver."""
        # `start` takes one callback for all its flows, and reports them by their position in the
        # call.
        flows_by_callback: dict[OnEnd, list[Flow]] = {}
        for flow in flows:
            flows_by_callback.setdefault(flow.on_end, []).append(flow)
        for on_end, batch in flows_by_callback.items():
            routes = [flow.route for flow in batch]
            self.start(
                Flows(
                    np.cumsum([0, *(len(route.links) for route in routes)]),
                    np.concatenate([route.links for route in routes]),
                    np.array([fraction for route in routes for _, fraction in route.hops]),
                    np.array([flow.weight for flow in batch]),
                ),
                np.array([flow.size for flow in batch]),
                partial(_notify_remapped, on_end, np.array([flow.index for flow in batch])),
                max_rate=np.array([route.max_rate for route in routes]),
                cpu_per_byte=np.array([flow.cpu_per_byte for flow in batch]),
            )

    def release(self, links: Sequence[int]) -> list[Flow]:
        """Remove the flows connected to `links` and return them as `Flow` objects.

        If they have too many hops, they stay and the result is empty.
        """
        for flow_id in self._uncontended.ids_on_links(np.array(links)):
            self._make_contended(flow_id)
        is_reached = np.zeros(len(self.bandwidth), bool)
        is_reached[list(links)] = True
        flow_table = self._table
        is_selected = connected_flows(flow_table.flows, is_reached)
        if np.diff(flow_table.flows.offsets)[is_selected].sum() > MAX_SCALAR_SOLVER_HOPS:
            return []
        return self._extract(is_selected)

    def rates(self) -> list[BytesPerSecond]:
        """Return the rate of every flow, except the uncontended ones."""
        rates: list[float] = self._table.rate.tolist()
        return rates

    def bytes_carried(self) -> FloatArray:
        """Return the bytes that each link has carried so far."""
        flow_table = self._table
        now = self.clock.now
        total = self._finished_bytes + flow_table.sum_by_link(
            flow_table.bytes_sent(now), len(self.bandwidth)
        )
        self._uncontended.add_bytes_carried(total, now)
        return total

    def cpu_demand(self) -> Count:
        """Return the number of CPU cores that the flows keep busy."""
        return self._table.cpu_demand() + self._uncontended.cpu_demand()

    def _occupy_links(self, links: IntArray) -> None:
        """Count new flows on `links`, which may contain duplicates."""
        # `+=` on a fancy index would count a repeated link only once.
        np.add.at(self._flows_per_link, links, 1)
        self.num_hops += len(links)

    def _vacate_links(self, links: IntArray) -> None:
        np.subtract.at(self._flows_per_link, links, 1)
        self.num_hops -= len(links)

    def _extract(self, is_selected: BoolArray) -> list[Flow]:
        """Remove the selected flows from the arrays and return them as `Flow` objects."""
        flow_table = self._table
        bytes_sent = flow_table.bytes_sent(self.clock.now)[is_selected]
        scalar_flows = self._to_scalar_flows(np.flatnonzero(is_selected), bytes_sent)
        for batch_id in flow_table.batch_id[is_selected].tolist():
            self._leave_batch(batch_id, 1)
        self._remove(is_selected, bytes_sent)
        self._set_timer()
        return scalar_flows

    def _to_scalar_flows(self, indices: IntArray, bytes_sent: FloatArray) -> list[Flow]:
        """Return the unsent remainder of the flows at `indices` as `Flow` objects."""
        flow_table = self._table
        flows = select_flows(flow_table.flows, indices)
        flow_arrays = (
            flow_table.size[indices] - bytes_sent,
            flow_table.batch_id[indices],
            flow_table.batch_index[indices],
            flows.weight,
            flow_table.cpu_per_byte[indices],
        )
        return [
            Flow(
                route,
                size,
                self._batches[batch_id].on_end,
                index=index,
                weight=weight,
                cpu_per_byte=cpu_per_byte,
            )
            for route, size, batch_id, index, weight, cpu_per_byte in zip(
                build_flow_routes(flows, self.bandwidth, flow_table.max_rate[indices]),
                *(array.tolist() for array in flow_arrays),
                strict=True,
            )
        ]

    def _finish_uncontended(self, timer: Any) -> None:
        """End a flow, unless another flow has joined its links in the meantime."""
        flow = self._uncontended.pop(timer.value)
        if flow is not None:
            self._vacate_links(flow.link)
            self._finished_bytes[flow.link] += flow.fraction * flow.size
            self._report_cpu_demand()
            flow.done.succeed(self.clock.now)

    def _make_contended(self, flow_id: int) -> None:
        """Move the remainder of an uncontended flow into the flow table."""
        flow = self._uncontended.pop(flow_id)
        assert flow is not None, "only an active flow is listed on its links"
        bytes_sent = flow.size * min(flow.progress(self.clock.now), 1.0)
        self._vacate_links(flow.link)
        self._finished_bytes[flow.link] += flow.fraction * bytes_sent
        if bytes_sent == flow.size:
            flow.done.succeed(self.clock.now)
            return
        remaining_bytes = np.array([flow.size - bytes_sent])
        finish = partial(trigger_done, flow.done, self.clock)
        self.start(
            flow.flow,
            remaining_bytes,
            finish,
            max_rate=flow.max_rate,
            cpu_per_byte=flow.cpu_per_byte,
        )

    def _mark_changed(self, links: IntArray) -> None:
        """Mark links as changed; all changes of one instant are solved together."""
        self._is_link_changed[links] = True
        if not self._is_solve_pending:
            self._is_solve_pending = True
            self.clock.timeout(0.0).callbacks.append(self._solve)

    def _solve(self, _: Any) -> None:
        """Update the rates of all flows connected to a changed link."""
        self._is_solve_pending = False
        flow_table = self._table
        if len(flow_table):
            affected = np.flatnonzero(connected_flows(flow_table.flows, self._is_link_changed))
            if len(affected):
                is_all = len(affected) == len(flow_table)
                flows = flow_table.flows if is_all else select_flows(flow_table.flows, affected)
                self.num_solved += len(affected)
                rates = capped_fair_rates(flows, flow_table.max_rate[affected], self.bandwidth)
                flow_table.set_rates(affected, rates, self.clock.now)
        self._is_link_changed[:] = False
        self._set_timer()
        self._report_cpu_demand()

    def _set_timer(self) -> None:
        """Set a timer for the next flow to end, which invalidates earlier timers."""
        self._timer_id += 1
        first_end = float(self._table.end_times().min(initial=np.inf))
        if first_end < np.inf:
            timer = self.clock.timeout(max(first_end - self.clock.now, 0.0), self._timer_id)
            timer.callbacks.append(self._on_timer)

    def _on_timer(self, timer: Any) -> None:
        if timer.value != self._timer_id:
            return
        flow_table = self._table
        end_times = self._table.end_times()
        # At least the first flow ends, even if rounding made the timer fire early.
        is_finished = end_times <= max(self.clock.now * (1.0 + TIME_TOLERANCE), end_times.min())
        batch_ids = flow_table.batch_id[is_finished]
        indices = flow_table.batch_index[is_finished]
        links = self._remove(is_finished, flow_table.size[is_finished])
        # The few flows that remain are cheaper in the scalar solver.
        if 0 < len(flow_table.flows.link) <= MAX_SCALAR_SOLVER_HOPS:
            for flow in self._extract(np.ones(len(flow_table), bool)):
                self._start_scalar(flow)
        # Defer solving until after the callbacks and their events, so that it includes the flows
        # that they start.
        self._is_solve_pending = True
        for batch_id in dict.fromkeys(batch_ids.tolist()):
            batch_indices = indices[batch_ids == batch_id]
            self._leave_batch(batch_id, len(batch_indices)).on_end(batch_indices)
        self._is_solve_pending = False
        self._mark_changed(links)

    def _leave_batch(self, batch_id: int, num_flows: int) -> _FlowBatch:
        """Remove flows from their batch, and drop the batch once it is empty."""
        batch = self._batches[batch_id]
        batch.num_active -= num_flows
        if not batch.num_active:
            del self._batches[batch_id]
        return batch

    def _remove(self, is_removed: BoolArray, bytes_sent: FloatArray) -> IntArray:
        """Account for the bytes of some flows, remove them, and return their links."""
        flows = select_flows(self._table.flows, np.flatnonzero(is_removed))
        hop_bytes = np.repeat(bytes_sent, np.diff(flows.offsets)) * flows.fraction
        self._finished_bytes += segment_sum(flows.link, hop_bytes, len(self._finished_bytes))
        self._vacate_links(flows.link)
        self._table.remove(is_removed)
        return flows.link


@dataclass(slots=True, eq=False)
class _FlowBatch:
    """Flows that started together and share an end callback."""

    num_active: int
    on_end: OnEnd


def _notify_remapped(on_end: OnEnd, original_indices: IntArray, indices: IntArray) -> None:
    """Call `on_end` with the indices that the ended flows had in their previous solver."""
    on_end(original_indices[indices])


def trigger_done(done: Any, clock: Clock, _: Any) -> None:
    """Trigger a finished flow's event with the current time."""
    done.succeed(clock.now)
