"""Flows by the thousand, and jobs on thousands of links, in arrays.

What changes in one instant is solved in a few calls of NumPy, for all whom shared links
connect to it. A job that has its links to itself needs no solution.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.few_flows import SAME_TIME, Flow, OnEnd, routes_of
from rehearsal.simulator.engines.network.jobs import Jobs, connected, limited_rates, subset
from rehearsal.simulator.engines.network.uncontended import UncontendedJob, UncontendedJobs
from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers, sums
from rehearsal.topologies.units import BytesPerSecond, Count, SecondsPerByte

MOST_HOPS = 2500  # links of flows that meet, and are still in plain numbers


class ManyFlows:
    """Flows on links that none of `FewFlows` is on.

    Fields:
        solved: flows whose rates were computed, summed over all changes [1].
        num_hops: links of all flows, each as often as flows cross it [1].
    """

    def __init__(
        self,
        clock: Clock,
        bandwidth: Floats,
        say_demand: Callable[[], None],
        start_few: Callable[[Flow], None],
    ) -> None:
        """Begin with idle links.

        Args:
            clock: a SimPy environment, or what looks like one.
            bandwidth: of every link [B/s].
            say_demand: called whenever rates have changed.
            start_few: goes on with a flow in plain numbers.
        """
        self.clock = clock
        self.bandwidth = bandwidth
        self.solved = 0
        self._jobs = Jobs()
        self._batches: dict[int, _Batch] = {}
        self._next_owner = 0
        self._uncontended = UncontendedJobs(len(bandwidth))
        self.num_hops = 0
        self._users = np.zeros(len(bandwidth), np.int64)  # flows on each link
        self._carried = np.zeros(len(bandwidth))
        self._changed: Booleans = np.zeros(len(bandwidth), bool)
        self._say_demand, self._start_few = say_demand, start_few
        self._is_waiting = False  # for the solution of this instant
        self._alarm = 0  # the timer that counts; older ones are ignored

    def is_on(self, links: Integers | Sequence[int]) -> bool:
        """Whether any flow is on some of these links."""
        return self.num_hops > 0 and bool(self._users.take(links).any())

    def start(
        self,
        flows: Flows,
        sizes: Floats,
        on_end: OnEnd,
        *,
        limit: BytesPerSecond | Floats = np.inf,
        work: SecondsPerByte | Floats = 0.0,
    ) -> None:
        """Start flows in this instant; see `FluidNetwork.start_flows`."""
        for number in self._uncontended.met_by(flows.link):
            self._join(number)
        self._use(flows.link)
        owner = self._next_owner
        self._next_owner += 1
        self._batches[owner] = _Batch(len(sizes), on_end)
        self._jobs.add(flows, sizes, limit, self.clock.now, owner, work=work)
        self._change(flows.link)

    def start_alone(self, job: UncontendedJob) -> None:
        """Begin a job on links that nobody uses; its end is known."""
        self._use(job.link)
        timer = self.clock.timeout(job.end - job.since, self._uncontended.add(job))
        timer.callbacks.append(self._finish_uncontended)
        self._say_demand()

    def take(self, flows: Sequence[Flow]) -> None:
        """Go on with flows that were in plain numbers."""
        told: dict[OnEnd, list[Flow]] = {}
        for flow in flows:
            told.setdefault(flow.on_end, []).append(flow)
        for on_end, mine in told.items():
            routes = [flow.route for flow in mine]
            self.start(
                Flows(
                    np.cumsum([0, *(len(route.links) for route in routes)]),
                    np.concatenate([route.links for route in routes]),
                    np.array([share for route in routes for _, share in route.hops]),
                    np.array([flow.weight for flow in mine]),
                ),
                np.array([flow.size for flow in mine]),
                partial(_tell, on_end, np.array([flow.place for flow in mine])),
                limit=np.array([route.most for route in routes]),
                work=np.array([flow.work for flow in mine]),
            )

    def release(self, links: Sequence[int]) -> list[Flow]:
        """Stop whoever is connected to some links, and return them in plain numbers.

        If they are too many for that they go on, and nobody is returned.

        Args:
            links: some of them in use.
        """
        for number in self._uncontended.met_by(np.array(links)):
            self._join(number)
        is_reached = np.zeros(len(self.bandwidth), bool)
        is_reached[list(links)] = True
        jobs = self._jobs
        is_mine = connected(jobs.flows, is_reached)
        if np.diff(jobs.flows.start)[is_mine].sum() > MOST_HOPS:
            return []
        return self._stop(is_mine)

    def rates(self) -> list[BytesPerSecond]:
        """Rate of every flow that may share [B/s]."""
        rates: list[float] = self._jobs.rate.tolist()
        return rates

    def carried(self) -> Floats:
        """Bytes that every link has carried until now [B]."""
        jobs, now = self._jobs, self.clock.now
        total = self._carried + jobs.loads(jobs.moved(now), len(self.bandwidth))
        self._uncontended.add_carried(total, now)
        return total

    def demand(self) -> Count:
        """Number of processors that all flows keep busy at their rates [1]."""
        return self._jobs.demand() + self._uncontended.demand()

    def _use(self, links: Integers) -> None:
        """Note that flows have come to links, which may be named more than once."""
        np.add.at(self._users, links, 1)
        self.num_hops += len(links)

    def _leave(self, links: Integers) -> None:
        """Note that flows have gone from links."""
        np.subtract.at(self._users, links, 1)
        self.num_hops -= len(links)

    def _stop(self, is_mine: Booleans) -> list[Flow]:
        """Forget some flows, and return them in plain numbers."""
        jobs = self._jobs
        moved = jobs.moved(self.clock.now)[is_mine]
        stopped = self._plain(np.flatnonzero(is_mine), moved)
        for owner in jobs.owner[is_mine].tolist():
            self._leave_batch(owner, 1)
        self._forget(is_mine, moved)
        self._set_alarm()
        return stopped

    def _plain(self, which: Integers, moved: Floats) -> list[Flow]:
        """What is left of some flows, in plain numbers."""
        jobs = self._jobs
        flows = subset(jobs.flows, which)
        columns = (
            jobs.size[which] - moved,
            jobs.owner[which],
            jobs.place[which],
            flows.weight,
            jobs.work[which],
        )
        return [
            Flow(route, size, self._batches[owner].on_end, place=place, weight=weight, work=work)
            for route, size, owner, place, weight, work in zip(
                routes_of(flows, self.bandwidth, jobs.limit[which]),
                *(column.tolist() for column in columns),
                strict=True,
            )
        ]

    def _finish_uncontended(self, timer: Any) -> None:
        """End a job that met nobody."""
        job = self._uncontended.take(timer.value)
        if job is not None:
            self._leave(job.link)
            self._carried[job.link] += job.share * job.size
            self._say_demand()
            job.done.succeed(self.clock.now)

    def _join(self, number: int) -> None:
        """Let an uncontended job share its links, with what is left of it."""
        job = self._uncontended.take(number)
        assert job is not None, "it was under way"
        moved = job.size * min(job.moved(self.clock.now), 1.0)
        self._leave(job.link)
        self._carried[job.link] += job.share * moved
        if moved == job.size:
            job.done.succeed(self.clock.now)
            return
        left = np.array([job.size - moved])
        finish = partial(succeed, job.done, self.clock)
        self.start(job.flow, left, finish, limit=job.limit, work=job.work)

    def _change(self, links: Integers) -> None:
        """Mark links; all changes of this instant are solved together."""
        self._changed[links] = True
        if not self._is_waiting:
            self._is_waiting = True
            self.clock.timeout(0.0).callbacks.append(self._solve)

    def _solve(self, _: Any) -> None:
        """Give new rates to all jobs that are connected to what changed."""
        self._is_waiting = False
        jobs = self._jobs
        if len(jobs):
            affected = np.flatnonzero(connected(jobs.flows, self._changed))
            if len(affected):
                is_all = len(affected) == len(jobs)
                flows = jobs.flows if is_all else subset(jobs.flows, affected)
                self.solved += len(affected)
                rates = limited_rates(flows, jobs.limit[affected], self.bandwidth)
                jobs.set_rates(affected, rates, self.clock.now)
        self._changed[:] = False
        self._set_alarm()
        self._say_demand()

    def _set_alarm(self) -> None:
        """Wake up when the next job ends; earlier alarms no longer count."""
        self._alarm += 1
        first = float(self._jobs.ends().min(initial=np.inf))
        if first < np.inf:
            timer = self.clock.timeout(max(first - self.clock.now, 0.0), self._alarm)
            timer.callbacks.append(self._finish)

    def _finish(self, timer: Any) -> None:
        if timer.value != self._alarm:
            return
        jobs, ends = self._jobs, self._jobs.ends()
        is_over = ends <= max(self.clock.now * (1.0 + SAME_TIME), ends.min())
        owner, place = jobs.owner[is_over], jobs.place[is_over]
        links = self._forget(is_over, jobs.size[is_over])
        if 0 < len(jobs.flows.link) <= MOST_HOPS:
            for flow in self._stop(np.ones(len(jobs), bool)):
                self._start_few(flow)
        # The solution comes after the calls and their events, so that what those
        # start is part of it.
        self._is_waiting = True
        for batch in dict.fromkeys(owner.tolist()):
            mine = place[owner == batch]
            self._leave_batch(batch, len(mine)).on_end(mine)
        self._is_waiting = False
        self._change(links)

    def _leave_batch(self, owner: int, places: int) -> _Batch:
        """Take some flows out of their batch, which is forgotten with the last."""
        batch = self._batches[owner]
        batch.left -= places
        if not batch.left:
            del self._batches[owner]
        return batch

    def _forget(self, is_over: Booleans, moved: Floats) -> Integers:
        """Count the bytes of some jobs, drop them, and return their links."""
        flows = subset(self._jobs.flows, np.flatnonzero(is_over))
        hop_bytes = np.repeat(moved, np.diff(flows.start)) * flows.share
        self._carried += sums(flows.link, hop_bytes, len(self._carried))
        self._leave(flows.link)
        self._jobs.remove(is_over)
        return flows.link


@dataclass(slots=True, eq=False)
class _Batch:
    """Flows that started together: how many are left, and who is told of ends."""

    left: int
    on_end: OnEnd


def _tell(on_end: OnEnd, places: Integers, which: Integers) -> None:
    """Tell of the ends of flows that had other places before."""
    on_end(places[which])


def succeed(done: Any, clock: Clock, _: Any) -> None:
    """Trigger the event of a job that is over."""
    done.succeed(clock.now)
