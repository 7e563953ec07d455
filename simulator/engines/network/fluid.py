"""A fluid network model: continuous flows, not packets, share links at fair rates.

A flow is one message or a whole collective. It has a number of bytes on each of its links and
progresses on all in proportion. Its rate is that on its busiest link. When flows start or end,
max-min fair rates are recomputed for the flows connected to them through shared links.

Flows with little contention use `ScalarSolver`, and the rest use `VectorSolver`. A new flow joins
the solver that already has its links.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.bottleneck_links import BottleneckLinks
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import build_single_flow
from rehearsal.simulator.engines.network.scalar_solver import (
    Flow,
    FlowRoute,
    OnEnd,
    ScalarSolver,
    build_flow_routes,
)
from rehearsal.simulator.engines.network.vector_solver import (
    UncontendedFlow,
    VectorSolver,
    trigger_done,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import BytesPerSecond, Count, Seconds, SecondsPerByte

MAX_SCALAR_LINKS = 128  # per flow


class _PreparedFlow(NamedTuple):
    """A network flow, converted once for both the scalar and the vector rate solver.

    Fields:
        original: The caller's flow, kept alive because its id is the cache key.
        flow: The flow on only the links that can limit it.
        route: The flow for `ScalarSolver`; None if it has no links or too many.
    """

    original: Flows
    flow: Flows
    route: FlowRoute | None
    max_rate: BytesPerSecond


class FluidNetwork:
    """A flow-level network simulation: links, and flows that share them max-min fairly.

    Fields:
        on_cpu_demand: Called at each change with the CPU cores that flows keep busy.
    """

    def __init__(
        self, clock: Clock, bandwidth: ArrayLike, binding: BottleneckLinks | None = None
    ) -> None:
        """Start with idle links of positive `bandwidth` [B/s].

        If `binding` is given, only the possible bottlenecks that it lists are simulated.
        """
        self.clock = clock
        self.bandwidth: FloatArray = np.array(bandwidth, np.float64)
        if not np.all((self.bandwidth > 0) & np.isfinite(self.bandwidth)):
            raise ValueError("link bandwidth must be finite and above 0")
        self.on_cpu_demand: Callable[[Count], None] | None = None
        self._binding = binding
        self._prepared: dict[int, _PreparedFlow] = {}  # by id of the original flow
        self._scalar_solver = ScalarSolver(
            clock, self.bandwidth, self._report_cpu_demand, self._start_later
        )
        self._vector_solver = VectorSolver(
            clock, self.bandwidth, self._report_cpu_demand, self._scalar_solver.start
        )

    @property
    def num_solved(self) -> int:
        """The number of flow rates computed, summed over all changes."""
        return self._scalar_solver.num_solved + self._vector_solver.num_solved

    def start(  # noqa: PLR0913 - two inputs and five options
        self,
        links: ArrayLike,
        sizes: ArrayLike,
        *,
        weight: Count = 1.0,
        latency: Seconds = 0.0,
        limit: BytesPerSecond = np.inf,
        uncontended_time: Seconds = 0.0,
        cpu_per_byte: SecondsPerByte = 0.0,
    ) -> Any:
        """Start a flow and return an event that triggers with its end time.

        Args:
            links: Distinct links that it crosses. Without any, it takes only the latency.
            sizes: Bytes on each link; links with 0 bytes are ignored.
            weight: Number of messages that it represents on its busiest link.
            limit: Maximum rate on its busiest link.
            uncontended_time: Transfer time without contention; 0 if unknown.
            cpu_per_byte: CPU time per byte and link.
        """
        link = np.asarray(links, np.int64)
        size = np.asarray(sizes, np.float64)
        size = np.broadcast_to(size, link.shape)
        if not (weight > 0 and latency >= 0 and limit > 0 and np.all(size >= 0)):
            raise ValueError("weight and limit must be above 0, latency and sizes at least 0")
        flow, peak_bytes = build_single_flow(link, size, weight)
        prepared = self._prepare(flow, limit)
        return self._start(prepared, peak_bytes, latency, uncontended_time, cpu_per_byte)

    def start_cached_flow(  # noqa: PLR0913 - two inputs and four options
        self,
        flow: Flows,
        peak_bytes: FloatArray,
        *,
        latency: Seconds = 0.0,
        max_rate: BytesPerSecond = np.inf,
        uncontended_time: Seconds = 0.0,
        cpu_per_byte: SecondsPerByte = 0.0,
    ) -> Any:
        """Start a flow from `build_single_flow` that recurs, and return its end event.

        The flow is cached by identity, so `max_rate` must be the same in every call.
        """
        prepared = self._get_prepared(flow, max_rate)
        return self._start(prepared, peak_bytes, latency, uncontended_time, cpu_per_byte)

    def find_scalar_route(self, flow: Flows, max_rate: BytesPerSecond) -> FlowRoute | None:
        """Return a recurring flow's route for `start_scalar_flow`, if it has few enough links."""
        return self._get_prepared(flow, max_rate).route

    def _get_prepared(self, flow: Flows, max_rate: BytesPerSecond) -> _PreparedFlow:
        prepared = self._prepared.get(id(flow))
        if prepared is None:
            prepared = self._prepared[id(flow)] = self._prepare(flow, max_rate)
        return prepared

    def prune(self, flows: Flows) -> Flows:
        """Return the flows without the links that can never limit them."""
        return flows if self._binding is None else self._binding.prune(flows)

    def _prepare(self, original: Flows, max_rate: BytesPerSecond) -> _PreparedFlow:
        flow = self.prune(original)
        route = None
        if 0 < len(flow.link) <= MAX_SCALAR_LINKS:
            (route,) = build_flow_routes(flow, self.bandwidth, max_rate)
        return _PreparedFlow(original, flow, route, max_rate)

    def _start(
        self,
        prepared: _PreparedFlow,
        peak_bytes: FloatArray,
        latency: Seconds,
        uncontended_time: Seconds,
        cpu_per_byte: SecondsPerByte,
    ) -> Any:
        """Give a prepared flow to a solver after its latency, and return its end event."""
        done = self.clock.event()
        finish = partial(trigger_done, done, self.clock)
        size = float(peak_bytes[0])
        if prepared.route:
            weight = float(prepared.flow.weight[0])
            flow = Flow(prepared.route, size, finish, weight=weight, cpu_per_byte=cpu_per_byte)
            self.start_scalar_flow(flow, uncontended_time, latency)
            return done

        def after_latency(_: Any) -> None:
            now = self.clock.now
            link = prepared.flow.link
            if not len(link):
                finish(None)
            elif uncontended_time > 0 and not (
                self._vector_solver.uses_any(link) or self._scalar_solver.uses_any(link)
            ):
                # Alone on its links, it needs no solving unless another flow joins it.
                uncontended = UncontendedFlow(
                    flow=prepared.flow,
                    size=size,
                    max_rate=prepared.max_rate,
                    start=now,
                    end=now + uncontended_time,
                    done=done,
                    cpu_per_byte=cpu_per_byte,
                )
                self._vector_solver.start_uncontended(uncontended)
            else:
                self.start_flows(
                    prepared.flow,
                    peak_bytes,
                    finish,
                    max_rate=prepared.max_rate,
                    cpu_per_byte=cpu_per_byte,
                )

        if latency > 0:
            self.clock.timeout(latency).callbacks.append(after_latency)
        else:
            after_latency(None)
        return done

    def start_flows(
        self,
        flows: Flows,
        sizes: FloatArray,
        on_end: OnEnd,
        *,
        max_rate: BytesPerSecond = np.inf,
        cpu_per_byte: SecondsPerByte = 0.0,
    ) -> None:
        """Start a batch of flows now.

        Args:
            flows: Flows with at least one link each.
            sizes: Positive bytes of each flow; infinite for one that never ends.
            on_end: Called with the indices of the flows that end in one instant.
        """
        self._move_to_vector_solver(flows.link)
        self._vector_solver.start(
            flows, sizes, on_end, max_rate=max_rate, cpu_per_byte=cpu_per_byte
        )

    def start_scalar_flow(
        self, flow: Flow, uncontended_time: Seconds = 0.0, latency: Seconds = 0.0
    ) -> None:
        """Start an inactive `Flow` after `latency`; see `start` for the arguments."""
        if self._vector_solver.num_hops or (latency and flow.cpu_per_byte):
            self._start_in_either_solver(flow, uncontended_time, latency)
        else:
            self._scalar_solver.start(flow, uncontended_time, latency)

    def _start_in_either_solver(
        self, flow: Flow, uncontended_time: Seconds, latency: Seconds
    ) -> None:
        """Start a flow in the rate solver that holds its links, or retry after its latency."""
        links = flow.route.links
        meets_vector_flows = self._vector_solver.uses_any(links)
        if latency and (meets_vector_flows or flow.cpu_per_byte):
            self._start_later(flow, uncontended_time, latency)
        elif not meets_vector_flows:
            self._scalar_solver.start(flow, uncontended_time, latency)
        elif released := self._vector_solver.release(links):
            for scalar_flow in (*released, flow):
                self._scalar_solver.start(scalar_flow)
        else:
            self._move_to_vector_solver(np.array(links))
            self._vector_solver.adopt([flow])

    def _start_later(self, flow: Flow, uncontended_time: Seconds, latency: Seconds) -> None:
        """Start a flow after its latency, with whichever solver has its links then."""
        timer = self.clock.timeout(latency)
        timer.callbacks.append(lambda _: self.start_scalar_flow(flow, uncontended_time))

    def rates(self) -> list[BytesPerSecond]:
        """Return the rate of every active flow, except the vector solver's uncontended ones."""
        scalar_rates = [flow.rate for flow in self._scalar_solver.active_flows()]
        return scalar_rates + self._vector_solver.rates()

    def bytes_carried(self) -> FloatArray:
        """Return the bytes that each link has carried so far."""
        bytes_per_link = self._vector_solver.bytes_carried()
        self._scalar_solver.add_bytes_carried(bytes_per_link)
        return bytes_per_link

    def _move_to_vector_solver(self, links: IntArray) -> None:
        """Hand the scalar flows connected to `links` over to the vector solver."""
        if self._scalar_solver.uses_any(links):
            self._vector_solver.adopt(self._scalar_solver.release(links))

    def _report_cpu_demand(self) -> None:
        if self.on_cpu_demand is not None:
            self.on_cpu_demand(self._scalar_solver.cpu_demand() + self._vector_solver.cpu_demand())
