"""Sum the bytes of a prediction's messages: all of them, and those between nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, get_args

from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.record import WorkersRecord
from rehearsal.simulator.primitives.compression.compressed_sizes import AveragingPattern
from rehearsal.simulator.primitives.mesh import GroupLayout
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, Pattern
from rehearsal.simulator.timing.group_placement import group_ranks_per_node
from rehearsal.units import Bytes, Count, Ratio


class SentBytes(NamedTuple):
    """What the whole job sends while it processes one global batch."""

    total: Bytes
    inter_node: Bytes


def count_sent_bytes(result: Prediction) -> SentBytes:
    """Return the bytes of a global step, within workers and between them."""
    parts = [*_iter_ledger_bytes(result)]
    if result.run:
        parts += _iter_worker_bytes(result, result.run)
    return SentBytes(sum(part.total for part in parts), sum(part.inter_node for part in parts))


def _count_ledger_steps(result: Prediction) -> Count:
    """Return how often the step of the ledger runs in a global step, even if it is discarded."""
    if result.run and result.plan.synchronization.spec.has_independent_workers:
        return result.run.steps_per_s * result.step_time_s
    return 1.0  # unequal or noisy nodes are simulated as workers, but share one step


def _iter_ledger_bytes(result: Prediction) -> Iterator[SentBytes]:
    """Yield the bytes of each row of the ledger."""
    dims = result.job.plan.parallelism.parallel_dims
    gpus_per_node = result.job.cluster.gpus_per_node
    pipeline = GroupLayout(dims.pipeline, dims.stage_stride)
    num_steps = _count_ledger_steps(result)
    for row in result.ledger:
        size = num_steps * row.bytes
        num_ranks = dims.group_layout(row.axis).ranks
        layout = pipeline if row.axis in {"pipeline", "embedding"} else dims.device_layout(row.axis)
        num_nodes = layout.ranks / group_ranks_per_node(layout, gpus_per_node)
        if row.op in SERVER_PATTERNS:  # a node sums its gradients before it pushes them
            total = size * num_ranks * _get_server_factor(result, num_ranks)
            remote_share = _get_server_factor(result, result.job.cluster.num_nodes)
            yield SentBytes(total, size * num_nodes * remote_share)
            continue
        total = size * num_ranks * _get_bus_factor(row.op, num_ranks)
        if row.axis == "embedding":  # the first and the last stage each send the whole gradient
            yield SentBytes(total, 2 * size if num_nodes > 1 else 0.0)
        else:
            yield SentBytes(total, size * _count_crossings(row.op, layout, gpus_per_node))


def _iter_worker_bytes(result: Prediction, record: WorkersRecord) -> Iterator[SentBytes]:
    """Yield the bytes of each kind of message between workers, or to and from their servers."""
    for stats in record.messages:
        kind = stats.kind
        size = record.workers.num_workers * stats.count * kind.bytes
        if kind.op in get_args(AveragingPattern):
            layout = GroupLayout(kind.ranks, record.workers.devices_per_worker)
            crossings = _count_crossings(kind.op, layout, record.cluster.gpus_per_node)
            total = size * _get_bus_factor(kind.op, kind.ranks)
            yield SentBytes(total, size * crossings / kind.ranks)
        elif result.plan.synchronization.has_central_servers:
            total = size * _get_server_factor(result, kind.ranks)
            yield SentBytes(total, size * record.inter_node_share)
        else:
            yield SentBytes(size, size * record.inter_node_share)


def _get_bus_factor(op: Pattern, num_ranks: Count) -> Ratio:
    return 1.0 if op == "send" else bus_factor(op, num_ranks)


def _get_server_factor(result: Prediction, num_senders: Count) -> Ratio:
    """Return the share of a push or pull that is sent, if each sender keeps its own shard."""
    if result.plan.synchronization.dedicated_servers:
        return 1.0
    return bus_factor("reduce-scatter", num_senders)


def _count_crossings(op: Pattern, layout: GroupLayout, gpus_per_node: Count) -> Count:
    """Return how often the size of one call of one group leaves a node."""
    num_local = group_ranks_per_node(layout, gpus_per_node)
    num_nodes = layout.ranks / num_local
    if op == "all-to-all" or num_nodes == 1:
        return layout.ranks - num_local
    if op == "send":  # the share of a pipeline's hops
        return (num_nodes - 1) / (layout.ranks - 1)
    return num_nodes * bus_factor(op, layout.ranks)
