"""The traffic between the sites of a predicted job."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.planning.sites import Sites, locate_sites
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.topologies.units import Bytes, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
    from rehearsal.simulator.prediction.results.timeline import Timeline
    from rehearsal.simulator.prediction.runs.record import RunRecord
    from rehearsal.simulator.prediction.step.job import Job
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray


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
    bytes_by_kind: dict[tuple[Pattern, Axis], Bytes]

    def to_json(self) -> dict[str, Any]:
        """Return the `sites` object of a result's JSON, in SI base units."""
        return {
            "count": self.sites.num_sites,
            "cross_site_bytes": self.total_bytes,
            "utilization": self.utilization,
            "messages": [
                {"op": pattern, "axis": axis, "bytes": num_bytes}
                for (pattern, axis), num_bytes in self.bytes_by_kind.items()
            ],
        }


def _count_site_bytes(job: Job, _: Timeline) -> dict[tuple[Pattern, Axis], FloatArray]:
    from rehearsal.simulator.prediction.step.site_bytes import site_bytes_by_kind  # noqa: PLC0415 - NumPy

    return site_bytes_by_kind(job)


def measure_site_traffic(
    plan: Plan, step: StepExtrapolation, run: RunRecord | None, step_time: Seconds
) -> SiteTraffic | None:
    """Return a step's traffic between sites; None for one site, or if the step was not routed."""
    sites = locate_sites(plan)
    if sites is None:
        return None
    from rehearsal.topologies.graphs.site_network import SiteNetwork  # noqa: PLC0415 - NumPy

    by_kind = {}
    if run is not None and (usage := run.link_usage) is not None:
        network = usage.links.routed_network
        assert isinstance(network, SiteNetwork)
        link_bytes = [usage.rates[network.between_sites] * step_time]
    elif step.longer[0].routed is not None:
        by_kind = step.extrapolate_totals(_count_site_bytes)
        link_bytes = list(by_kind.values())
    else:
        return None
    if not link_bytes:
        return SiteTraffic(sites, 0.0, 0.0, {})
    totals = sum(link_bytes[1:], link_bytes[0])
    kinds = sorted(by_kind, key=lambda kind: -by_kind[kind].sum())
    return SiteTraffic(
        sites,
        float(totals.sum()),
        float(totals.max()) / (sites.bandwidth * step_time),
        {kind: float(by_kind[kind].sum()) for kind in kinds},
    )
