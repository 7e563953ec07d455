"""The bytes that a routed step sends between sites. This module needs NumPy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.traffic import total_link_bytes
from rehearsal.simulator.engines.routing.node_bandwidth import find_site_network
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.timing.site_links import MessageKind, SiteBytes
from rehearsal.units import Count


def count_crossing_bytes(
    router: Router, kind: MessageKind, calls: Sequence[tuple[Traffic, Count]]
) -> SiteBytes:
    """Return the bytes that some calls of one kind put on the links between sites, if any."""
    network = find_site_network(router)
    link_bytes = total_link_bytes(calls)[network.between_sites].tolist() if network else []
    return {(kind, link): num_bytes for link, num_bytes in enumerate(link_bytes) if num_bytes}


def count_job_site_bytes(job: Job) -> SiteBytes:
    """Return the bytes that a job's messages put on the links between sites."""
    routed = job.routed
    assert routed is not None, "a job at several sites is routed"
    calls: dict[MessageKind, Counter[Traffic]] = {}
    for index, count in Counter(job.workload.op_table.sequence_indices).items():
        sequence = job.workload.sequences[index]
        if sequence in routed.traffic:
            message = routed.messages[sequence].message
            kind_calls = calls.setdefault((message.pattern, message.axis), Counter())
            kind_calls[routed.traffic[sequence]] += count
    site_bytes: SiteBytes = {}
    for kind, kind_calls in calls.items():
        site_bytes |= count_crossing_bytes(routed.builder.router, kind, list(kind_calls.items()))
    return site_bytes
