"""Estimate the time of every kernel sequence in a workload.

Intra-node timings are reused if only the inter-node network changes. On a routed network, each
message takes its uncontended time on its route.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.engines.dependencies import get_workload_order
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.pricing.price import OpTiming
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    OverlappedMessage,
    Workload,
    iter_leaf_items,
)


class _CacheEntry(NamedTuple):
    """The last cost model of a workload, and its network-independent sequences."""

    cost_model: CostModel
    intra_node_sequences: frozenset[KernelSequence]


_TIMING_CACHE: WeakKeyDictionary[Workload, _CacheEntry] = WeakKeyDictionary()


def estimate_timings(cost_model: CostModel, workload: Workload) -> dict[KernelSequence, OpTiming]:
    """Return the timing of every kernel sequence in a workload."""
    sequences = get_workload_order(workload).sequences
    entry = _TIMING_CACHE.get(workload)
    if entry is None or not _differ_only_in_network(entry.cost_model, cost_model):
        _TIMING_CACHE[workload] = _CacheEntry(cost_model, frozenset())
        return {sequence: cost_model.sequence_timing(sequence) for sequence in sequences}
    previous_model, intra_node = entry
    # Classify the sequences only now: most workloads are never timed on a second network.
    if not intra_node:
        intra_node = frozenset(seq for seq in sequences if _is_intra_node(previous_model, seq))
        _TIMING_CACHE[workload] = _CacheEntry(previous_model, intra_node)
    # The previous cost model has the intra-node timings cached.
    return {
        seq: (previous_model if seq in intra_node else cost_model).sequence_timing(seq)
        for seq in sequences
    }


def _differ_only_in_network(first: CostModel, second: CostModel) -> bool:
    """Return whether two cost models are equal apart from the inter-node network."""
    cluster = replace(first.cluster, network=second.cluster.network)
    return replace(first, cluster=cluster) == second


def _is_intra_node(cost_model: CostModel, sequence: KernelSequence) -> bool:
    """Return whether all messages of a sequence are intra-node collectives."""
    items = (item for item, _, _ in iter_leaf_items(sequence.items, sequence.phase))
    candidates = (item.message if isinstance(item, OverlappedMessage) else item for item in items)
    return all(
        cost_model.is_intra_node(message) for message in candidates if isinstance(message, Message)
    )
