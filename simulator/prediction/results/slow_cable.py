"""Find the slow cable that limits a step or a collective."""

# ruff: noqa: PLC0415 - only plans with a topology graph need NumPy

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.prediction.results.prediction import Prediction, get_link_load
from rehearsal.topologies.units import BytesPerSecond, Ratio, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.router import Router
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray

_MIN_SHARE: Ratio = 0.1  # of the time, both for the cable to be busy and for GPUs to wait


class SlowCable(NamedTuple):
    """The busiest link, which is degraded or slower than most edges of its graph file."""

    name: str
    bandwidth_bytes_per_s: BytesPerSecond
    utilization: Ratio

    def describe(self) -> str:
        """Return a line for a report."""
        rate = format_quantity(self.bandwidth_bytes_per_s, "B/s")
        return f"{self.name} carries only {rate}, and is busy {self.utilization:.0%} of the time"


def find_slow_cable(
    cluster: ClusterSection, router: Router, utilization: FloatArray
) -> SlowCable | None:
    """Return the busiest link if it is a slow cable between nodes, and is busy enough to matter."""
    import numpy as np

    from rehearsal.simulator.engines.mapping.node_bandwidth import get_whole_network
    from rehearsal.topologies.graphs.site_network import SiteNetwork

    if not _may_have_slow_cables(cluster):
        return None
    network = get_whole_network(router)
    sites = network.sites if isinstance(network, SiteNetwork) else (network,)
    link = int(utilization.argmax())
    # The links are numbered site by site, and each site knows its own from 0.
    first_link = 0
    for site in sites:
        rates = site.bandwidth
        index = link - first_link
        first_link += len(rates)
        if 0 <= index < len(rates) and utilization[link] >= _MIN_SHARE:
            has_own_rates = cluster.network and cluster.network.has_own_graph
            if index in site.network.degraded_links or (
                has_own_rates and rates[index] < np.median(rates)
            ):
                name = network.link_name(link)
                return SlowCable(name, float(rates[index]), float(utilization[link]))
    return None


def find_step_slow_cable(result: Prediction) -> SlowCable | None:
    """Return the slow cable of a step, unless compute hides its messages."""
    step = result.rollout.update if result.rollout else result
    cluster = result.plan.cluster
    if not _may_have_slow_cables(cluster):
        return None
    times = step.breakdown
    waiting_time = times.exposed_communication_s + times.synchronization_s + times.bubble_s
    if waiting_time < _MIN_SHARE * step.step_time_s:
        return None
    if step.run and (usage := step.run.link_usage):
        return find_slow_cable(cluster, usage.links.routed_network, usage.utilization)
    if step.routed is None:
        return None
    load = get_link_load(step)
    return find_slow_cable(cluster, load.builder.router, load.utilization(step.step_time_s))


def _may_have_slow_cables(cluster: ClusterSection) -> bool:
    network = cluster.network
    return bool(cluster.nodes > 1 and network and (network.degraded or network.has_own_graph))
