"""The report's network section: topology, ring order, busiest and oversubscribed links.

This module needs NumPy, so it is imported only for results on a topology graph.

The analytical engine gives each message exclusive use of its links. Where the rates of concurrent
messages sum to more than a link's bandwidth, the report says that the event engine would differ.

Limits: a message's rate is averaged over its duration, so short peaks are missed. Only the busiest
links are checked.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network import RingOrder
from rehearsal.simulator.planning.network.inter_node_graph import build_network
from rehearsal.simulator.planning.network.kept_graph import format_sizes_to_state
from rehearsal.simulator.planning.network.link_bandwidths import datasheet_bandwidths
from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.sections.cluster import BackgroundSection, ClusterSection
from rehearsal.simulator.prediction.results.link_load import (
    LinkLoad,
    compute_link_bytes,
)
from rehearsal.simulator.prediction.results.prediction import Prediction, get_link_load
from rehearsal.topologies.graphs.cable_names import list_example_cables, list_vertex_names
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds, format_quantity

_MAX_LISTED_HOSTS = 16
_MAX_APPROXIMATION_NOTES = 4
_MAX_DESCRIBED_ENDPOINTS = 512  # the statistics of larger graphs take seconds
_MAX_LINKS = 256  # checked for oversubscription
_TOLERANCE = 1e-7  # a link at exactly its bandwidth must not count


def format_network(result: Prediction) -> str:
    """Format the report's section on the network topology and its busiest links."""
    lines = list(iter_network_lines(get_link_load(result), result.step_time_s, result.plan.cluster))
    background = [_describe_background(section) for section in result.job.plan.cluster.background]
    if background:
        lines.append(f"  background traffic (not counted above): {'; '.join(background)}")
    return "\n".join(f"  {line}" for line in lines)


def _describe_background(section: BackgroundSection) -> str:
    """Describe one background traffic flow or co-located job."""
    if section.plan is not None:
        return f"{Path(section.plan).name} starting at node {section.first_node}"
    endpoints = f"node {section.from_} → node {section.to}"
    if section.rate is not None:
        return f"{endpoints} at {format_quantity(section.rate, 'B/s')}"
    assert section.size is not None
    assert section.period is not None
    size = format_quantity(section.size, "B")
    period = format_quantity(section.period, "s")
    return f"{endpoints}, {size} every {period}"


def iter_network_lines(load: LinkLoad, time: Seconds, cluster: ClusterSection) -> Iterator[str]:
    """Yield report lines on the topology, ring order, busiest links and approximations.

    `time` is the duration of the step or collective that caused the load.
    """
    builder = load.builder
    approximations = load.approximations
    router = builder.router
    if router.num_endpoints <= _MAX_DESCRIBED_ENDPOINTS:
        first_line, *other_lines = router.describe().splitlines()
        yield f"network: {first_line}"
        yield from (f"  {line}" for line in other_lines)
    else:
        yield f"network: {router.num_endpoints:,} endpoints"
    orders = list(builder.ring_planner.orders.values())
    if orders:
        # Each group of nodes has its own order. The first one serves as an example.
        yield f"  ring order of nodes: {_format_ring_order(orders[0])}"
    for link in load.busiest(time, 3):
        bytes_text = format_quantity(link.bytes, "B")
        yield f"  {link.name:<25}{bytes_text:>9}{link.utilization:>8.1%} utilization"
    yield from iter_cable_name_lines(cluster)
    if (host_limit := builder.layouts.message_router.host_limits.all_cables) < np.inf:
        rate_text = format_quantity(host_limit, "B/s")
        yield f"  TCP or PCIe limits a host to {rate_text} over all its cables, forwarding included"
    for text in approximations[:_MAX_APPROXIMATION_NOTES]:
        yield f"  approximate: {text}"
    if len(approximations) > _MAX_APPROXIMATION_NOTES:
        yield f"  approximate: {len(approximations) - _MAX_APPROXIMATION_NOTES} more"


def iter_cable_name_lines(cluster: ClusterSection) -> Iterator[str]:
    """Yield the names by which `failed` and `degraded` address the cables between nodes."""
    site = one_site(cluster)
    if site.network is None or site.network.topology == "switch" or site.nodes == 1:
        return
    network = build_network(site, site.network, datasheet_bandwidths(site))
    yield "  `failed` and `degraded` name a cable by its two ends:"
    yield from (f"    {names}" for names in list_vertex_names(network))
    yield f"    such as {', '.join(list_example_cables(network))}"
    if not site.network.names_cables and (sizes := format_sizes_to_state(cluster)):
        yield f"    to keep this graph, also set {sizes}"


def _format_ring_order(order: RingOrder) -> str:
    """List a ring's hosts in order, and how much reordering relieved the busiest link."""
    text = "-".join(map(str, order.hosts[:_MAX_LISTED_HOSTS]))
    if len(order.hosts) > _MAX_LISTED_HOSTS:
        text += "-…"
    load_reduction = order.initial_load / order.load if order.load else 1.0
    if load_reduction > 1.001:
        text += f"; rank order would put {load_reduction:.3g}x the load on the busiest link"
    return text


class OversubscribedLink(NamedTuple):
    """A link on which concurrent messages together need more than its bandwidth.

    Fields:
        peak_demand: Their highest summed rate divided by the bandwidth.
        duration: Time during which that ratio exceeds 1.
    """

    name: str
    peak_demand: Ratio
    duration: Seconds


def find_oversubscribed_link(result: Prediction) -> OversubscribedLink | None:
    """Return the link that is oversubscribed for longest, or None."""
    routed_workload = result.job.routed  # its kernel sequences are the ones in the spans
    assert routed_workload is not None, "only results on a graph have a network"
    router = routed_workload.builder.router
    bytes_by_link = compute_link_bytes(result.known_from)
    links = np.argsort(-bytes_by_link, kind="stable")[:_MAX_LINKS]
    links = links[bytes_by_link[links] > 0]
    # Keyed by op, so that a message that several ranks take part in counts once.
    spans = {
        id(span.op): span
        for span in result.timeline.spans
        if span.op.sequence in routed_workload.traffic and span.end > span.start
    }.values()
    if not spans or not links.size:
        return None
    sequences = list(dict.fromkeys(span.op.sequence for span in spans))
    index_by_sequence = {sequence: index for index, sequence in enumerate(sequences)}
    bytes_sent = np.stack(
        [routed_workload.traffic[sequence].bytes_on_links()[links] for sequence in sequences]
    )
    sequence_indices = np.array([index_by_sequence[span.op.sequence] for span in spans])
    start = np.array([span.start for span in spans])
    end = np.array([span.end for span in spans])
    worst_link: OversubscribedLink | None = None
    for link_index, link in enumerate(links):
        rate = bytes_sent[sequence_indices, link_index] / (end - start) / router.bandwidth[link]
        demand, time = _measure_oversubscription(start, end, rate)
        if time > (worst_link.duration if worst_link else 0.0):
            worst_link = OversubscribedLink(router.link_name(int(link)), demand, time)
    return worst_link


def _measure_oversubscription(
    start: FloatArray, end: FloatArray, rate: FloatArray
) -> tuple[Ratio, Seconds]:
    """Return a link's peak demand relative to its bandwidth, and how long it exceeds 1."""
    is_active = rate > 0
    times = np.concatenate([start[is_active], end[is_active]])
    rate_changes = np.concatenate([rate[is_active], -rate[is_active]])
    order = np.lexsort((rate_changes, times))  # at equal times, ends sort before starts
    total_rate = np.cumsum(rate_changes[order])[:-1]
    durations = np.diff(times[order])
    is_above = (total_rate > 1 + _TOLERANCE) & (durations > 0)
    return float(total_rate[is_above].max(initial=0.0)), float(durations[is_above].sum())


def format_oversubscription(result: Prediction) -> str:
    """Describe the most oversubscribed link, which the analytical engine ignores, if any."""
    worst_link = find_oversubscribed_link(result)
    if worst_link is None:
        return ""
    duration_text = format_quantity(worst_link.duration, "s")
    step_fraction = worst_link.duration / result.step_time_s
    return (
        f"link {worst_link.name} is oversubscribed up to"
        f" {worst_link.peak_demand:.3g}x for {duration_text}"
        f" ({step_fraction:.1%} of the step): the analytical engine ignores contention,"
        " `--engine event` models it"
    )
