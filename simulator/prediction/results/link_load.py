"""Per-link traffic of a step on a network topology, and notes on approximated messages.

This module needs NumPy, so it is imported only if the plan has a topology.

Limits: byte counts exclude background traffic.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.network.traffic import total_link_bytes
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.workload_routing import RoutedWorkload
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws
from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Bytes, Ratio, Seconds

# As a fraction of the step. Flows differ from their messages only while they share links, so a
# smaller contention delay cannot hide a significant error.
_MIN_REPORTED_DELAY: Ratio = 0.01


class LinkUsage(NamedTuple):
    """The bytes on one link during a step, and their fraction of its capacity."""

    name: str
    bytes: Bytes
    utilization: Ratio


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class LinkLoad:
    """The bytes that a step or a collective puts on each link of a network topology.

    Fields:
        link_bytes: Bytes on every link, in the router's order.
        approximations: What was not simulated exactly, and why.
        hash_draws: The seeds among which a benchmark chose its ECMP hash.
    """

    builder: TrafficBuilder
    link_bytes: FloatArray
    approximations: tuple[str, ...]
    hash_draws: Draws = NO_DRAWS

    def utilization(self, time: Seconds) -> FloatArray:
        """Return bytes / (bandwidth · time) of every link for traffic that takes `time`."""
        return self.link_bytes / (self.builder.router.bandwidth * (time or np.inf))

    def busiest(self, time: Seconds, count: int) -> list[LinkUsage]:
        """Return up to `count` links that carry traffic, busiest first."""
        router = self.builder.router
        utilization = self.utilization(time)
        return [
            LinkUsage(
                router.link_name(link), float(self.link_bytes[link]), float(utilization[link])
            )
            for link in np.argsort(-utilization, kind="stable")[:count].tolist()
            if utilization[link] > 0
        ]

    def to_json(self, time: Seconds) -> dict[str, Any]:
        """Return the ring orders, busiest links and approximations as JSON data in SI units."""
        orders = self.builder.ring_planner.orders
        return {
            "ring_orders": [list(order.hosts) for order in orders.values()],
            "busiest_links": [link._asdict() for link in self.busiest(time, 8)],
            "approximate": list(self.approximations),
        }


def measure_link_load(step: StepExtrapolation, engine: str, *, is_expanded: bool) -> LinkLoad:
    """Return the load that a step puts on the links of its network topology."""
    job, timeline = step.longer
    builder = get_routed_workload(job).builder
    approximations = []
    if not is_expanded:
        if engine == "event":
            approximations += _flow_sharing_notes(job, timeline)
        approximations += [
            describe_approximation(f"{kind.description}, algorithm {kind.algorithm}", traffic)
            for kind, traffic in builder.traffic_by_collective.items()
            if not traffic.is_exact
        ]
    link_bytes = compute_link_bytes(step)
    return LinkLoad(builder=builder, link_bytes=link_bytes, approximations=tuple(approximations))


def compute_link_bytes(step: StepExtrapolation) -> FloatArray:
    """Return the bytes that a step sends over every link, in the router's order."""
    bytes_per_link: FloatArray = step.extrapolate_totals(_sum_link_bytes)[""]
    return bytes_per_link


def _sum_link_bytes(job: Job, _: Timeline) -> dict[str, FloatArray]:
    """Return a job's bytes per link, in the one-key dict that `extrapolate_totals` needs."""
    routed = get_routed_workload(job)
    calls = routed.count_calls()
    if not calls:
        return {"": np.zeros(len(routed.builder.router.bandwidth))}
    return {"": total_link_bytes(list(calls.items()))}


def _flow_sharing_notes(job: Job, timeline: Timeline) -> list[str]:
    """Return a report note if contending collectives were simplified to continuous flows."""
    routed = get_routed_workload(job)
    traffic = routed.traffic
    hint = "`--expand` simulates every message"
    if any(collective_traffic.form == "whole" for collective_traffic in traffic.values()):
        method = "each collective is timed alone, then shares links as one flow"
        if any(routed.messages[sequence].num_calls > 1 for sequence in traffic):
            method += ", merged with those of equal layers"
        return [f"{method}; {hint}"]
    if not any(
        collective_traffic.is_sequential() and collective_traffic.rounds.num_messages > 1
        for collective_traffic in traffic.values()
    ):
        return []
    delays: dict[int, Seconds] = defaultdict(float)
    for span in timeline.spans:
        if span.op.sequence in traffic:
            uncontended_time = float(job.timings[span.op.sequence].comm_time)
            delays[span.rank] += max(span.communication - uncontended_time, 0.0)
    if max(delays.values()) < _MIN_REPORTED_DELAY * timeline.step_time:
        return []
    return [f"contending collectives share links as flows of equal messages; {hint}"]


def describe_approximation(collective: str, traffic: Traffic) -> str:
    """Describe how an approximated collective was timed.

    Args:
        collective: A description such as `all-reduce of 1 GB over 512 ranks by tree`.
    """
    num_messages = traffic.rounds.num_messages
    return f"{collective}: {num_messages:,} messages, timed with a barrier after each round"


def get_routed_workload(job: Job) -> RoutedWorkload:
    """Return the routed messages of a job that runs on a network topology."""
    assert job.routed is not None, "only jobs on a graph have a network"
    return job.routed
