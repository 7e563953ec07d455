"""The bytes that a routed step sends between sites. This module needs NumPy."""

from __future__ import annotations

from collections import Counter

import numpy as np

from rehearsal.simulator.engines.mapping.node_bandwidth import find_site_network
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.network.traffic import total_link_bytes
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


def site_bytes_by_kind(job: Job) -> dict[tuple[Pattern, Axis], FloatArray]:
    """Return the bytes on each link between sites, for each kind of message that crosses one."""
    routed = job.routed
    assert routed is not None, "a job at several sites is routed"
    network = find_site_network(routed.builder.router)
    assert network is not None, "only jobs at several sites come here"
    calls: dict[tuple[Pattern, Axis], Counter[Traffic]] = {}
    for index, count in Counter(job.workload.op_table.sequence_indices).items():
        sequence = job.workload.sequences[index]
        if sequence in routed.traffic:
            message = routed.messages[sequence].message
            kind_calls = calls.setdefault((message.pattern, message.axis), Counter())
            kind_calls[routed.traffic[sequence]] += count
    link_bytes = {
        kind: total_link_bytes(list(kind_calls.items()))[network.between_sites]
        for kind, kind_calls in calls.items()
    }
    return {kind: num_bytes for kind, num_bytes in link_bytes.items() if num_bytes.any()}


def site_link_bytes(job: Job) -> FloatArray:
    """Return the bytes of all messages on each link between sites."""
    return sum(site_bytes_by_kind(job).values(), np.zeros(1))
