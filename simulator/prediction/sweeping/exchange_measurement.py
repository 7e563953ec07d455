"""Derive the `Exchange` of a sweep point from its prediction."""

from __future__ import annotations

from statistics import fmean
from typing import get_args

from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.simulator.prediction.intervals.step_time_bound import find_link_bytes
from rehearsal.simulator.prediction.results.exchange import Exchange
from rehearsal.simulator.prediction.results.message_stats import find_main_algorithm
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap
from rehearsal.simulator.primitives.compression.compressed_sizes import AveragingPattern
from rehearsal.simulator.primitives.mesh import GroupLayout
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, Pattern
from rehearsal.simulator.timing.group_placement import group_ranks_per_node
from rehearsal.units import Bytes, Count


def measure_exchange(result: Prediction) -> Exchange:
    """Return what a prediction's workers exchange, how often, and over which links."""
    plan = result.plan
    record = result.run
    sync = result.plan.synchronization
    staleness = result.rollout.staleness if result.rollout else record and record.all_staleness
    exchange = Exchange(
        bytes_per_step=None if result.rollout else _count_sent_bytes(result),
        inter_node_bytes_per_step=None if result.rollout else _count_inter_node_bytes(result),
        period=max(sync.period, sync.n_push),
        workers=record.workers.num_workers
        if record and sync.spec.has_independent_workers
        else plan.parallelism.data,
        staleness=staleness.mean if staleness else 0.0,
        spectral_gap=spectral_gap(record.neighbors) if record and record.neighbors else None,
        algorithm=find_main_algorithm(record.messages if record else (), result.known_from) or None,
    )
    if record and sync.is_function:
        steps_per_update = record.steps_per_s / record.updates_per_s
        exchange = exchange._replace(period=round(steps_per_update / record.workers.num_workers))
    if plan.cluster.nodes == 1:
        return exchange
    return _add_link_load(exchange._replace(cables_per_node=1.0), result)


def _count_sent_bytes(result: Prediction) -> Bytes:
    """Return the bytes per GPU and step, within workers and between them."""
    step_plan = result.job.plan
    dims = step_plan.parallelism.parallel_dims
    has_own_servers = not result.plan.synchronization.dedicated_servers

    def count(op: Pattern, num_ranks: float, size: Bytes, num_devices: int) -> Bytes:
        # A worker's shard for the server on its own node stays there, as in a reduce-scatter.
        pattern = "reduce-scatter" if op in SERVER_PATTERNS and has_own_servers else op
        factor = 1.0 if pattern == "send" else bus_factor(pattern, num_ranks)
        return num_ranks * size * factor / num_devices

    sent = 0.0
    for row in result.ledger:
        sent += count(row.op, dims.group_layout(row.axis).ranks, row.bytes, step_plan.world_size)
    if record := result.run:
        for stats in record.messages:
            kind = stats.kind
            num_groups = record.workers.num_workers / kind.ranks
            size = num_groups * stats.count * kind.bytes
            sent += count(kind.op, kind.ranks, size, result.world_size)
    return sent


def _count_inter_node_bytes(result: Prediction) -> Bytes:
    """Return the bytes per node and step that cross the network, within and between workers."""
    dims = result.job.plan.parallelism.parallel_dims
    record = result.run
    is_dedicated = result.plan.synchronization.dedicated_servers

    def count_crossings(op: Pattern, layout: GroupLayout, *, is_direct: bool) -> Count:
        """Return how often the size of one call of one group leaves a node."""
        num_local = group_ranks_per_node(layout, result.cluster.gpus_per_node)
        num_nodes = layout.ranks / num_local
        if op in SERVER_PATTERNS and is_dedicated:
            return layout.ranks if is_direct else num_nodes
        if is_direct or num_nodes == 1:
            return layout.ranks - num_local
        if op == "send":  # the share of a pipeline's hops
            return (num_nodes - 1) / (layout.ranks - 1)
        return num_nodes * bus_factor(
            "reduce-scatter" if op in SERVER_PATTERNS else op, layout.ranks
        )

    sent = 0.0
    pipeline = GroupLayout(dims.pipeline, dims.stage_stride)
    for row in result.ledger:
        layout = pipeline if row.axis in {"pipeline", "embedding"} else dims.device_layout(row.axis)
        crossings = count_crossings(row.op, layout, is_direct=row.op == "all-to-all")
        if row.axis != "embedding":
            sent += row.bytes * crossings
        elif crossings:  # the first and the last stage each send the whole gradient
            sent += row.bytes * 2
    if record is None:
        return sent / result.plan.cluster.nodes
    stride = record.workers.devices_per_worker
    local = record.workers.workers_per_node
    for stats in record.messages:
        kind = stats.kind
        size = stats.count * kind.bytes
        if record.pairs and kind.op not in get_args(AveragingPattern):
            sent += size * fmean(a // local != b // local for a, b in record.pairs)
        else:
            layout = GroupLayout(kind.ranks, stride)
            is_direct = kind.op in {*SERVER_PATTERNS, "all-to-all"}
            crossings = count_crossings(kind.op, layout, is_direct=is_direct)
            sent += size * crossings / kind.ranks
    return sent * record.workers.num_workers / result.plan.cluster.nodes


def _add_link_load(exchange: Exchange, result: Prediction) -> Exchange:
    """Add the cables and the busiest link between nodes, if the plan has a topology graph."""
    if (found := find_link_bytes(result)) is None:
        return exchange
    import numpy as np  # noqa: PLC0415 - only graphs need it

    network, loads = found
    if not network.num_links:  # the graph is inside a node, and a switch joins the nodes
        return exchange
    times = loads[: network.num_links] / network.bandwidth
    cables = np.bincount(network.source)
    # The hosts of a rail-optimized graph are GPUs, which share their node's NICs.
    has_rails = network.name.startswith("rails,")
    return exchange._replace(
        cables_per_node=1.0 if has_rails else float(cables[: network.num_hosts].mean()),
        link_bytes=float(loads[times.argmax()]),
    )
