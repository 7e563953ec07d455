"""Phases: a round with its repetitions as one job on the network."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.jobs import limited_rates, one_flow, subset
from rehearsal.simulator.engines.network.routed_messages import RoutedRound
from rehearsal.topologies.graphs.arrays import Floats, Integers, renumbered, sums
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Seconds

_SAME = 2.0**-40  # what differs by less does so by rounding
_MANY, _CLOSE = 2_000, 1e-3  # messages that are not simulated for so small a gain


@dataclass(frozen=True, eq=False)
class Phase:
    """One job, and how long it takes alone.

    Fields:
        link: that it crosses.
        share: of the bytes of its busiest link, on each link [1].
        size: bytes on its busiest link [B].
        weight: messages on its busiest link [1].
        latency: of all repetitions [s].
        limit: of its rate on the busiest link [B/s].
        transfer: alone on the network, latency apart [s].
    """

    link: Integers
    share: Floats
    size: Bytes
    weight: Count
    latency: Seconds
    limit: BytesPerSecond
    transfer: Seconds

    @cached_property
    def flow(self) -> tuple[Flows, Floats]:
        """The job as a flow, with the bytes of its busiest link [B]."""
        return one_flow(self.link, self.size * self.share, self.weight)

    def time(self) -> Seconds:
        """Uncontended time [s]."""
        return self.latency + self.transfer

    def repeats(self, other: Phase) -> bool:
        """Whether it treats the links as another does, however long."""
        if (self.weight, self.limit) != (other.weight, other.limit):
            return False
        if not np.array_equal(self.link, other.link):
            return False
        return bool(np.all(np.abs(self.share - other.share) <= _SAME))


def even_phase(round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond) -> Phase | None:
    """A round as a job, or None if its messages do not go and end together.

    Args:
        round_: with its repetitions.
        bandwidth: of every link [B/s].
        flow_limit: of the rate of one message [B/s].
    """
    if not is_one(round_.latency) or not end_together(round_, bandwidth, flow_limit):
        return None
    least = float(round_.size.max()) / flow_limit
    time = _longest(round_, bandwidth, flow_limit)
    return _phase(round_, float(round_.latency.max()), time, least)


def end_together(round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond) -> bool:
    """Whether the messages of a round take equally long if all move at once.

    Messages of one size do if each crosses a link that is as busy as the busiest, so
    their rates need not be solved for.
    """
    if not is_one(round_.size):
        return is_one(_transfer_times(round_, bandwidth, flow_limit))
    start, link = round_.flows[:2]
    if not np.diff(start).all():
        return not len(link)
    longest = _longest(round_, bandwidth, flow_limit) * (1 - _SAME)
    load = round_.load
    is_full = np.zeros(load.link[-1] + 1, bool)
    is_full[load.link] = load.size / bandwidth[load.link] >= longest
    is_limited = round_.size[0] / flow_limit >= longest
    return bool(is_limited or np.logical_or.reduceat(is_full[link], start[:-1]).all())


def _longest(round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond) -> Seconds:
    """Transfer time of the slowest message if all of a round move at once [s]."""
    if not is_one(round_.size):
        return float(_transfer_times(round_, bandwidth, flow_limit).max())
    if not len(round_.flows.link):
        return 0.0
    return max(_busiest_time(round_, bandwidth), float(round_.size[0]) / flow_limit)


def _busiest_time(round_: RoutedRound, bandwidth: Floats) -> Seconds:
    """Time that the busiest link needs for one repetition of a round [s]."""
    load = round_.load
    return float((load.size / bandwidth[load.link]).max(initial=0.0))


def uniform_phase(
    round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond
) -> Phase | None:
    """A round of messages of one size and latency as a job; None for other rounds.

    Its busiest link sets the pace; see `paced_phase`.
    """
    if not (is_one(round_.size) and is_one(round_.latency)):
        return None
    time = _longest(round_, bandwidth, flow_limit)
    return _phase(round_, float(round_.latency[0]), time, time)


def staggered_time(
    round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond
) -> Seconds | None:
    """Time of a round's equal messages, sent once [s]; None if bounds leave it open.

    A link is done no sooner than its least latency plus its bytes / bandwidth. No
    message is slower than its fair share with all at once, so all are done by the
    greatest latency plus bytes / bandwidth of some link. The two agree if the messages
    of the decisive link have equally many hops, and are close if messages are long.

    Source: derived above.
    """
    start, link = round_.flows[:2]
    if not is_one(round_.size) or not len(link) or flow_limit < np.inf:
        return None
    load = round_.load
    latency = np.repeat(round_.latency, np.diff(start))
    first, last = np.full(load.link[-1] + 1, np.inf), np.zeros(load.link[-1] + 1)
    np.minimum.at(first, link, latency)
    np.maximum.at(last, link, latency)
    transfer = load.size / bandwidth[load.link]
    lower, upper = ((each[load.link] + transfer).max() for each in (first, last))
    tolerance = _CLOSE if len(round_.size) > _MANY else _SAME
    if upper - lower > upper * tolerance:
        return None
    return float(max(upper, round_.latency.max()))


def paced_phase(round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond) -> Phase | None:
    """A round that is all there is as a job, or None if that is not exact.

    If no message slows another, each always takes the same time, and all wait, by way
    of their neighbours, for the one that takes longest: n repetitions take n times as
    long as that one, from the first on, however far the others run ahead.

    So it is where messages do slow each other but are equal in size and latency. The
    least rate of all, r, is that of the messages on some link that is full. Each pair
    has one message under way at most, so no link is ever more crowded than when all
    move at once, and no message is ever slower than r. Hence at the end of a turn of
    the slowest everyone is ready, and they begin the next one together, at r again.

    Args:
        round_: with its repetitions.
        bandwidth: of every link [B/s].
        flow_limit: of the rate of one message [B/s].

    Source: derived above; the longest chain of messages has n of the longest.
    """
    if uniform := uniform_phase(round_, bandwidth, flow_limit):
        return uniform
    times = _transfer_times(round_, bandwidth, flow_limit)
    alone = np.zeros(len(times))
    owner = np.repeat(np.arange(len(times)), np.diff(round_.flows.start))
    hop_times = round_.size[owner] * round_.flows.share / bandwidth[round_.flows.link]
    np.maximum.at(alone, owner, hop_times)
    np.maximum(alone, round_.size / flow_limit, out=alone, where=alone > 0)
    if np.any(times - alone > times * _SAME):
        return None
    slowest = int((round_.latency + times).argmax())
    time = float(times[slowest])
    return _phase(round_, float(round_.latency[slowest]), time, time)


def _transfer_times(round_: RoutedRound, bandwidth: Floats, flow_limit: BytesPerSecond) -> Floats:
    """Time of each message if all of a round move at once [s].

    Args:
        round_: with its messages.
        bandwidth: of every link [B/s].
        flow_limit: of the rate of one message [B/s].
    """
    times = np.zeros(len(round_.size))
    moving = np.flatnonzero(np.diff(round_.flows.start))
    if len(moving):
        is_all = len(moving) == len(times)
        flows = round_.flows if is_all else subset(round_.flows, moving)
        limits = np.full(len(moving), flow_limit)
        rates = limited_rates(flows, limits, bandwidth)
        times[moving] = round_.size[moving] / rates
    return times


def is_one(values: Floats) -> bool:
    """Whether values differ by no more than rounding."""
    return bool(values.max() - values.min() <= values.max() * _SAME)


def paced_time(round_: RoutedRound, bandwidth: Floats) -> Seconds:
    """A round's longest latency plus the time of its busiest link [s]."""
    return float(round_.latency.max(initial=0.0)) + _busiest_time(round_, bandwidth)


def timed_phase(round_: RoutedRound, bandwidth: Floats, time: Seconds) -> Phase:
    """A round as a job of a given length.

    Args:
        round_: with its repetitions.
        bandwidth: of every link [B/s].
        time: of one repetition alone [s].
    """
    # Those that start early have moved before the last one starts.
    moving = _busiest_time(round_, bandwidth)
    latency = max(min(float(round_.latency.max()), time - moving), 0.0)
    return _phase(round_, latency, time - latency, time - latency)


def _phase(round_: RoutedRound, latency: Seconds, transfer: Seconds, least: Seconds) -> Phase:
    """A round as a job.

    Args:
        round_: with its repetitions.
        latency: of one repetition [s].
        transfer: of one repetition, alone on the network [s].
        least: that one repetition takes on whatever links [s].
    """
    link, size, flows = round_.load
    largest = float(size.max(initial=0.0))
    return Phase(
        link=link,
        share=size / largest if len(link) else size,
        size=largest * round_.count,
        weight=float(flows[size.argmax()]) if len(link) else 1.0,
        latency=latency * round_.count,
        limit=largest / least if least > 0 else np.inf,
        transfer=transfer * round_.count,
    )


def summed(loads: Sequence[tuple[Integers, Floats]]) -> tuple[Integers, Floats]:
    """Links that any of some loads is on, and the sum on each."""
    none = np.zeros(0, np.int64)
    link, of = renumbered(np.concatenate([none, *(link for link, _ in loads)]))
    sizes = np.concatenate([np.zeros(0), *(size for _, size in loads)])
    return link, sums(of, sizes, len(link))


def whole_phase(rounds: Sequence[Phase], bandwidth: Floats, time: Seconds) -> Phase:
    """A whole collective as one job, which uses each link at its mean rate.

    Args:
        rounds: of the collective.
        bandwidth: of every link [B/s].
        time: that it takes alone [s].
    """
    link, size = summed([(each.link, each.size * each.share) for each in rounds])
    largest = float(size.max(initial=0.0))
    if not largest:
        return Phase(link, size, 0.0, 1.0, time, np.inf, 0.0)
    moving = float((size / bandwidth[link]).max())
    latency = max(min(sum(each.latency for each in rounds), time - moving), 0.0)
    # Against other flows it counts as its messages in flight on its busiest link.
    most = link[size.argmax()]
    shares = [float(each.share[each.link == most].sum()) for each in rounds]
    weight = sum(
        each.weight * share * each.size * share / largest
        for each, share in zip(rounds, shares, strict=True)
    )
    return Phase(
        link=link,
        share=size / largest,
        size=largest,
        weight=weight,
        latency=latency,
        limit=largest / (time - latency),
        transfer=time - latency,
    )


def merged(phases: Sequence[Phase]) -> tuple[Phase, ...]:
    """Phases with those in a row that treat the links alike as one."""
    result: list[Phase] = []
    for phase in phases:
        if result and phase.repeats(result[-1]):
            last = result[-1]
            result[-1] = replace(
                last,
                size=last.size + phase.size,
                latency=last.latency + phase.latency,
                transfer=last.transfer + phase.transfer,
            )
        else:
            result.append(phase)
    return tuple(result)
