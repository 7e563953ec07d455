"""The time that a step waits because concurrent messages share a node's NICs.

On an ideal switch each message is priced as if it had the NICs to itself. Messages on
different streams overlap, such as HSDP's reduce-scatter and all-reduce, or a stage's
sends in both directions. A step therefore lasts at least as long as the busiest node
needs for all its bytes. On a graph the event engine shares the links itself.

Limits: this is a floor for the whole step, so contention within a part of it is missed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from rehearsal.simulator.lowering.known import known_workload
from rehearsal.simulator.prediction.step.job import Job, ScheduledPlan
from rehearsal.simulator.pricing.link_fits import link_fits, long_rate
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Axis, Beside, Message, Pattern, leaves
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_NODES = 4  # of each stage that are looked at; the placement of groups repeats

_Kind = tuple[Pattern, Axis, tuple[int, int]]
_Port = tuple[int, str]  # a node, and "in" or "out"


def nic_wait(
    job: Job, step_time: Seconds, less: ScheduledPlan | None = None, more: int = 0
) -> Seconds:
    """Time by which the bytes through the busiest node's NICs outlast a step [s].

    Args:
        job: the step, or a short one that it is extrapolated from.
        step_time: of the whole step, with each message alone on the NICs [s].
        less: the short step with one round of micro-batches less.
        more: rounds of the whole step beyond those of `job` [1].
    """
    cluster = job.cluster
    if cluster.num_nodes == 1 or job.routed is not None:
        return 0.0
    growth = 1 - len(less.rows[0]) / len(job.rows[0]) if less else 0.0
    if _message_time(job) * (1 + more * growth) <= step_time:
        return 0.0
    loads = _port_bytes(job)
    fewer = _port_bytes(less) if less and more else loads
    busiest = max((size + more * (size - fewer[port]) for port, size in loads.items()), default=0)
    link = cluster.network
    rate = max(long_rate(fit, link) for fit in link_fits(link, job.profile))
    return max(busiest / (cluster.adapters_per_node * rate) - step_time, 0.0)


def _message_time(job: Job) -> Seconds:
    """Upper bound on the time of a node's messages, one after the other [s]."""
    slowdown = 1 + job.profile.overlap_slowdown
    times = [0.0] * len(job.workload.roles)
    for body, ranks, count in job.workload.calls():
        price = job.prices[body]
        for rank in ranks:
            times[rank] += count * (price.communication + slowdown * price.hidden)
    degrees, per_node = job.pricer.degrees, job.cluster.devices_per_node
    shares_nodes = degrees.has_near_stages or degrees.plane % per_node
    return max(times) * (min(degrees.pipeline, per_node) if shares_nodes else 1)


def _port_bytes(step: ScheduledPlan) -> dict[_Port, Bytes]:
    """Bytes that enter and leave the first nodes of each stage [B]."""
    workload = known_workload(step.plan, step.stages, step.rows)
    sizes: dict[tuple[int, _Kind], Bytes] = defaultdict(float)
    for body, (stage, *_), number in workload.calls():
        for item, _, count in leaves(body.items, body.phase):
            sent = item.message if isinstance(item, Beside) else item
            if isinstance(sent, Message) and sent.time is None and not sent.sends:
                kind = sent.pattern, sent.axis, sent.pair
                sizes[stage, kind] += number * count * sent.size
    degrees, per_node = step.pricer.degrees, step.cluster.devices_per_node
    loads: dict[_Port, Bytes] = defaultdict(float)
    for (stage, kind), size in sizes.items():
        for place in range(min(int(degrees.plane), _NODES * per_node)):
            for port, share in _shares(step, kind, stage, place):
                loads[port] += share * size
    return loads


def _shares(
    step: ScheduledPlan, kind: _Kind, stage: int, place: int
) -> Iterator[tuple[_Port, Ratio]]:
    """Fractions of a message's size that one rank puts through NICs [1]."""
    pattern, axis, pair = kind
    degrees, per_node = step.pricer.degrees, step.cluster.devices_per_node
    if pattern == "send":
        sender, receiver = (degrees.device(end, place) // per_node for end in pair)
        if sender != receiver:
            yield from (((sender, "out"), 1.0), ((receiver, "in"), 1.0))
        return
    device = degrees.device(stage, place)
    node, group = device // per_node, _devices(degrees, axis, device, place)
    local = sum(each in group for each in range(node * per_node, (node + 1) * per_node))
    nodes = min(len(group), group[-1] // per_node - group[0] // per_node + 1)
    away = 1 - local / len(group)
    match pattern:
        case "push" | "pull" if step.plan.synchronization.dedicated_servers:
            yield (node, "out" if pattern == "push" else "in"), 1 / local
            return
        case "push" | "pull":
            share = (1 - 1 / step.cluster.num_nodes) / local
        case "all-reduce" if step.pricer.algorithm == "in-network":
            share = (nodes > 1) / local
        case "all-reduce":
            share = 2 * (1 - 1 / nodes) / local
        case "all-gather" | "reduce-scatter":
            share = away / local
        case "all-to-all":
            share = away
        case "neighbour-exchange":
            share = (nodes > 1) / local
        case _:
            return
    yield from (((node, "out"), share), ((node, "in"), share))


def _devices(degrees: Degrees, axis: Axis, device: int, place: int) -> range:
    """Devices of the group that a rank is in, within its stage."""
    count, stride = map(int, degrees.span(axis))
    apart = stride if axis == "model" else int(degrees.placed(axis).stride)
    first = device - place // stride % count * apart
    return range(first, first + count * apart, apart)
