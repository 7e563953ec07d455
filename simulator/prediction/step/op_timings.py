"""Estimate the time of every kernel sequence in a workload.

On a routed network, each message takes its uncontended time on its route.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
    Workload,
    iter_messages,
)
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.node_costs import CostModels
from rehearsal.simulator.timing.op_timing import OpTiming, concat_timings, message_timing
from rehearsal.simulator.timing.server_exchange import ServerExchange
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.routing.workload_routing import RoutedWorkload


def with_routed_times(cost_model: CostModel, routed: RoutedWorkload | None) -> CostModel:
    """Return a cost model in which each message takes its shortest time on any stage's route."""
    if routed is None:
        return cost_model
    times: dict[Message, Seconds] = {}
    for sequence, (message, _, num_calls) in routed.messages.items():
        traffic = routed.traffic.get(sequence)
        time = traffic.isolated_time() / num_calls if traffic else cost_model.message_time(message)
        times[message] = min(time, times.get(message, time))
    return replace(cost_model, routed_times=times)


def add_routed_times(
    all_models: Mapping[KernelSequence, CostModels], routed: RoutedWorkload
) -> dict[KernelSequence, CostModels]:
    """Apply `with_routed_times` to the cost models of every sequence, once for each model."""
    distinct = {id(model): model for models in all_models.values() for model in models}
    by_id = {key: with_routed_times(model, routed) for key, model in distinct.items()}
    return {
        sequence: tuple(by_id[id(model)] for model in models)
        for sequence, models in all_models.items()
    }


def estimate_routed_timings(
    cost_models: Mapping[KernelSequence, CostModel],
    routed: RoutedWorkload,
    unrouted_timings: Mapping[KernelSequence, OpTiming],
) -> dict[KernelSequence, OpTiming]:
    """Return the op timings with each message's uncontended time on its network route.

    `routed.merged_passes` run the kernels of identical layers first and their messages afterwards,
    which distorts how far the CPU runs ahead. So the first op of such a pass takes the launch
    stalls of the original pass, and the last op takes all of its CPU time.
    """
    timings = dict(unrouted_timings)
    timing_per_call = {}
    for sequence, traffic in routed.traffic.items():
        message, _, num_calls = routed.messages[sequence]
        time = traffic.isolated_time() / num_calls
        timing_per_call[sequence] = cost_models[sequence].time_message(
            message, time, sequence.phase, traffic.flight_time
        )
        timings[sequence] = timing_per_call[sequence].repeat(num_calls)
    for sequence, merged_parts in routed.merged_passes:
        timing_by_message_id = {
            id(routed.messages[part].message): timing_per_call[part]
            for part in merged_parts
            if part in timing_per_call
        }
        kernels = max(merged_parts, key=lambda part: timings[part].compute_time)
        unmerged_timing = _time_items(
            cost_models[kernels], sequence.items, sequence.phase, timing_by_message_id
        )
        for part in merged_parts:
            timings[part] = replace(timings[part], end_if_idle=0.0, host_time=0.0)
        first_timing, last_timing = timings[merged_parts[0]], timings[merged_parts[-1]]
        end_if_idle = (
            first_timing.device_time + unmerged_timing.end_if_idle - unmerged_timing.device_time
        )
        timings[merged_parts[0]] = replace(first_timing, end_if_idle=end_if_idle)
        timings[merged_parts[-1]] = replace(last_timing, host_time=unmerged_timing.host_time)
    return timings


def share_server_links(
    exchange: ServerExchange,
    workload: Workload,
    routed: RoutedWorkload | None,
    timings: Mapping[KernelSequence, OpTiming],
) -> dict[KernelSequence, OpTiming]:
    """Return op timings in which pushes and pulls delay each other as far as they share links.

    Each op was timed alone, but pulls have their own stream. The longer of a bucket's push and pull
    sets the pace, so it takes over the part of the shorter one that needs the same link, except
    during its own copy to or from the host. A single bucket thus takes as long as before. On a
    graph, the event engine shares the links itself and does not read these times.
    """
    ops = workload.ops
    shared = dict(timings)
    # A pull's first dependency is the push of the same bucket.
    pairs = {
        ops[op.dependencies[0]].sequence: op.sequence
        for op in ops
        if op.stream == "pull" and op.dependencies
    }
    for push, pull in pairs.items():
        if routed is None:
            (pushed,) = iter_messages(push.items)
            (pulled,) = iter_messages(pull.items)
            port_time = partial(exchange.port_time, pp_rank=pushed.pair[0])
            push_time = port_time(pushed.num_bytes, 0)
            pull_time = port_time(0, pulled.num_bytes)
            joint_time = port_time(pushed.num_bytes, pulled.num_bytes)
        else:
            push_time = exchange.servers.link_slowdown * routed.busiest_link_time([push])
            pull_time = exchange.servers.link_slowdown * routed.busiest_link_time([pull])
            joint_time = exchange.servers.link_slowdown * routed.busiest_link_time([push, pull])
        longer, shorter = (push, pull) if push_time >= pull_time else (pull, push)
        if shorter_time := min(push_time, pull_time):
            copy_time = timings[pull].device_time - pull_time
            # The excess of both together is the part of the shorter one that needs the same link.
            delay = (joint_time - max(push_time, pull_time)) * max(1 - copy_time / shorter_time, 0)
            shared[longer] = _lengthen(timings[longer], delay)
            shared[shorter] = _lengthen(timings[shorter], -delay)
    return shared


def _lengthen(timing: OpTiming, time: Seconds) -> OpTiming:
    return timing.followed_by(message_timing(time, 0.0))


def _time_items(
    cost_model: CostModel,
    items: Iterable[SequenceItem],
    phase: Phase,
    timing_by_message_id: Mapping[int, OpTiming],
) -> OpTiming:
    """Return the timing of consecutive kernels and messages, some with given timings."""

    def time_item(item: SequenceItem) -> OpTiming:
        if isinstance(item, Repeat):
            once = _time_items(cost_model, item.items, item.phase or phase, timing_by_message_id)
            return once.repeat(item.count)
        if isinstance(item, OverlappedMessage):
            kernel_timing = cost_model.items_timing(item.kernels, phase)
            return cost_model.time_overlap(time_item(item.message), kernel_timing)
        return timing_by_message_id.get(id(item)) or cost_model.item_timing(item, phase)

    return concat_timings(map(time_item, items))


def estimate_timings(cost_model: CostModel, workload: Workload) -> dict[KernelSequence, OpTiming]:
    """Return the timing of every kernel sequence in a workload."""
    return {sequence: cost_model.sequence_timing(sequence) for sequence in workload.sequences}
