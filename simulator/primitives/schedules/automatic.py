"""A zero-bubble schedule found for given times and a memory limit: a greedy search.

All ranks run on one clock, and each takes its next pass when it is free:

* before its first I, an F whenever it has one and room for it, unless that would
  delay the I;
* after that F and I in turn, waiting for the one whose turn it is;
* a W instead, if one is there, when F lacks room, when W fits into the wait, or when
  the wait would make this rank the one that has waited longest.

Source: the heuristic of Qi et al., arXiv:2401.10241, section 3.1, written anew; its
bubbles at twice the memory of 1F1B are those of the paper's table 5 (tested).
"""

from __future__ import annotations

from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Schedule
from rehearsal.simulator.primitives.schedules.one_direction import zero_bubble
from rehearsal.topologies.units import Count, Ratio, Seconds


class Times(NamedTuple):
    """What a search goes by.

    Fields:
        forward, backward_input, backward_weight: of one micro-batch on one rank [s].
        transfer: from a stage to the next [s].
        weight_share: of what a micro-batch keeps, the part that stays from I to W [1].
    """

    forward: Seconds = 1.0
    backward_input: Seconds = 1.0
    backward_weight: Seconds = 1.0
    transfer: Seconds = 0.0
    weight_share: Ratio = 1.0


def automatic(pipeline: int, microbatches: int, times: Times, limit: Count) -> Schedule:
    """The best of the searched schedules, ZB-H1, and ZB-H2 where it fits.

    The best is the one whose longest row is shortest: what counts where steps follow
    one another without meeting (post-validation), as in the paper.

    Args:
        pipeline: p [1].
        microbatches: m [1].
        times: to go by.
        limit: micro-batches whose activations a rank can keep, at least p [1].
    """
    candidates = [
        _Search(pipeline, microbatches, times, limit, may_swap=may_swap).run()
        for may_swap in (False, True)
    ]
    for depth in (1, 2):
        if depth * (pipeline - 1) + 1 <= limit:
            rows = (zero_bubble(rank, pipeline, microbatches, depth) for rank in range(pipeline))
            candidates.append(tuple(rows))
    return min(candidates, key=lambda rows: longest_row(rows, times))


_SLACK = 2.0**-30  # of a pass; sums of the same times in another order


@dataclass(slots=True)
class _Rank:
    """How far a rank has come; numbers of passes done [1] and times [s]."""

    forwards: int = 0
    inputs: int = 0
    weights: int = 0
    free: Seconds = 0.0
    waited: Seconds = 0.0
    last: Kind = "I"

    def kept(self, share: Ratio) -> float:
        """Micro-batches whose activations are there [1]."""
        return self.forwards - (1 - share) * self.inputs - share * self.weights


class _Ends:
    """When passes end, by kind and rank in the order of micro-batches [s]."""

    def __init__(self, pipeline: int) -> None:
        self.of: dict[Kind, list[list[Seconds]]] = {
            kind: [[] for _ in range(pipeline)] for kind in ("F", "I", "W")
        }

    def awaited(self, kind: Kind, rank: int) -> list[Seconds] | None:
        """Ends of the passes that a rank's come after; None if those wait for none."""
        if kind == "F" and rank > 0:
            return self.of["F"][rank - 1]
        if kind == "I" and rank + 1 < len(self.of["I"]):
            return self.of["I"][rank + 1]
        return None


class _Search:
    """One run of the clock; `run` is called once."""

    def __init__(
        self, pipeline: int, microbatches: int, times: Times, limit: Count, *, may_swap: bool
    ) -> None:
        """Prepare; `may_swap` lets I go first while the F whose turn it is lacks."""
        self.last = pipeline - 1
        self.microbatches = microbatches
        self.times = times
        self.limit = limit
        self.may_swap = may_swap
        self.slack = _SLACK * times.forward
        self.ranks = [_Rank() for _ in range(pipeline)]
        self.rows: list[list[Action]] = [[] for _ in range(pipeline)]
        self.ends = _Ends(pipeline)
        self.wake = [(0.0, rank) for rank in range(pipeline)]

    def run(self) -> Schedule:
        """Rows; the moments at which ranks look for work pass in order."""
        while self.wake:
            now, index = heappop(self.wake)
            if now < self.ranks[index].free - self.slack:
                continue
            kind, until = self.choose(index, now)
            if kind is not None:
                self.take(index, kind, now)
            elif now < until < inf:
                heappush(self.wake, (until, index))
        return tuple(map(tuple, self.rows))

    def choose(self, index: int, now: Seconds) -> tuple[Kind | None, Seconds]:
        """Pass that a rank runs now; or None, and the time until which it waits."""
        rank = self.ranks[index]
        forward, backward = self.forward_ready(index), self.input_ready(index)
        soon = now + self.slack
        if rank.inputs == 0:
            if backward <= soon:
                return "I", now
            is_late = backward < inf and now + self.times.forward > backward
            if forward <= soon and not is_late:
                return "F", now
            return None, min(forward, backward)
        is_forward = rank.last == "I" and rank.forwards < self.microbatches
        if is_forward and rank.weights < rank.inputs and not self.has_room(rank):
            return "W", now
        until = forward if is_forward else backward
        if until <= soon:
            return ("F" if is_forward else "I"), now
        if is_forward and self.may_swap:
            if backward <= soon:
                return "I", now
            until = min(until, backward)
        return ("W" if self.fills(rank, until - now) else None), until

    def fills(self, rank: _Rank, gap: Seconds) -> bool:
        """Whether a rank that has to wait does a W meanwhile."""
        if rank.weights == rank.inputs:
            return False
        longest = max(peer.waited for peer in self.ranks)
        fits = gap >= self.times.backward_weight - self.slack
        return fits or rank.waited + gap > longest

    def has_room(self, rank: _Rank) -> bool:
        """Whether the activations of one more forward fit."""
        return rank.kept(self.times.weight_share) + 1 <= self.limit + _SLACK

    def forward_ready(self, index: int) -> Seconds:
        """Earliest start of a rank's next F; infinity if that is not known."""
        rank = self.ranks[index]
        if rank.forwards == self.microbatches or not self.has_room(rank):
            return inf
        if index == 0:
            return 0.0
        before = self.ends.of["F"][index - 1]
        if rank.forwards == len(before):
            return inf
        return before[rank.forwards] + self.times.transfer

    def input_ready(self, index: int) -> Seconds:
        """Earliest start of a rank's next I; infinity if that is not known."""
        rank = self.ranks[index]
        if rank.inputs == rank.forwards:
            return inf
        if index == self.last:
            return self.ends.of["F"][index][rank.inputs]
        behind = self.ends.of["I"][index + 1]
        if rank.inputs == len(behind):
            return inf
        return behind[rank.inputs] + self.times.transfer

    def take(self, index: int, kind: Kind, now: Seconds) -> None:
        """Let a rank do a pass, and wake whoever may wait for it."""
        rank, row = self.ranks[index], self.rows[index]
        if row:
            rank.waited += now - rank.free
        if kind == "F":
            number, time, neighbour = rank.forwards, self.times.forward, index + 1
            rank.forwards += 1
        elif kind == "I":
            number, time, neighbour = rank.inputs, self.times.backward_input, index - 1
            rank.inputs += 1
        else:
            number, time, neighbour = rank.weights, self.times.backward_weight, -1
            rank.weights += 1
        row.append(Action(index, kind, number))
        rank.free = now + time
        self.ends.of[kind][index].append(rank.free)
        heappush(self.wake, (rank.free, index))
        if kind != "W":
            rank.last = kind
        if 0 <= neighbour <= self.last:
            heappush(self.wake, (rank.free + self.times.transfer, neighbour))


def longest_row(rows: Schedule, times: Times) -> Seconds:
    """The longest time from a rank's first pass to its last [s].

    Steps of such rows follow one another without a gap on that rank, if no rank waits
    for the others between steps.
    """
    durations = {"F": times.forward, "I": times.backward_input, "W": times.backward_weight}
    ends = _Ends(len(rows))
    free, begin, places = ([0.0] * len(rows), [0.0] * len(rows), [0] * len(rows))
    is_moving = True
    while is_moving:
        is_moving = False
        for rank, row in enumerate(rows):
            now, first = free[rank], places[rank]
            for _, kind, number in row[first:]:
                awaited = ends.awaited(kind, rank)
                if awaited is not None:
                    if number >= len(awaited):
                        break
                    now = max(awaited[number] + times.transfer, now)
                if places[rank] == 0:
                    begin[rank] = now
                now += durations[kind]
                ends.of[kind][rank].append(now)
                places[rank] += 1
            free[rank] = now
            is_moving = is_moving or places[rank] > first
    return max(stop - start for stop, start in zip(free, begin, strict=True))
