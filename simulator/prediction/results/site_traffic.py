"""The traffic between the sites of a predicted job."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.planning.network.sites import Sites
from rehearsal.simulator.timing.site_links import MessageKind, SiteBytes, busiest_link_time
from rehearsal.units import Bytes, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
    from rehearsal.simulator.prediction.results.timeline import Timeline
    from rehearsal.simulator.prediction.step.job import Job
    from rehearsal.simulator.prediction.workers.record import WorkersRecord


class SiteTraffic(NamedTuple):
    """What one step sends between sites.

    Fields:
        total_bytes: Summed over all links and both directions.
        utilization: Bytes on the busiest link ÷ (bandwidth · step time).
        bytes_by_kind: The total by pattern and axis. Empty if independent workers cross the sites.
    """

    sites: Sites
    total_bytes: Bytes
    utilization: Ratio
    bytes_by_kind: dict[MessageKind, Bytes]

    def to_json(self, site_nodes: Sequence[int]) -> dict[str, Any]:
        """Return the `sites` object of a result's JSON, in SI base units."""
        return {
            "count": self.sites.num_sites,
            "nodes": list(site_nodes),
            "cross_site_bytes": self.total_bytes,
            "utilization": self.utilization,
            "messages": [
                {"op": pattern, "axis": axis, "bytes": num_bytes}
                for (pattern, axis), num_bytes in self.bytes_by_kind.items()
            ],
        }


def _count_site_bytes(job: Job, _: Timeline) -> SiteBytes:
    from rehearsal.simulator.prediction.step.site_bytes import count_job_site_bytes  # noqa: PLC0415 - NumPy

    return count_job_site_bytes(job)


def count_step_site_bytes(step: StepExtrapolation) -> SiteBytes:
    """Return the bytes that a routed step puts on the links between sites."""
    return step.extrapolate_totals(_count_site_bytes)


def summarize_site_bytes(sites: Sites, site_bytes: SiteBytes, step_time: Seconds) -> SiteTraffic:
    """Return the traffic of a step with these bytes, with the largest kind of message first."""
    by_kind: dict[MessageKind, Bytes] = defaultdict(float)
    for (kind, _), num_bytes in site_bytes.items():
        by_kind[kind] += num_bytes
    return SiteTraffic(
        sites,
        sum(by_kind.values(), 0.0),
        busiest_link_time(site_bytes, sites) / step_time,
        dict(sorted(by_kind.items(), key=lambda item: -item[1])),
    )


def measure_site_traffic(
    sites: Sites, step: StepExtrapolation, record: WorkersRecord | None, step_time: Seconds
) -> SiteTraffic | None:
    """Return a training step's traffic between sites, or None if the step was not routed."""
    from rehearsal.topologies.graphs.site_network import SiteNetwork  # noqa: PLC0415 - NumPy

    if record is not None and (usage := record.link_usage) is not None:
        network = usage.links.routed_network
        assert isinstance(network, SiteNetwork)
        rates = usage.rates[network.between_sites]
        utilization = float(rates.max()) / sites.bandwidth
        return SiteTraffic(sites, float(rates.sum()) * step_time, utilization, {})
    if step.longer[0].routed is None:
        return None
    return summarize_site_bytes(sites, count_step_site_bytes(step), step_time)
