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
from rehearsal.simulator.lowering.message_ops import Sent
from rehearsal.simulator.primitives.workload import Axis, Beside, Body, Message, Workload, leaves

MAX_EVENTS = 50_000  # messages and phases of a whole step: about a CPU second
MAX_CALLS = 10_000  # of collectives in the layers of a whole step: about as long


def has_too_many_calls(
    workload: Workload, inline: tuple[Axis, ...], microbatches: tuple[int, int]
) -> bool:
    """Whether the layers of a step call too many collectives for an op each.

    Args:
        workload: as it was lowered.
        inline: axes whose messages become no ops.
        microbatches: see `affordable`.
    """
    simulated, whole = microbatches
    calls = 0.0
    for body, ops in _ops(workload).items():
        each, once = divmod(ops, simulated)
        for item, _, count in leaves(body.items, body.phase):
            message = item.message if isinstance(item, Beside) else item
            if count > 1 and isinstance(message, Message):
                calls += (each * whole + once) * count * (message.axis not in inline)
    return calls > MAX_CALLS


def affordable(
    traffic: Mapping[Body, Traffic],
    sent: Mapping[Body, Sent],
    workload: Workload,
    microbatches: tuple[int, int],
) -> Mapping[Body, Traffic]:
    """The traffic of a step; each op is one flow if events are too many.

    Args:
        traffic: of one call, for the bodies whose message shares links.
        sent: the message and the calls of these bodies.
        workload: whose ops send them.
        microbatches: of the workload, and of the step that is extrapolated from it, so
            that both are simulated alike [1].
    """
    is_merged = any(sent[body].calls > 1 for body in traffic)
    if not is_merged and _events(traffic, workload, microbatches) <= MAX_EVENTS:
        return traffic
    repeated = cache(Traffic.repeated)  # bodies that send the same share their traffic
    return {body: repeated(each, sent[body].calls) for body, each in traffic.items()}


def _events(
    traffic: Mapping[Body, Traffic], workload: Workload, microbatches: tuple[int, int]
) -> int:
    """Messages and phases of the whole step, if no collective is one flow [1]."""
    simulated, whole = microbatches
    events = 0
    for body, calls in _ops(workload).items():
        if body not in traffic:
            continue
        sent, (each, once) = traffic[body], divmod(calls, simulated)
        if sent.form == "rounds":
            # Uneven messages load their links differently, and all of these are solved.
            events += sent.rounds.num_different * each * whole
        if sent.num_events > 1:
            events += sent.num_events * (each * whole + once)
    return events


def _ops(workload: Workload) -> dict[Body, int]:
    """Number of ops with each body [1]."""
    counts = Counter(workload.outline.places)
    return {workload.bodies[place]: count for place, count in counts.items()}
