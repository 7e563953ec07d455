"""The fluid network: jobs that share links at max-min fair rates, on an event clock.

A job is a vector of bytes per link, a transfer or a whole collective, that progresses
on all of its links alike. Its rate is what its busiest link carries of it. Rates
change only when a job starts or ends, and only for jobs connected to it by shared
links; whatever changes at one instant is solved once. Many flows may start in one
call, and those that end in one instant are reported in one.

Flows are in plain numbers (`few_flows.py`) where few meet, and else in arrays
(`many_flows.py`). No link has both: whoever comes to a link joins those on it.

The clock is a SimPy environment, or anything with `now`, `event` and `timeout`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.binding_links import BindingLinks
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.few_flows import FewFlows, Flow, OnEnd, Route, routes_of
from rehearsal.simulator.engines.network.jobs import one_flow
from rehearsal.simulator.engines.network.many_flows import ManyFlows, succeed
from rehearsal.simulator.engines.network.uncontended import UncontendedJob
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.units import BytesPerSecond, Count, Seconds, SecondsPerByte

MOST_LINKS = 128  # of a job in plain numbers


class _Prepared(NamedTuple):
    """A flow as this network sends it.

    Fields:
        job: as it was given, which must live as long as this for its identity.
        flow: on the links that can hold it back.
        route: the same in plain numbers, if these are few.
        limit: of its rate on its busiest link [B/s].
    """

    job: Flows
    flow: Flows
    route: Route | None
    limit: BytesPerSecond


class FluidNetwork:
    """Links that jobs share; it owns the jobs under way.

    Fields:
        on_demand: told how many processors all jobs keep busy, at each change [1];
            nobody if None.
    """

    def __init__(
        self, clock: Clock, bandwidth: ArrayLike, binding: BindingLinks | None = None
    ) -> None:
        """Begin with idle links.

        Args:
            clock: of the simulation.
            bandwidth: of every link, above 0 [B/s].
            binding: which links can hold flows back, if that is known; others are left
                out of all flows, and carry nothing.
        """
        self.clock = clock
        self.bandwidth: Floats = np.array(bandwidth, np.float64)
        if not np.all((self.bandwidth > 0) & np.isfinite(self.bandwidth)):
            raise ValueError("link bandwidth must be finite and above 0")
        self.on_demand: Callable[[Count], None] | None = None
        self._binding = binding
        self._prepared: dict[int, _Prepared] = {}  # by the identity of their flows
        self._few = FewFlows(clock, self.bandwidth, self._say_demand, self._start_later)
        self._many = ManyFlows(clock, self.bandwidth, self._say_demand, self._few.start)

    @property
    def solved(self) -> int:
        """Flows whose rates were computed, summed over all changes [1]."""
        return self._few.solved + self._many.solved

    def start(  # noqa: PLR0913 - where it goes, and five options
        self,
        links: ArrayLike,
        sizes: ArrayLike,
        *,
        weight: Count = 1.0,
        latency: Seconds = 0.0,
        limit: BytesPerSecond = np.inf,
        alone: Seconds = 0.0,
        work: SecondsPerByte = 0.0,
    ) -> Any:
        """An event that triggers when a job is done, with the time as value.

        Args:
            links: that the job crosses, each once; none takes only the latency.
            sizes: bytes on each link; links with 0 do not count [B].
            weight: flows that the job stands for on its busiest link [1].
            latency: before the first byte moves [s].
            limit: of the job's rate on its busiest link [B/s].
            alone: how long it moves if it meets nobody; 0 if that is not known [s].
            work: that every byte on every link makes for processors [s/B].
        """
        link, size = np.asarray(links, np.int64), np.asarray(sizes, np.float64)
        size = np.broadcast_to(size, link.shape)
        if not (weight > 0 and latency >= 0 and limit > 0 and np.all(size >= 0)):
            raise ValueError("weight and limit must be above 0, latency and sizes at least 0")
        job, largest = one_flow(link, size, weight)
        return self._start(self._prepare(job, limit), largest, latency, alone, work)

    def start_flow(  # noqa: PLR0913 - what goes, and four options
        self,
        job: Flows,
        largest: Floats,
        *,
        latency: Seconds = 0.0,
        limit: BytesPerSecond = np.inf,
        alone: Seconds = 0.0,
        work: SecondsPerByte = 0.0,
    ) -> Any:
        """An event as of `start`, whose other arguments these are, for one flow.

        Args:
            job: of `one_flow`, as is its size, for what is sent again and again, always
                with the same limit.
            largest: bytes on its busiest link [B].
        """
        prepared = self._prepared.get(id(job))
        if prepared is None:
            prepared = self._prepare(job, limit)
            self._prepared[id(job)] = prepared
        return self._start(prepared, largest, latency, alone, work)

    def lean(self, flows: Flows) -> Flows:
        """Flows without the links that never hold them back."""
        return flows if self._binding is None else self._binding.lean(flows)

    def _prepare(self, job: Flows, limit: BytesPerSecond) -> _Prepared:
        flow, route = self.lean(job), None
        if 0 < len(flow.link) <= MOST_LINKS:
            (route,) = routes_of(flow, self.bandwidth, limit)
        return _Prepared(job, flow, route, limit)

    def _start(
        self,
        job: _Prepared,
        largest: Floats,
        latency: Seconds,
        alone: Seconds,
        work: SecondsPerByte,
    ) -> Any:
        """An event as of `start`."""
        done = self.clock.event()
        finish = partial(succeed, done, self.clock)
        size = float(largest[0])
        if job.route:
            weight = float(job.flow.weight[0])
            flow = Flow(job.route, size, finish, weight=weight, work=work)
            self.start_one(flow, alone, latency)
            return done

        def enter(_: Any) -> None:
            now, link = self.clock.now, job.flow.link
            if not len(link):
                finish(None)
            elif alone > 0 and not (self._many.is_on(link) or self._few.is_on(link)):
                uncontended = UncontendedJob(
                    flow=job.flow,
                    size=size,
                    limit=job.limit,
                    since=now,
                    end=now + alone,
                    done=done,
                    work=work,
                )
                self._many.start_alone(uncontended)
            else:
                self.start_flows(job.flow, largest, finish, limit=job.limit, work=work)

        if latency > 0:
            self.clock.timeout(latency).callbacks.append(enter)
        else:
            enter(None)
        return done

    def start_flows(
        self,
        flows: Flows,
        sizes: Floats,
        on_end: OnEnd,
        *,
        limit: BytesPerSecond = np.inf,
        work: SecondsPerByte = 0.0,
    ) -> None:
        """Start flows in this instant.

        Args:
            flows: each with at least one link.
            sizes: of each flow, above 0; infinite for one that never ends [B].
            on_end: called with the places of those that end in one instant.
            limit: of the rate of each flow [B/s].
            work: that every byte on every link makes for processors [s/B].
        """
        self._gather(flows.link)
        self._many.start(flows, sizes, on_end, limit=limit, work=work)

    def start_one(self, flow: Flow, alone: Seconds = 0.0, latency: Seconds = 0.0) -> None:
        """Start a flow that is in plain numbers.

        Args:
            flow: that stands still.
            alone: how long it moves if it meets nobody; 0 if that is not known [s].
            latency: before it begins [s].
        """
        if self._many.num_hops or (latency and flow.work):
            self._start_among(flow, alone, latency)
        else:
            self._few.start(flow, alone, latency)

    def _start_among(self, flow: Flow, alone: Seconds, latency: Seconds) -> None:
        """Start a flow where others may be in arrays, or wait for its demand."""
        links = flow.route.links
        is_met = self._many.is_on(links)
        if latency and (is_met or flow.work):
            self._start_later(flow, alone, latency)
        elif not is_met:
            self._few.start(flow, alone, latency)
        elif released := self._many.release(links):
            for each in (*released, flow):
                self._few.start(each)
        else:
            self._gather(np.array(links))
            self._many.take([flow])

    def _start_later(self, flow: Flow, alone: Seconds, latency: Seconds) -> None:
        """Start a flow when its latency is over, whoever is there then."""
        timer = self.clock.timeout(latency)
        timer.callbacks.append(lambda _: self.start_one(flow, alone))

    def rates(self) -> list[BytesPerSecond]:
        """Rate of every job that may share [B/s]."""
        return [flow.rate for flow in self._few.flows()] + self._many.rates()

    def carried(self) -> Floats:
        """Bytes that every link has carried until now [B]."""
        total = self._many.carried()
        self._few.add_carried(total)
        return total

    def _gather(self, links: Integers) -> None:
        """Put flows in arrays that are connected to some links."""
        if self._few.is_on(links):
            self._many.take(self._few.release(links))

    def _say_demand(self) -> None:
        """Report the number of processors that all jobs keep busy now."""
        if self.on_demand is not None:
            self.on_demand(self._few.demand() + self._many.demand())
