"""The report's lines on the traffic between sites."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import GROUP_LABELS
from rehearsal.simulator.planning.network.sites import (
    count_replicas_per_site,
    count_shares,
    list_site_nodes,
)
from rehearsal.simulator.prediction.results.message_stats import MessageStats
from rehearsal.simulator.prediction.results.prediction import Prediction, get_site_traffic
from rehearsal.simulator.prediction.results.site_traffic import SiteTraffic
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS
from rehearsal.units import Ratio, format_quantity

_MIN_NAMED_FRACTION: Ratio = 0.01  # of the bytes between sites
_MIN_EXPOSED_FRACTION: Ratio = 0.1  # of the step, for advice


def iter_site_rows(result: Prediction) -> Iterator[tuple[str, str]]:
    """Yield the summary's labelled lines on sites; none if the job has one site."""
    traffic = get_site_traffic(result)
    if traffic is None:
        return
    sites = traffic.sites
    bandwidth = format_quantity(sites.bandwidth, "B/s")
    latency = format_quantity(sites.latency, "s")
    site_nodes = list_site_nodes(result.plan.cluster)
    is_equal = len(set(site_nodes)) == 1
    largest = max(site_nodes)
    sizes = f"{sites.num_sites} x {largest}" if is_equal else " + ".join(map(str, site_nodes))
    link_text = f"{bandwidth} and {latency} between {'them' if sites.num_sites == 2 else 'any two'}"
    noun = "nodes" if largest > 1 else "node"
    yield "sites", f"{sizes} {noun}, {link_text}"
    total = format_quantity(traffic.total_bytes, "B")
    names = ", ".join(_name_crossing_messages(traffic)) or "between workers"
    yield "", f"{total} cross per step ({names}); busiest link {traffic.utilization:.0%} utilized"


def crosses_sites(result: Prediction, stats: MessageStats) -> bool:
    """Return whether some messages of a kind travel between sites."""
    traffic = get_site_traffic(result)
    if traffic is None:
        return False
    if result.run is not None and any(stats is row for row in result.run.messages):
        # Groups of workers also average among themselves.
        num_workers = result.run.workers.num_workers
        workers_per_share = num_workers // count_shares(result.plan.cluster)
        return stats.kind.op != "all-reduce" or bool(workers_per_share % stats.kind.ranks)
    return (stats.kind.op, stats.kind.axis) in traffic.bytes_by_kind


def _name_crossing_messages(traffic: SiteTraffic) -> Iterator[str]:
    for (pattern, axis), num_bytes in traffic.bytes_by_kind.items():
        if num_bytes >= _MIN_NAMED_FRACTION * traffic.total_bytes:
            yield f"{GROUP_LABELS.get(axis, axis)} {pattern}"


def list_site_findings(result: Prediction) -> list[Finding]:
    """Return the setting that keeps flat data-parallel collectives within a site, if they cost."""
    traffic = get_site_traffic(result)
    if traffic is None:
        return []
    step = result.rollout.update if result.rollout else result
    plan = step.plan
    replicas = count_replicas_per_site(plan)
    exposed_time = sum(
        stats.exposed_s
        for stats in step.messages[0]
        if stats.kind.axis in {"data", "shard"}
        and stats.kind.op not in SERVER_PATTERNS
        and (stats.kind.op, stats.kind.axis) in traffic.bytes_by_kind
    )
    if not replicas or replicas == 1 or exposed_time < _MIN_EXPOSED_FRACTION * step.step_time_s:
        return []
    if plan.parallelism.zero and plan.parallelism.shard > replicas:
        return [_propose(result, "shard within each site", "parallelism.shard", replicas)]
    is_decided = plan.synchronization.algorithm in {"auto", "fastest", "hierarchical"}
    if not (plan.parallelism.zero or is_decided):
        text = "reduce within each site first"
        return [_propose(result, text, "synchronization.algorithm", "hierarchical")]
    return []


def _propose(result: Prediction, text: str, key: str, value: object) -> Finding:
    return Finding("option", text, key=key, overrides={key: value}, plan=result.plan)
