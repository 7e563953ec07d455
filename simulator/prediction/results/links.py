"""Per-link traffic of a step on a network topology, and notes on approximated messages.

This module needs NumPy, so it is imported only if the plan has a topology.

Limits: byte counts exclude background traffic.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.mapping.workload_routing import RoutedWorkload
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.traffic import total_link_bytes
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.units import Bytes, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.prediction import Prediction

# As a fraction of the step. Flows differ from their messages only while they share links, so a
# smaller contention delay cannot hide a significant error.
_MIN_REPORTED_DELAY: Ratio = 0.01


class LinkUsage(NamedTuple):
    """The bytes on one link during a step, and their fraction of its capacity."""

    name: str
    bytes: Bytes
    utilization: Ratio


def compute_link_bytes(result: Prediction) -> FloatArray:
    """Return the bytes that a step sends over every link, in the router's order."""
    bytes_per_link: FloatArray = result.known_from.extrapolate_totals(_sum_link_bytes)[""]
    return bytes_per_link


def _sum_link_bytes(job: Job, _: Timeline) -> dict[str, FloatArray]:
    """Return a job's bytes per link, in the one-key dict that `extrapolate_totals` needs."""
    assert job.routed is not None, "only results on a graph have a network"
    traffic = job.routed.traffic
    calls = Counter(traffic[op.sequence] for op in job.workload.ops if op.sequence in traffic)
    if not calls:
        return {"": np.zeros(len(job.routed.builder.router.bandwidth))}
    return {"": total_link_bytes(list(calls.items()))}


def utilization(result: Prediction) -> FloatArray:
    """Return bytes ÷ (bandwidth · step time) for every link."""
    bandwidth = get_routed_workload(result).builder.router.bandwidth
    return compute_link_bytes(result) / (bandwidth * result.step_time_s)


def busiest_links(result: Prediction, count: int) -> list[LinkUsage]:
    """Return the `count` most utilized links of a prediction, busiest first."""
    router = get_routed_workload(result).builder.router
    return rank_links_by_utilization(router, compute_link_bytes(result), result.step_time_s, count)


def rank_links_by_utilization(
    router: Router, bytes_per_link: FloatArray, duration: Seconds, count: int
) -> list[LinkUsage]:
    """Return up to `count` links that carry traffic, busiest first."""
    link_utilization = bytes_per_link / (router.bandwidth * (duration or np.inf))
    order = np.argsort(-link_utilization, kind="stable")[:count]
    return [
        LinkUsage(
            router.link_name(int(link)), float(bytes_per_link[link]), float(link_utilization[link])
        )
        for link in order
        if link_utilization[link] > 0
    ]


def to_json(result: Prediction) -> dict[str, Any]:
    """Return the network section of a result's JSON, in SI base units."""
    builder = get_routed_workload(result).builder
    return network_json(builder, list_approximations(result), busiest_links(result, 8))


def network_json(
    builder: TrafficBuilder, approximations: list[str], links: Iterable[LinkUsage]
) -> dict[str, Any]:
    """Return the ring orders, busiest links and approximations as JSON data."""
    return {
        "ring_orders": [list(order.hosts) for order in builder.ring_planner.orders.values()],
        "busiest_links": [link._asdict() for link in links],
        "approximate": approximations,
    }


def list_approximations(result: Prediction) -> list[str]:
    """Describe where a step was not simulated message by message."""
    if result.is_expanded:
        return []
    return _flow_sharing_notes(result) + [
        describe_approximation(f"{kind.description}, algorithm {kind.algorithm}", traffic)
        for kind, traffic in get_routed_workload(result).builder.traffic_by_collective.items()
        if not traffic.is_exact
    ]


def _flow_sharing_notes(result: Prediction) -> list[str]:
    """Return a report note if contending collectives were simplified to continuous flows."""
    if result.engine != "event":
        return []
    routed = get_routed_workload(result)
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
    job, timeline = result.known_from.longer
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


def get_routed_workload(result: Prediction) -> RoutedWorkload:
    """Return the routed messages of a prediction that was made on a network topology."""
    routed = result.routed
    assert routed is not None, "only results on a graph have a network"
    return routed
