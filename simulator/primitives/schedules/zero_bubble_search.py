"""Greedy search for a zero-bubble schedule, given pass times and a memory limit.

An idle rank picks a forward (F), input-gradient (I) or weight-gradient (W) pass. Before its first
I, it runs an F if one is ready, fits in memory and does not delay that I. After that it alternates
F and I, and waits for whichever is next. It runs a pending W instead if the F does not fit in
memory, if the W fits into the wait, or if waiting would give this rank the largest bubble.

Source: the heuristic of Qi et al., arXiv:2401.10241, section 3.1, reimplemented. Tests check its
bubbles at twice the memory of 1F1B against the paper's table 5.
"""

from __future__ import annotations

from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, PassKind, Schedule
from rehearsal.simulator.primitives.schedules.generators import zero_bubble_schedule
from rehearsal.units import Count, Ratio, Seconds


class PassTimes(NamedTuple):
    """Seconds per micro-batch of a stage's forward, input-gradient and weight-gradient pass.

    Fields:
        transfer: From one stage to the next.
        wgrad_memory_fraction: Fraction of the activations still held between the two gradient
            passes.
    """

    forward: Seconds = 1.0
    backward_input: Seconds = 1.0
    backward_weight: Seconds = 1.0
    transfer: Seconds = 0.0
    wgrad_memory_fraction: Ratio = 1.0


def search_zero_bubble_schedule(
    pp_size: int, num_microbatches: int, times: PassTimes, max_in_flight: Count
) -> Schedule:
    """Return the fastest zero-bubble schedule: a greedy one, ZB-H1, or ZB-H2 if it fits.

    As in the paper, schedules are compared by `max_rank_span`, the step time if no barrier
    separates steps. `max_in_flight` limits the micro-batches whose activations a rank holds, and is
    at least `pp_size`.
    """
    candidates = [
        _ZeroBubbleSearch(pp_size, num_microbatches, times, max_in_flight, may_swap=may_swap).run()
        for may_swap in (False, True)
    ]
    for depth in (1, 2):
        if depth * (pp_size - 1) + 1 <= max_in_flight:
            schedule = (
                zero_bubble_schedule(rank, pp_size, num_microbatches, depth)
                for rank in range(pp_size)
            )
            candidates.append(tuple(schedule))
    return min(candidates, key=lambda schedule: max_rank_span(schedule, times))


_TOLERANCE = 2.0**-30  # fraction of a pass; absorbs floating-point summation order


@dataclass(slots=True)
class _RankProgress:
    """The passes that a rank has run so far, and its times in seconds."""

    num_forward: int = 0
    num_dgrad: int = 0
    num_wgrad: int = 0
    idle_at: Seconds = 0.0
    bubble_time: Seconds = 0.0
    last_kind: PassKind = "I"

    def in_flight(self, wgrad_memory_fraction: Ratio) -> float:
        """Return the activation memory in use, in micro-batches."""
        return (
            self.num_forward
            - (1 - wgrad_memory_fraction) * self.num_dgrad
            - wgrad_memory_fraction * self.num_wgrad
        )


class _EndTimes:
    """The end times of passes in seconds, by kind, rank and micro-batch."""

    def __init__(self, pp_size: int) -> None:
        self.by_kind: dict[PassKind, list[list[Seconds]]] = {
            kind: [[] for _ in range(pp_size)] for kind in ("F", "I", "W")
        }

    def dependency_end_times(self, kind: PassKind, rank: int) -> list[Seconds] | None:
        """Return the end times of the neighbour's passes that a rank waits for."""
        if kind == "F" and rank > 0:
            return self.by_kind["F"][rank - 1]
        if kind == "I" and rank + 1 < len(self.by_kind["I"]):
            return self.by_kind["I"][rank + 1]
        return None


class _ZeroBubbleSearch:
    """The state of one greedy search for a zero-bubble schedule; call `run` only once."""

    def __init__(
        self,
        pp_size: int,
        num_microbatches: int,
        times: PassTimes,
        max_in_flight: Count,
        *,
        may_swap: bool,
    ) -> None:
        """With `may_swap`, an input-gradient pass may run while the next forward is not ready."""
        self.last_rank = pp_size - 1
        self.num_microbatches = num_microbatches
        self.times = times
        self.max_in_flight = max_in_flight
        self.may_swap = may_swap
        self.tolerance = _TOLERANCE * times.forward
        self.ranks = [_RankProgress() for _ in range(pp_size)]
        self.schedule: list[list[Action]] = [[] for _ in range(pp_size)]
        self.end_times = _EndTimes(pp_size)
        self.wakeups = [(0.0, rank) for rank in range(pp_size)]

    def run(self) -> Schedule:
        """Simulate the ranks in time order, and return the passes that each one chose."""
        while self.wakeups:
            now, pp_rank = heappop(self.wakeups)
            # Skip a wake-up of a busy rank. It has another one for when its pass ends.
            if now < self.ranks[pp_rank].idle_at - self.tolerance:
                continue
            kind, wake_time = self.choose_pass(pp_rank, now)
            if kind is not None:
                self.run_pass(pp_rank, kind, now)
            elif now < wake_time < inf:
                heappush(self.wakeups, (wake_time, pp_rank))
        return tuple(map(tuple, self.schedule))

    def choose_pass(self, pp_rank: int, now: Seconds) -> tuple[PassKind | None, Seconds]:
        """Return the pass that a rank runs now, or None and when to wake it again."""
        rank = self.ranks[pp_rank]
        forward_ready = self.forward_ready_time(pp_rank)
        dgrad_ready = self.dgrad_ready_time(pp_rank)
        now_with_tolerance = now + self.tolerance
        if rank.num_dgrad == 0:
            if dgrad_ready <= now_with_tolerance:
                return "I", now
            delays_dgrad = dgrad_ready < inf and now + self.times.forward > dgrad_ready
            if forward_ready <= now_with_tolerance and not delays_dgrad:
                return "F", now
            return None, min(forward_ready, dgrad_ready)
        is_forward_next = rank.last_kind == "I" and rank.num_forward < self.num_microbatches
        if is_forward_next and rank.num_wgrad < rank.num_dgrad and not self.has_memory(rank):
            return "W", now
        wake_time = forward_ready if is_forward_next else dgrad_ready
        if wake_time <= now_with_tolerance:
            return ("F" if is_forward_next else "I"), now
        if is_forward_next and self.may_swap:
            if dgrad_ready <= now_with_tolerance:
                return "I", now
            wake_time = min(wake_time, dgrad_ready)
        return ("W" if self.should_fill_gap(rank, wake_time - now) else None), wake_time

    def should_fill_gap(self, rank: _RankProgress, gap: Seconds) -> bool:
        """Return whether a waiting rank should run a weight-gradient pass in `gap` seconds."""
        if rank.num_wgrad == rank.num_dgrad:
            return False
        max_bubble_time = max(peer.bubble_time for peer in self.ranks)
        fits = gap >= self.times.backward_weight - self.tolerance
        return fits or rank.bubble_time + gap > max_bubble_time

    def has_memory(self, rank: _RankProgress) -> bool:
        """Return whether the rank has memory for the activations of one more forward pass."""
        return (
            rank.in_flight(self.times.wgrad_memory_fraction) + 1 <= self.max_in_flight + _TOLERANCE
        )

    def forward_ready_time(self, pp_rank: int) -> Seconds:
        """Return when a rank's next forward pass can start, or infinity if not yet known."""
        rank = self.ranks[pp_rank]
        if rank.num_forward == self.num_microbatches or not self.has_memory(rank):
            return inf
        if pp_rank == 0:
            return 0.0
        upstream_ends = self.end_times.by_kind["F"][pp_rank - 1]
        if rank.num_forward == len(upstream_ends):
            return inf
        return upstream_ends[rank.num_forward] + self.times.transfer

    def dgrad_ready_time(self, pp_rank: int) -> Seconds:
        """Return when a rank's next input-gradient pass can start, or infinity if not yet known."""
        rank = self.ranks[pp_rank]
        if rank.num_dgrad == rank.num_forward:
            return inf
        if pp_rank == self.last_rank:
            return self.end_times.by_kind["F"][pp_rank][rank.num_dgrad]
        downstream_ends = self.end_times.by_kind["I"][pp_rank + 1]
        if rank.num_dgrad == len(downstream_ends):
            return inf
        return downstream_ends[rank.num_dgrad] + self.times.transfer

    def run_pass(self, pp_rank: int, kind: PassKind, now: Seconds) -> None:
        """Append a pass to a rank's schedule, and wake the neighbour that needs it."""
        rank = self.ranks[pp_rank]
        rank_schedule = self.schedule[pp_rank]
        # The wait before a rank's first pass is not a bubble within its span.
        if rank_schedule:
            rank.bubble_time += now - rank.idle_at
        if kind == "F":
            microbatch = rank.num_forward
            duration = self.times.forward
            neighbour = pp_rank + 1
            rank.num_forward += 1
        elif kind == "I":
            microbatch = rank.num_dgrad
            duration = self.times.backward_input
            neighbour = pp_rank - 1
            rank.num_dgrad += 1
        else:
            microbatch = rank.num_wgrad
            duration = self.times.backward_weight
            neighbour = -1
            rank.num_wgrad += 1
        rank_schedule.append(Action(pp_rank, kind, microbatch))
        rank.idle_at = now + duration
        self.end_times.by_kind[kind][pp_rank].append(rank.idle_at)
        heappush(self.wakeups, (rank.idle_at, pp_rank))
        if kind != "W":
            rank.last_kind = kind
        if 0 <= neighbour <= self.last_rank:
            heappush(self.wakeups, (rank.idle_at + self.times.transfer, neighbour))


def max_rank_span(schedule: Schedule, times: PassTimes) -> Seconds:
    """Return the longest time from a rank's first pass to its last, in seconds.

    This is the step time if ranks do not wait for each other between steps.
    """
    durations = {"F": times.forward, "I": times.backward_input, "W": times.backward_weight}
    end_times = _EndTimes(len(schedule))
    idle_at = [0.0] * len(schedule)
    start_times = [0.0] * len(schedule)
    positions = [0] * len(schedule)
    made_progress = True
    # Sweep over the ranks until none can advance; each stops at an unfinished dependency.
    while made_progress:
        made_progress = False
        for rank, rank_schedule in enumerate(schedule):
            now = idle_at[rank]
            first_position = positions[rank]
            for _, kind, microbatch in rank_schedule[first_position:]:
                dependency_ends = end_times.dependency_end_times(kind, rank)
                if dependency_ends is not None:
                    if microbatch >= len(dependency_ends):
                        break
                    now = max(dependency_ends[microbatch] + times.transfer, now)
                if positions[rank] == 0:
                    start_times[rank] = now
                now += durations[kind]
                end_times.by_kind[kind][rank].append(now)
                positions[rank] += 1
            idle_at[rank] = now
            made_progress = made_progress or positions[rank] > first_position
    return max(stop - start for stop, start in zip(idle_at, start_times, strict=True))
