"""Find the slow cable that limits a step or a collective."""

# ruff: noqa: PLC0415 - only plans with a topology graph need NumPy

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.results.prediction import Prediction, get_link_load
from rehearsal.units import BytesPerSecond, Ratio, Seconds, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.router import Router
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray

_MIN_SHARE: Ratio = 0.1  # of the time, both for the cable to be busy and for GPUs to wait
_TIE_TOLERANCE: Ratio = 1 - 1e-9
_MIN_GAIN: Ratio = 0.02
_DEGRADED_KEY = "cluster.network.degraded"


class SlowCable(NamedTuple):
    """The busiest link, which is degraded or slower than most edges of its graph file."""

    name: str
    bandwidth_bytes_per_s: BytesPerSecond
    utilization: Ratio

    def to_finding(self) -> Finding:
        """Return the warning of a report."""
        rate = format_quantity(self.bandwidth_bytes_per_s, "B/s")
        text = (
            f"the slow cable {self.name} carries only {rate}, and is busy {self.utilization:.0%}"
            " of the time"
        )
        figures = {
            "bandwidth_bytes_per_s": self.bandwidth_bytes_per_s,
            "utilization": self.utilization,
        }
        return Finding("warning", text, key="cluster.network", figures=figures)


def find_slow_cable(
    cluster: ClusterSection, router: Router, utilization: FloatArray
) -> SlowCable | None:
    """Return the busiest link if it is a slow cable between nodes, and is busy enough to matter."""
    import numpy as np

    from rehearsal.simulator.engines.routing.node_bandwidth import get_whole_network
    from rehearsal.topologies.graphs.site_network import SiteNetwork

    if not _may_have_slow_cables(cluster):
        return None
    network = get_whole_network(router)
    sites = network.sites if isinstance(network, SiteNetwork) else (network,)
    # The links are numbered site by site, and each site knows its own from 0.
    masks = []
    for site in sites:
        is_slow = np.isin(np.arange(len(site.bandwidth)), site.network.degraded_links)
        if cluster.network and cluster.network.has_own_graph:
            is_slow |= site.bandwidth < np.median(site.bandwidth)
        masks.append(is_slow)
    # Adaptive routing keeps parallel cables equally busy, so a slow one need only tie with them.
    min_utilization = max(_TIE_TOLERANCE * utilization.max(), _MIN_SHARE)
    for link in np.flatnonzero(np.concatenate(masks)).tolist():
        if utilization[link] >= min_utilization:
            rate = float(network.bandwidth[link])
            return SlowCable(network.link_name(link), rate, float(utilization[link]))
    return None


def propose_switching_off(
    plan: Any, time: Seconds, predict_time: Callable[[dict[str, Any]], Seconds]
) -> list[Finding]:
    """Return the option to switch off a plan's degraded cables, if that beats `time`.

    That happens under ECMP, and where only a longer path leads around a slow cable.

    Args:
        predict_time: Returns the time of the plan with some overrides.
    """
    network = plan.cluster.network
    if network is None or not network.degraded:
        return []
    failed = [list(link) for link in (*network.failed, *(each.link for each in network.degraded))]
    overrides = {_DEGRADED_KEY: None, "cluster.network.failed": failed}
    try:
        other = predict_time(overrides)
    except RehearsalError:  # they are the only way to some node
        return []
    if other > (1 - _MIN_GAIN) * time:
        return []
    text = "the routes do not avoid the degraded cables, so switch them off"
    effect = Effect(step_time_s=other, time_ratio=other / time, changes_winner=True)
    return [
        Finding("option", text, key=_DEGRADED_KEY, overrides=overrides, effect=effect, plan=plan)
    ]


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
