"""The messages between nodes of routed collectives, and of the local steps of workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.nic_contention import count_busiest_port_bytes
from rehearsal.simulator.prediction.workers.node_links import NodeLinks, NodeMessages
from rehearsal.topologies.graphs.ragged_arrays import segment_sum
from rehearsal.units import Count, Ratio

_EQUAL_PACE: Ratio = 0.99  # workers within a percent of each other share a prediction


def list_node_messages(
    calls: Mapping[Traffic, Count], gpus_per_node: int, devices_per_group: int
) -> NodeMessages:
    """Return the bytes that calls send between nodes, grouped by consecutive sending devices."""
    parts = [NodeMessages(*np.zeros((3, 0), np.int64), np.zeros(0))]  # type: ignore[call-arg]  # three rows
    for traffic, count in calls.items():
        for sender, receiver, size in traffic.rounds.iter_sends():
            nodes = sender // gpus_per_node, receiver // gpus_per_node
            messages = NodeMessages(sender // devices_per_group, *nodes, count * size)
            parts.append(messages.select(nodes[0] != nodes[1]))
    return NodeMessages.concatenate(parts).sum_equal()


def list_step_messages(steps: Sequence[Prediction], nodes_per_worker: int) -> NodeMessages:
    """Return the bytes between nodes of one local step of each worker."""
    parts = []
    for step in dict.fromkeys(steps):
        job = step.job
        if job.routed and job.routed.builder.mesh.copies:
            messages = _list_placed_messages(job)
        else:  # on a switch, only the ports count
            node = np.arange(len(steps) * nodes_per_worker)
            worker, position = np.divmod(node, nodes_per_worker)
            peer = node - position + (position + 1) % nodes_per_worker
            # A port of the job may be that of an NVLink domain, which has several hosts.
            size = count_busiest_port_bytes(job) * job.cluster.num_nodes
            messages = NodeMessages(worker, node, peer, np.full(len(node), size / nodes_per_worker))
        has_step = np.array([worker_step is step for worker_step in steps])
        parts.append(messages.select(has_step[messages.group]))
    return NodeMessages.concatenate(parts)


def find_slowest_workers(job: Job, links: NodeLinks, workers: Sequence[int]) -> list[int]:
    """Return those of the `workers` that set the time of a step that they all take together.

    A worker's pace is the time of the busiest link that it uses, plus the latency of its rounds.
    """
    flows, latencies = links.routes(_list_placed_messages(job), max(workers) + 1)
    link_times = segment_sum(flows.link, flows.fraction, len(links.bandwidth)) / links.bandwidth
    num_rounds = sum(count * each.rounds.num_steps for each, count in _count_calls(job).items())
    paces = [
        link_times[link].max(initial=0.0) + num_rounds * latency
        for link, latency in zip(np.split(flows.link, flows.offsets[1:-1]), latencies, strict=True)
    ]
    min_pace = _EQUAL_PACE * max(paces)
    return [worker for worker in workers if paces[worker] >= min_pace]


def _list_placed_messages(job: Job) -> NodeMessages:
    return list_node_messages(_count_calls(job), job.cluster.gpus_per_node, job.plan.world_size)


def _count_calls(job: Job) -> Counter[Traffic]:
    return job.routed.count_calls() if job.routed else Counter()
