"""The time of streams of bytes on long routes.

Chunks follow each other without waiting, and each arrives one latency after it left. A stream
therefore pays its route's latency once. Latencies add up only where a rank passes on what it has
received, as around a ring, up and down a tree, or along a chain.

Limits: a ring's bytes hide none of its latencies, which can overestimate it by up to 45 % between
sites. Each bucket of a push or pull waits for its own latency. On GPUs, the Python sends of real
runs wait for every round, so their rings and trees are slower on long links than predicted.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import Seconds

_MAX_TIMED_LINKS = 64  # a large tree repeats the same few kinds of link


class Relays(NamedTuple):
    """Which streams of a tree or chain pass on the data of others.

    Fields:
        source, target: The buffer that each stream reads, and the one that it writes.
        level: Streams read what those of lower levels have written.
    """

    source: IntArray
    target: IntArray
    level: IntArray

    def sum_earlier(self, latency: FloatArray, earliest: FloatArray) -> FloatArray:
        """Return when each stream's first chunk can leave, which is never before `earliest`."""
        arrival = np.zeros(max(self.source.max(), self.target.max()) + 1)
        start = np.zeros(len(latency))
        for level in np.unique(self.level):
            streams = np.flatnonzero(self.level == level)
            start[streams] = np.maximum(arrival[self.source[streams]], earliest[streams])
            np.maximum.at(arrival, self.target[streams], start[streams] + latency[streams])
        return start

    def sum_later(self, latency: FloatArray) -> FloatArray:
        """Return how long each stream's last chunk travels until it has reached every rank."""
        backwards = Relays(self.target, self.source, -self.level)
        return latency + backwards.sum_earlier(latency, np.zeros(len(latency)))


class LinkUses(NamedTuple):
    """The time for which each stream needs each of its links, or its connection's window."""

    stream: IntArray
    link: IntArray
    time: FloatArray

    @property
    def busiest_time(self) -> Seconds:
        """The time that the busiest link needs for all its streams."""
        return float(np.bincount(self.link, self.time).max(initial=0.0))


def time_streams(uses: LinkUses, earlier: FloatArray, later: FloatArray) -> Seconds:
    """Return when the last chunk of a tree or chain arrives; see `Relays` for the latencies.

    Each link is timed alone, as if no other link limited its streams.

    >>> uses = LinkUses(np.arange(2), link=np.array([0, 1]), time=np.array([5.0, 5.0]))
    >>> earlier, later = np.array([0.0, 1.0]), np.array([2.0, 1.0])  # a chain of two hops
    >>> time_streams(uses, earlier, later)
    7.0
    >>> time_streams(uses._replace(link=np.array([0, 0])), earlier, later)
    11.0
    """
    path = earlier + later
    busy_time = np.bincount(uses.link, uses.time)
    upper_bound = np.zeros(len(busy_time))
    np.maximum.at(upper_bound, uses.link, busy_time[uses.link] + path[uses.stream])
    end = float(path.max())
    for link in np.argsort(-upper_bound, kind="stable")[:_MAX_TIMED_LINKS]:
        if upper_bound[link] <= end:
            break
        is_on_link = uses.link == link
        streams = uses.stream[is_on_link]
        departures = _share_link(earlier[streams], uses.time[is_on_link])
        end = max(end, float((departures + later[streams]).max()))
    return end


def _share_link(start: FloatArray, time: FloatArray) -> FloatArray:
    """Return when each stream has left a link that it needs for `time` from `start` on.

    Streams share the link in proportion to their bytes. All active ones then complete the same
    fraction per second, and they end in the order in which they began.
    """
    starts, batch = np.unique(start, return_inverse=True)
    waiting = deque(zip(starts.tolist(), np.bincount(batch, time).tolist(), strict=True))
    active: deque[tuple[float, Seconds]] = deque()  # the progress at which each ends, and its time
    ends = []
    now = progress = active_time = 0.0
    while waiting or active:
        next_end = now + (active[0][0] - progress) * active_time if active else np.inf
        if waiting and waiting[0][0] < next_end:
            next_start, batch_time = waiting.popleft()
            if active:
                progress += (next_start - now) / active_time
            now = next_start
            active.append((progress + 1, batch_time))
            active_time += batch_time
        else:
            now = next_end
            progress, batch_time = active.popleft()
            active_time -= batch_time
            ends.append(now)
    return np.asarray(np.array(ends)[batch])


def spread_ring_latency(
    sender: IntArray, receiver: IntArray, latency: FloatArray, num_steps: int
) -> FloatArray:
    """Return the latency per step of a repeated round; unchanged unless its sends form rings.

    A block takes one hop in each step, so the steps together wait for the longest run of that many
    consecutive hops. The sends of each ring must be listed in its order.

    >>> ranks = np.arange(4)  # two at each of two sites
    >>> spread_ring_latency(ranks, np.roll(ranks, -1), np.array([0.0, 1.0, 0.0, 1.0]), 6)
    array([0.5, 0.5, 0.5, 0.5])
    """
    # The first ring closes with the first send that returns to its first sender.
    ring_size = int((receiver == sender[0]).argmax()) + 1
    if len(sender) % ring_size:
        return latency
    if not np.array_equal(np.roll(sender.reshape(-1, ring_size), -1, 1).ravel(), receiver):
        return latency

    # A block makes whole laps and then some extra hops, which can start anywhere in the ring.
    # Differences of the running total over two laps give their latency for each start.
    hops = latency.reshape(-1, ring_size)
    num_laps, num_extra = divmod(num_steps, ring_size)
    totals = np.tile(hops, 2).cumsum(1)
    extra = totals[:, num_extra : num_extra + ring_size] - totals[:, :ring_size]
    longest = (num_laps * hops.sum(1) + extra.max(1)).max()
    return np.full(len(latency), longest / num_steps)
