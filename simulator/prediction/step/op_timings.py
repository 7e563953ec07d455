"""Estimate the time of every kernel sequence in a workload.

Intra-node timings are reused if only the inter-node network changes. On a routed network, each
message takes its uncontended time on its route.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.engines.dependencies import get_workload_order
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.pricing.price import OpTiming, concat_timings, message_timing
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
    Workload,
    iter_leaf_items,
)

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.routing import RoutedWorkload


def estimate_routed_timings(
    cost_model: CostModel, routed: RoutedWorkload, switch_timings: Mapping[KernelSequence, OpTiming]
) -> dict[KernelSequence, OpTiming]:
    """Return all timings, with each message's uncontended time on its route.

    Merging layers reorders their launches, so the CPU could no longer run ahead during the
    collectives. To correct that, the first op of a merged pass takes the launch stalls of the
    unmerged pass, and the last op takes all of its CPU time.
    """
    timings, per_call = dict(switch_timings), {}
    for sequence, traffic in routed.traffic.items():
        item, _, num_calls = routed.messages[sequence]
        time = traffic.isolated_time() / num_calls
        per_call[sequence] = message_timing(time, cost_model.message_host_time(item))
        timings[sequence] = per_call[sequence].repeat(num_calls)
    for sequence, parts in routed.merged_passes:
        timing_by_message_id = {
            id(routed.messages[part].message): per_call[part] for part in parts if part in per_call
        }
        unmerged = _time_items(cost_model, sequence.items, sequence.phase, timing_by_message_id)
        for part in parts:
            timings[part] = replace(timings[part], end_if_idle=0.0, host_time=0.0)
        first, last = timings[parts[0]], timings[parts[-1]]
        end_if_idle = first.device_time + unmerged.end_if_idle - unmerged.device_time
        timings[parts[0]] = replace(first, end_if_idle=end_if_idle)
        timings[parts[-1]] = replace(last, host_time=unmerged.host_time)
    return timings


def _time_items(
    cost_model: CostModel,
    items: Iterable[SequenceItem],
    phase: Phase,
    timing_by_message_id: Mapping[int, OpTiming],
) -> OpTiming:
    """Return the timing of consecutive items, overriding that of some messages."""

    def time_item(item: SequenceItem) -> OpTiming:
        if isinstance(item, Repeat):
            once = _time_items(cost_model, item.items, item.phase or phase, timing_by_message_id)
            return once.repeat(item.count)
        if isinstance(item, OverlappedMessage):
            kernel_timing = cost_model.items_timing(item.kernels, phase)
            slowdown = cost_model.profile.overlap_slowdown
            return time_item(item.message).overlapped_with(kernel_timing, slowdown)
        return timing_by_message_id.get(id(item)) or cost_model.item_timing(item, phase)

    return concat_timings(map(time_item, items))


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
