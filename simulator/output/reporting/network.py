"""The report's network section: topology, ring order and busiest links.

Loaded only for results on a graph, whose figures are NumPy's.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import RingOrder
from rehearsal.simulator.planning.tables.cluster import BackgroundSection
from rehearsal.simulator.prediction.results.links import (
    BusyLink,
    approximate_of,
    busiest,
    routed_workload,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import format_quantity

_MOST_HOSTS = 16
_MOST_APPROXIMATE = 4
_MOST_DESCRIBED = 512  # devices; figures of large graphs take seconds


def network_text(result: Prediction) -> str:
    """Report on the network."""
    builder = routed_workload(result).builder
    lines = network_lines(builder, approximate_of(result), busiest(result, 3))
    others = [_others(one) for one in result.job.plan.cluster.background]
    if others:
        lines = chain(lines, [f"  background traffic (not counted above): {'; '.join(others)}"])
    return "\n".join(f"  {line}" for line in lines)


def _others(section: BackgroundSection) -> str:
    """Cross traffic in words."""
    if section.plan is not None:
        return f"{Path(section.plan).name} starting at node {section.first_node}"
    ends = f"node {section.from_} → node {section.to}"
    if section.rate is not None:
        return f"{ends} at {format_quantity(section.rate, 'B/s')}"
    assert section.size is not None
    assert section.period is not None
    size, period = (format_quantity(section.size, "B"), format_quantity(section.period, "s"))
    return f"{ends}, {size} every {period}"


def network_lines(
    builder: TrafficBuilder, approximate: list[str], links: Iterable[BusyLink]
) -> Iterator[str]:
    """Lines of the report on a network and its traffic.

    Args:
        builder: that carried it.
        approximate: what is not exact, and why.
        links: first the busiest.
    """
    router = builder.router
    if router.num_endpoints <= _MOST_DESCRIBED:
        first, *others = router.describe().splitlines()
        yield f"network: {first}"
        yield from (f"  {line}" for line in others)
    else:
        yield f"network: {router.num_endpoints:,} endpoints"
    orders = list(builder.rings.orders.values())
    if orders:
        yield f"  ring order of nodes: {_shown(orders[0].hosts)}{_gain(orders[0])}"
    for link in links:
        carried = format_quantity(link.bytes, "B")
        yield f"  {link.name:<25}{carried:>9}{link.utilization:>8.1%} utilization"
    for text in approximate[:_MOST_APPROXIMATE]:
        yield f"  approximate: {text}"
    if len(approximate) > _MOST_APPROXIMATE:
        yield f"  approximate: {len(approximate) - _MOST_APPROXIMATE} more"


def _shown(hosts: tuple[int, ...]) -> str:
    text = "-".join(map(str, hosts[:_MOST_HOSTS]))
    return text if len(hosts) <= _MOST_HOSTS else f"{text}-…"


def _gain(order: RingOrder) -> str:
    gain = order.given_load / order.load if order.load else 1.0
    return f"; rank order would put {gain:.3g}x the load on the busiest link" * (gain > 1.001)
