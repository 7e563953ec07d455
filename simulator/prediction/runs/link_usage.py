"""The traffic that workers put on the links of the plan's topology graph.

This module needs NumPy.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.prediction.results.link_load import get_routed_workload
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.prediction.runs.node_messages import pair_messages, server_messages
from rehearsal.simulator.prediction.runs.record import RunLinkUsage
from rehearsal.simulator.prediction.runs.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.runs.schemes.gossip import GossipScheme, neighbor_traffic
from rehearsal.simulator.prediction.runs.schemes.local_sgd import LocalSgdScheme
from rehearsal.simulator.prediction.runs.worker import WorkerRates
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


def compute_link_usage(
    context: RunContext, scheme: SchemeTiming, links: NodeLinks, worker_rates: Sequence[WorkerRates]
) -> RunLinkUsage:
    """Compute each link's mean traffic from messages between and within workers."""
    link_rates = np.zeros(len(links.routed_network.bandwidth))
    # Within a site of the default network, a worker's own messages use none of these links.
    network = context.plan.cluster.network
    is_placed = network is not None and network.topology != "switch"
    for worker_index, worker_rate in enumerate(worker_rates):
        step = context.worker_steps[worker_index]
        if context.workers.nodes_per_worker > 1 and is_placed:
            first_device = worker_index * context.workers.devices_per_worker
            step_bytes = _step_link_bytes(step, first_device)
            link_rates += worker_rate.steps_per_s * step_bytes[: len(link_rates)]
    if isinstance(scheme, LocalSgdScheme):
        return RunLinkUsage(links, link_rates + scheme.link_rates(worker_rates))
    if isinstance(scheme, GossipScheme) or context.sync.centre == "neighbors":
        traffic = neighbor_traffic(context, worker_rates)
        messages = pair_messages(context, list(traffic))
        link_rates += links.link_loads(messages, np.array(list(traffic.values())))
    else:
        pushes = server_messages(context)
        sent_rates = np.array([worker_rate.sent_bytes_per_s for worker_rate in worker_rates])
        received_rates = np.array([rates.received_bytes_per_s for rates in worker_rates])
        link_rates += links.link_loads(pushes, sent_rates) + links.link_loads(
            pushes.replies, received_rates
        )
    return RunLinkUsage(links, link_rates)


def _step_link_bytes(step: Prediction, first_device: int) -> FloatArray:
    """Return the bytes that a worker's step puts on every link.

    `step` may belong to an identical worker. Its traffic is shifted to `first_device`.
    """
    routed = get_routed_workload(step.known_from.longer[0])
    mesh, router = routed.builder.mesh, routed.builder.router
    bytes_per_link = np.zeros(len(router.bandwidth))
    for op in step.job.workload.ops:
        if op.sequence in routed.traffic:
            traffic = routed.traffic[op.sequence].shifted(first_device - mesh.first_device)
            bytes_per_link += traffic.bytes_on_links()
    return bytes_per_link
