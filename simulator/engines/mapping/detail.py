"""How finely the collectives of a step are simulated, given how many events that takes.

An MoE step calls thousands of all-to-alls, each with thousands of messages. Beyond
`MAX_EVENTS`, each collective is timed once on the idle network, where oversubscription,
hash collisions and degraded cables act on its own messages. In the step it is then one
flow of that length, which shares links with other collectives by its bytes on each.

Beyond `MAX_CALLS`, even one op per collective takes too long. The equal layers of each
pass are then merged (`lowering/message_ops.py`), and their calls are one flow together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cache

from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.primitives.workload import (
    Axis,
    KernelSequence,
    Message,
    OverlappedMessage,
    Workload,
    iter_leaf_items,
)

MAX_EVENTS = 50_000  # messages and phases per step: about one CPU second
MAX_CALLS = 10_000  # collectives in the layers of a step: about as long


def has_too_many_calls(
    workload: Workload, inline_axes: tuple[Axis, ...], microbatches: tuple[int, int]
) -> bool:
    """Return whether the layers call too many collectives to simulate one op each.

    The identical layers of each pass are then merged, and their calls form one flow.

    Args:
        inline_axes: Axes whose messages do not become ops.
        microbatches: See `coarsen_traffic`.
    """
    num_simulated, num_total = microbatches
    num_calls = 0.0
    for sequence, num_ops in _ops_per_sequence(workload).items():
        per_microbatch, per_step = divmod(num_ops, num_simulated)
        for item, _, count in iter_leaf_items(sequence.items, sequence.phase):
            message = item.message if isinstance(item, OverlappedMessage) else item
            if count > 1 and isinstance(message, Message):
                num_calls += (
                    (per_microbatch * num_total + per_step)
                    * count
                    * (message.axis not in inline_axes)
                )
    return num_calls > MAX_CALLS


def coarsen_traffic(
    traffic: Mapping[KernelSequence, Traffic],
    messages: Mapping[KernelSequence, SentMessage],
    workload: Workload,
    microbatches: tuple[int, int],
) -> Mapping[KernelSequence, Traffic]:
    """Return the traffic of a step, with one flow per op if there are too many events.

    An MoE step has thousands of all-to-alls with thousands of messages each. Beyond `MAX_EVENTS`,
    each collective is timed once on the idle network, which captures oversubscription, hash
    collisions and degraded links. It then runs as one flow of that duration and contends by its
    bytes on each link.

    Args:
        traffic: Traffic of one call, for each sequence whose message shares links.
        microbatches: Counts of the simulated step and of the full step that is extrapolated from
            it, so that both get the same level of detail.
    """
    is_merged = any(messages[sequence].num_calls > 1 for sequence in traffic)
    if not is_merged and _count_events(traffic, workload, microbatches) <= MAX_EVENTS:
        return traffic
    repeated = cache(Traffic.repeated)  # equal messages share one `Traffic` object
    return {
        sequence: repeated(call_traffic, messages[sequence].num_calls)
        for sequence, call_traffic in traffic.items()
    }


def _count_events(
    traffic: Mapping[KernelSequence, Traffic], workload: Workload, microbatches: tuple[int, int]
) -> int:
    """Count the messages and phases of the full step without coarsening."""
    num_simulated, num_total = microbatches
    num_events = 0
    for sequence, num_calls in _ops_per_sequence(workload).items():
        if sequence not in traffic:
            continue
        call_traffic, (per_microbatch, per_step) = (
            traffic[sequence],
            divmod(num_calls, num_simulated),
        )
        if call_traffic.form == "rounds":
            # Every distinct message of an uneven round is solved separately.
            num_events += call_traffic.rounds.num_distinct_messages * per_microbatch * num_total
        if call_traffic.num_events > 1:
            num_events += call_traffic.num_events * (per_microbatch * num_total + per_step)
    return num_events


def _ops_per_sequence(workload: Workload) -> dict[KernelSequence, int]:
    counts = Counter(workload.op_table.sequence_indices)
    return {workload.sequences[sequence_index]: count for sequence_index, count in counts.items()}
