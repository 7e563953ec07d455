"""The report's network section: topology, ring order and busiest links.

This module needs NumPy, so it is imported only for results on a topology graph.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import RingOrder
from rehearsal.simulator.planning.tables.cluster import BackgroundSection
from rehearsal.simulator.prediction.results.links import (
    LinkUsage,
    busiest_links,
    get_routed_workload,
    list_approximations,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import format_quantity

_MAX_LISTED_HOSTS = 16
_MAX_APPROXIMATION_NOTES = 4
_MAX_DESCRIBED_ENDPOINTS = 512  # the statistics of larger graphs take seconds


def format_network(result: Prediction) -> str:
    """Format the network section of a prediction."""
    builder = get_routed_workload(result).builder
    lines = iter_network_lines(builder, list_approximations(result), busiest_links(result, 3))
    background = [_describe_background(section) for section in result.job.plan.cluster.background]
    if background:
        lines = chain(lines, [f"  background traffic (not counted above): {'; '.join(background)}"])
    return "\n".join(f"  {line}" for line in lines)


def _describe_background(section: BackgroundSection) -> str:
    """Describe one source of background traffic."""
    if section.plan is not None:
        return f"{Path(section.plan).name} starting at node {section.first_node}"
    endpoints = f"node {section.from_} → node {section.to}"
    if section.rate is not None:
        return f"{endpoints} at {format_quantity(section.rate, 'B/s')}"
    assert section.size is not None
    assert section.period is not None
    size, period = (format_quantity(section.size, "B"), format_quantity(section.period, "s"))
    return f"{endpoints}, {size} every {period}"


def iter_network_lines(
    builder: TrafficBuilder, approximations: list[str], links: Iterable[LinkUsage]
) -> Iterator[str]:
    """Yield the report lines on a network and its traffic.

    Args:
        builder: The builder that routed the traffic.
        approximations: Notes on what was approximated, and why.
        links: The busiest links, in descending order.
    """
    router = builder.router
    if router.num_endpoints <= _MAX_DESCRIBED_ENDPOINTS:
        first_line, *other_lines = router.describe().splitlines()
        yield f"network: {first_line}"
        yield from (f"  {line}" for line in other_lines)
    else:
        yield f"network: {router.num_endpoints:,} endpoints"
    orders = list(builder.ring_planner.orders.values())
    if orders:
        yield f"  ring order of nodes: {_format_ring_order(orders[0].hosts)}{_format_reordering_gain(orders[0])}"
    for link in links:
        bytes_text = format_quantity(link.bytes, "B")
        yield f"  {link.name:<25}{bytes_text:>9}{link.utilization:>8.1%} utilization"
    for text in approximations[:_MAX_APPROXIMATION_NOTES]:
        yield f"  approximate: {text}"
    if len(approximations) > _MAX_APPROXIMATION_NOTES:
        yield f"  approximate: {len(approximations) - _MAX_APPROXIMATION_NOTES} more"


def _format_ring_order(hosts: tuple[int, ...]) -> str:
    text = "-".join(map(str, hosts[:_MAX_LISTED_HOSTS]))
    return text if len(hosts) <= _MAX_LISTED_HOSTS else f"{text}-…"


def _format_reordering_gain(order: RingOrder) -> str:
    gain = order.initial_load / order.load if order.load else 1.0
    return f"; rank order would put {gain:.3g}x the load on the busiest link" * (gain > 1.001)
