"""Approximate a collective's repeated round of sends by one flow, called a phase.

A flow moves bytes continuously over a set of links. `bandwidth` is per link.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import (
    build_single_flow,
    capped_fair_rates,
    select_flows,
)
from rehearsal.simulator.engines.network.routed_rounds import MIN_WIDE_MESSAGES, RoutedRound
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, factorize, segment_sum
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds

_TOLERANCE = 2.0**-40  # smaller relative differences are rounding errors
BANDWIDTH_BOUND_TOLERANCE = 0.01  # of the busiest link's time


@dataclass(frozen=True, eq=False)
class FlowPhase:
    """One phase of a collective, modelled as a single continuous flow over many links.

    Fields:
        fraction: Bytes on each link relative to the busiest link.
        size, weight, max_rate: Bytes, number of messages and rate limit on the busiest link.
        latency: Total over all repetitions of the round.
        transfer_time: Time on an idle network, without the latency.
        is_exact: False if its messages may take up to 1 % longer on an idle network.
    """

    link: IntArray
    fraction: FloatArray
    size: Bytes
    weight: Count
    latency: Seconds
    max_rate: BytesPerSecond
    transfer_time: Seconds
    is_exact: bool = True

    @cached_property
    def flow(self) -> tuple[Flows, FloatArray]:
        """The phase as a flow, with the bytes on its busiest link."""
        return build_single_flow(self.link, self.size * self.fraction, self.weight)

    def time(self) -> Seconds:
        """Return the phase's latency plus transfer time on an idle network."""
        return self.latency + self.transfer_time

    def has_same_footprint(self, other: FlowPhase) -> bool:
        """Return whether both phases load the links alike, regardless of duration."""
        if (self.weight, self.max_rate) != (other.weight, other.max_rate):
            return False
        if not np.array_equal(self.link, other.link):
            return False
        return bool(np.all(np.abs(self.fraction - other.fraction) <= _TOLERANCE))


def build_even_phase(round_: RoutedRound, bandwidth: FloatArray) -> FlowPhase | None:
    """Turn a round into one flow if its messages start and end together; else None."""
    has_one_latency = are_all_close(round_.latency)
    if not (has_one_latency and messages_end_together(round_, bandwidth)):
        return None
    time = _max_transfer_time(round_, bandwidth)
    return _build_phase(round_, float(round_.latency.max()), time, 0.0)


def messages_end_together(round_: RoutedRound, bandwidth: FloatArray) -> bool:
    """Return whether a round's messages take equally long when sent at once.

    Equal-sized messages do if each crosses a link as busy as the busiest, which needs no solving.
    """
    if not are_all_close(round_.size):
        return are_all_close(_transfer_times(round_, bandwidth))
    offsets, link = round_.flows[:2]
    if not np.diff(offsets).all():
        return not len(link)
    max_time = _max_transfer_time(round_, bandwidth) * (1 - _TOLERANCE)
    load = round_.load
    is_bottleneck = np.zeros(load.link[-1] + 1, bool)
    is_bottleneck[load.link] = load.size / bandwidth[load.link] >= max_time
    return bool(np.logical_or.reduceat(is_bottleneck[link], offsets[:-1]).all())


def _max_transfer_time(round_: RoutedRound, bandwidth: FloatArray) -> Seconds:
    """Return the transfer time of a round's slowest message when all run at once."""
    if not are_all_close(round_.size):
        return float(_transfer_times(round_, bandwidth).max())
    return _bottleneck_time(round_, bandwidth)


def _bottleneck_time(round_: RoutedRound, bandwidth: FloatArray) -> Seconds:
    """Return the time that the busiest link needs for one repetition of a round."""
    load = round_.load
    return float((load.size / bandwidth[load.link]).max(initial=0.0))


def build_uniform_phase(round_: RoutedRound, bandwidth: FloatArray) -> FlowPhase | None:
    """Turn a round into one flow if its messages have one size and latency; else None.

    The busiest link sets the time; see `build_lockstep_phase`.
    """
    if not (are_all_close(round_.size) and are_all_close(round_.latency)):
        return None
    time = _max_transfer_time(round_, bandwidth)
    return _build_phase(round_, float(round_.latency[0]), transfer_time=time, min_time=time)


def build_bandwidth_bound_phase(round_: RoutedRound, bandwidth: FloatArray) -> FlowPhase | None:
    """Turn a round into one flow if its busiest link determines its time; else None.

    A link needs bytes / bandwidth after its first message starts. No message is slower than with an
    equal share of each of its links. These two bounds must agree, within 1 % for a wide round.
    """
    offsets, link = round_.flows[:2]
    if not len(link):
        return None
    load = round_.load
    hops = np.diff(offsets)
    load_index = np.searchsorted(load.link, link)
    latency = np.repeat(round_.latency, hops)
    min_latency = np.full(len(load.link), np.inf)
    np.minimum.at(min_latency, load_index, latency)
    # After the first repetition, a link may stay busy while some of its messages wait.
    link_times = min_latency / round_.count + load.size / bandwidth[load.link]
    time_per_byte = (load.num_messages / bandwidth[load.link])[load_index]
    message_times = latency + np.repeat(round_.size, hops) * time_per_byte
    low = float(max(link_times.max(), round_.latency.max()))
    high = float(max(message_times.max(), round_.latency.max()))
    is_exact = high - low <= high * _TOLERANCE
    is_wide = len(round_.size) >= MIN_WIDE_MESSAGES
    if is_exact or (
        is_wide and high - low <= BANDWIDTH_BOUND_TOLERANCE * _bottleneck_time(round_, bandwidth)
    ):
        return replace(build_timed_phase(round_, bandwidth, low), is_exact=is_exact)
    return None


def build_lockstep_phase(round_: RoutedRound, bandwidth: FloatArray) -> FlowPhase | None:
    """Turn a collective's single repeated round into one flow; None if it needs a simulation.

    Ranks wait for their neighbours, so n repetitions take n times as long as the slowest message.
    That holds in three cases. If all messages have one size and latency, none is slower than when
    all send at once, so all are ready when the slowest finish. If no message slows another, each
    always takes the same time. Otherwise the round must be bandwidth-bound.
    """
    if uniform_flow := build_uniform_phase(round_, bandwidth):
        return uniform_flow

    # Messages slow each other if one takes longer than it would alone on its slowest hop.
    transfer_times = _transfer_times(round_, bandwidth)
    uncontended_times = np.zeros(len(transfer_times))
    message_index = np.repeat(np.arange(len(transfer_times)), np.diff(round_.flows.offsets))
    hop_times = round_.size[message_index] * round_.flows.fraction / bandwidth[round_.flows.link]
    np.maximum.at(uncontended_times, message_index, hop_times)
    if np.any(transfer_times - uncontended_times > transfer_times * _TOLERANCE):
        return build_bandwidth_bound_phase(round_, bandwidth)
    slowest_message = int((round_.latency + transfer_times).argmax())
    time = float(transfer_times[slowest_message])
    return _build_phase(round_, float(round_.latency[slowest_message]), time, time)


def _transfer_times(round_: RoutedRound, bandwidth: FloatArray) -> FloatArray:
    """Return the transfer time of each message when all of a round run at once."""
    times = np.zeros(len(round_.size))
    routed = np.flatnonzero(np.diff(round_.flows.offsets))
    if len(routed):
        is_all = len(routed) == len(times)
        flows = round_.flows if is_all else select_flows(round_.flows, routed)
        rates = capped_fair_rates(flows, np.full(len(routed), np.inf), bandwidth)
        times[routed] = round_.size[routed] / rates
    return times


def are_all_close(values: FloatArray) -> bool:
    """Return whether values differ only by rounding errors."""
    return bool(values.max() - values.min() <= values.max() * _TOLERANCE)


def bottleneck_round_time(round_: RoutedRound, bandwidth: FloatArray) -> Seconds:
    """Return a round's highest latency plus the time of its busiest link."""
    return float(round_.latency.max(initial=0.0)) + _bottleneck_time(round_, bandwidth)


def build_timed_phase(round_: RoutedRound, bandwidth: FloatArray, time: Seconds) -> FlowPhase:
    """Turn a round into one flow, given the uncontended `time` of one repetition."""
    # Messages with a lower latency already send before the last one starts.
    busy_time = _bottleneck_time(round_, bandwidth)
    latency = max(min(float(round_.latency.max()), time - busy_time), 0.0)
    return _build_phase(round_, latency, time - latency, time - latency)


def _build_phase(
    round_: RoutedRound, latency: Seconds, transfer_time: Seconds, min_time: Seconds
) -> FlowPhase:
    """Turn a round into one flow, given the latency and transfer time of one repetition.

    `min_time` bounds the transfer time from below, however fast the links are.
    """
    link, size, num_messages = round_.load
    peak_bytes = float(size.max(initial=0.0))
    return FlowPhase(
        link=link,
        fraction=size / peak_bytes if len(link) else size,
        size=peak_bytes * round_.count,
        weight=float(num_messages[size.argmax()]) if len(link) else 1.0,
        latency=latency * round_.count,
        max_rate=peak_bytes / min_time if min_time > 0 else np.inf,
        transfer_time=transfer_time * round_.count,
    )


def sum_link_loads(loads: Sequence[tuple[IntArray, FloatArray]]) -> tuple[IntArray, FloatArray]:
    """Sum `(links, bytes)` pairs; return the links in use and the total on each."""
    no_links = np.zeros(0, np.int64)
    link, link_index = factorize(np.concatenate([no_links, *(link for link, _ in loads)]))
    sizes = np.concatenate([np.zeros(0), *(size for _, size in loads)])
    return link, segment_sum(link_index, sizes, len(link))


def collapse_phases(phases: Sequence[FlowPhase], bandwidth: FloatArray, time: Seconds) -> FlowPhase:
    """Merge a collective's phases into one constant-rate flow that takes `time`."""
    link, size = sum_link_loads([(phase.link, phase.size * phase.fraction) for phase in phases])
    peak_bytes = float(size.max(initial=0.0))
    if not peak_bytes:
        return FlowPhase(link, size, 0.0, 1.0, time, np.inf, 0.0)
    busy_time = float((size / bandwidth[link]).max())
    latency = max(min(sum(phase.latency for phase in phases), time - busy_time), 0.0)
    # Its weight is the mean number of messages in flight on its busiest link.
    busiest_link = link[size.argmax()]
    busiest_link_fractions = [
        float(phase.fraction[phase.link == busiest_link].sum()) for phase in phases
    ]
    weight = sum(
        phase.weight * fraction * phase.size * fraction / peak_bytes
        for phase, fraction in zip(phases, busiest_link_fractions, strict=True)
    )
    return FlowPhase(
        link=link,
        fraction=size / peak_bytes,
        size=peak_bytes,
        weight=weight,
        latency=latency,
        max_rate=peak_bytes / (time - latency),
        transfer_time=time - latency,
    )


def merge_similar_phases(phases: Sequence[FlowPhase]) -> tuple[FlowPhase, ...]:
    """Merge consecutive phases that load the links alike."""
    merged: list[FlowPhase] = []
    for phase in phases:
        if merged and phase.has_same_footprint(merged[-1]):
            previous_phase = merged[-1]
            merged[-1] = replace(
                previous_phase,
                size=previous_phase.size + phase.size,
                latency=previous_phase.latency + phase.latency,
                transfer_time=previous_phase.transfer_time + phase.transfer_time,
            )
        else:
            merged.append(phase)
    return tuple(merged)
