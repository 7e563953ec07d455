"""What a step puts on the links of its network, and how exactly that is known.

Loaded only for results on a graph; all of this is NumPy.

Limits: bytes are those of the step itself, without what others send over the links.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.routing import RoutedWorkload
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.traffic import total_bytes
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.graphs.arrays import Floats
from rehearsal.topologies.units import Bytes, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.prediction import Prediction

# Of a step. Flows differ from their messages only while they share links, so a smaller
# delay from sharing leaves no room for an error worth naming.
_NOTABLE_DELAY: Ratio = 0.01


class BusyLink(NamedTuple):
    """A link and what the step does to it.

    Fields:
        name: its ends.
        bytes: that it carries in the step [B].
        utilization: bytes ÷ (bandwidth · step time) [1].
    """

    name: str
    bytes: Bytes
    utilization: Ratio


def link_bytes(result: Prediction) -> Floats:
    """Bytes that a step puts on every link, in the order of the router."""
    carried: Floats = result.known_from.total(_carried)[""]
    return carried


def _carried(job: Job, _: Timeline) -> dict[str, Floats]:
    """Bytes that a job puts on every link, as a sum of one name."""
    assert job.routed is not None, "only results on a graph have a network"
    traffic = job.routed.traffic
    calls = Counter(traffic[op.body] for op in job.workload.ops if op.body in traffic)
    if not calls:
        return {"": np.zeros(len(job.routed.builder.router.bandwidth))}
    return {"": total_bytes(list(calls.items()))}


def utilization(result: Prediction) -> Floats:
    """Bytes ÷ (bandwidth · step time) of every link [1]."""
    bandwidth = routed_workload(result).builder.router.bandwidth
    return link_bytes(result) / (bandwidth * result.step_time_s)


def busiest(result: Prediction, count: int) -> list[BusyLink]:
    """Links that are used most, first the busiest."""
    router = routed_workload(result).builder.router
    return busiest_of(router, link_bytes(result), result.step_time_s, count)


def busiest_of(router: Router, carried: Floats, time: Seconds, count: int) -> list[BusyLink]:
    """Links that are used most, first the busiest.

    Args:
        router: of the network.
        carried: bytes on every link [B].
        time: in which they cross it [s].
        count: of links, at most [1].
    """
    used = carried / (router.bandwidth * (time or np.inf))
    order = np.argsort(-used, kind="stable")[:count]
    return [
        BusyLink(router.link_name(int(link)), float(carried[link]), float(used[link]))
        for link in order
        if used[link] > 0
    ]


def to_json(result: Prediction) -> dict[str, Any]:
    """Plain data, every number in SI base units."""
    builder = routed_workload(result).builder
    return network_json(builder, approximate_of(result), busiest(result, 8))


def network_json(
    builder: TrafficBuilder, approximate: list[str], links: Iterable[BusyLink]
) -> dict[str, Any]:
    """Plain data on a network and what it carried.

    Args:
        builder: that carried it.
        approximate: what is not exact, and why.
        links: first the busiest.
    """
    return {
        "ring_orders": [list(order.hosts) for order in builder.rings.orders.values()],
        "busiest_links": [link._asdict() for link in links],
        "approximate": approximate,
    }


def approximate_of(result: Prediction) -> list[str]:
    """Where a step was not simulated message by message, and may differ from that."""
    if result.is_expanded:
        return []
    return _shared_as_flows(result) + [
        approximation(f"{kind.described}, algorithm {kind.algorithm}", traffic)
        for kind, traffic in routed_workload(result).builder.chosen.items()
        if not traffic.is_exact
    ]


def _shared_as_flows(result: Prediction) -> list[str]:
    """A note if collectives contended for links as flows, not as their messages."""
    if result.engine != "event":
        return []
    routed = routed_workload(result)
    traffic = routed.traffic
    check = "`--expand` simulates every message"
    if any(each.form == "whole" for each in traffic.values()):
        how = "each collective is timed alone, then shares links as one flow"
        if any(routed.sent[body].calls > 1 for body in traffic):
            how += ", merged with those of equal layers"
        return [f"{how}; {check}"]
    if not any(t.is_in_turn() and t.rounds.num_messages > 1 for t in traffic.values()):
        return []
    job, timeline = result.known_from.one_more
    delays: dict[int, Seconds] = defaultdict(float)
    for span in timeline.spans:
        if span.op.body in traffic:
            alone = float(job.prices[span.op.body].communication)
            delays[span.rank] += max(span.communication - alone, 0.0)
    if max(delays.values()) < _NOTABLE_DELAY * timeline.step_time:
        return []
    return [f"contending collectives share links as flows of equal messages; {check}"]


def approximation(collective: str, traffic: Traffic) -> str:
    """Method by which a collective that is not exact was timed.

    Args:
        collective: in words, such as `all-reduce of 1 GB over 512 ranks by tree`.
        traffic: of it, timed round by round.
    """
    number = traffic.rounds.num_messages
    return f"{collective}: {number:,} messages, timed with a barrier after each round"


def routed_workload(result: Prediction) -> RoutedWorkload:
    """Routed messages of a result on a graph."""
    routed = result.routed
    assert routed is not None, "only results on a graph have a network"
    return routed
