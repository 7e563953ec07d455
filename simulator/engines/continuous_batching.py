"""One generator that decodes responses with continuous batching, as vLLM schedules them.

Responses are admitted in order while the batch and the KV cache have room, and each iteration adds
a token to all of them. When the cache fills, the newest is preempted, and is prefilled again when
there is room. Between such events the batch is constant and the context grows linearly, so any
number of iterations is timed at once.

Limits: the responses to a prompt share its prefill and its cache equally, however many of them are
running. The cache is allocated by token, not by block.

Source: Kwon et al., PagedAttention, arXiv:2309.06180, section 4.5, from memory.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import ceil, inf
from typing import NamedTuple

from rehearsal.simulator.engines.rollout_schemes import GeneratedShare
from rehearsal.simulator.pricing.generation import GeneratorCosts, IterationTime
from rehearsal.topologies.units import Bytes, Ratio, Seconds


class BatchingLimits(NamedTuple):
    """What bounds a generator's batch, and the prompt that every response continues.

    Fields:
        cache_bytes: Capacity of the KV cache on each GPU. It must hold the longest sequence.
        prompt_share: The fraction of its prompt's prefill and cache that one response pays for.
    """

    max_sequences: int
    cache_bytes: Bytes
    prompt_length: int
    prompt_share: Ratio = 1.0


@dataclass(slots=True)
class GeneratorTotals:
    """What a generator has done so far.

    Fields:
        host_time: The part of `busy_time` in which the GPU waited for the host.
    """

    busy_time: Seconds = 0.0
    prefill_time: Seconds = 0.0
    communication_time: Seconds = 0.0
    host_time: Seconds = 0.0
    num_iterations: int = 0
    num_responses: int = 0
    num_preemptions: int = 0
    peak_cache_bytes: Bytes = 0.0


@dataclass(slots=True)
class _Share:
    """The part of one step's batch that this generator produces."""

    step: int
    num_unfinished: int
    versions: Counter[int] = field(default_factory=Counter)


@dataclass(slots=True)
class _Response:
    """A response; `num_generated` is only up to date while it waits."""

    share: _Share
    length: int
    num_generated: int = 0
    last_iteration: int = 0
    has_started: bool = False


class ContinuousBatchingGenerator:
    """A `Generator` whose share of step j has the response lengths `lengths[j % len(lengths)]`."""

    def __init__(
        self, costs: GeneratorCosts, limits: BatchingLimits, lengths: Sequence[Sequence[int]]
    ) -> None:
        self.totals = GeneratorTotals()
        self._costs, self._limits, self._lengths = costs, limits, lengths
        self._waiting: deque[_Response] = deque()
        # By admission number. Heap entries of preempted responses are skipped when they surface.
        self._running: dict[int, _Response] = {}
        self._num_admissions = 0
        self._ends: list[tuple[int, int]] = []
        self._window_ends: list[tuple[int, int]] = []
        self._within_window: set[int] = set()
        # Sums over the running responses: their context, and its part inside the window.
        self._context_tokens = self._window_tokens = 0
        self._iteration_times: dict[int, IterationTime] = {}
        shared_fraction = 1 - limits.prompt_share
        self._shared_prefill_time = shared_fraction * costs.time_prefill(limits.prompt_length)
        self._shared_bytes = shared_fraction * limits.prompt_length * costs.cache_bytes.every

    @property
    def is_idle(self) -> bool:
        """Whether no response is running or waiting."""
        return not (self._running or self._waiting)

    def submit(self, step: int) -> None:
        """Queue this generator's share of a step's batch."""
        lengths = self._lengths[step % len(self._lengths)]
        share = _Share(step, len(lengths))
        self._waiting.extend([_Response(share, length) for length in lengths])

    def run(self, duration: Seconds, version: int) -> tuple[Seconds, list[GeneratedShare]]:
        """Decode until a share is complete, or to the end of the iteration at `duration`."""
        elapsed, finished = 0.0, []
        while True:
            elapsed += self._schedule(version)
            elapsed += self._decode(duration - elapsed)
            finished = self._retire()
            if finished or elapsed >= duration:
                self.totals.busy_time += elapsed
                return elapsed, finished

    def _cache_bytes(self) -> tuple[Bytes, Bytes]:
        """Return the bytes in the cache, and those that the next iteration adds."""
        every, in_window = self._costs.cache_bytes
        num_running = len(self._running)
        used = every * self._context_tokens + in_window * self._window_tokens
        used += num_running * (self._costs.state_bytes - self._shared_bytes)
        return used, every * num_running + in_window * len(self._within_window)

    def _schedule(self, version: int) -> Seconds:
        """Preempt or admit responses so that the next iteration fits; return the prefill time."""
        costs, limits, running, waiting = self._costs, self._limits, self._running, self._waiting
        needed_bytes = sum(self._cache_bytes())
        while needed_bytes > limits.cache_bytes and len(running) > 1:
            waiting.appendleft(self._remove(next(reversed(running))))
            self.totals.num_preemptions += 1
            needed_bytes = sum(self._cache_bytes())
        prefill_time = 0.0
        while waiting and len(running) < limits.max_sequences:
            context = limits.prompt_length + waiting[0].num_generated
            needed_bytes += costs.sequence_bytes(context + 1) - self._shared_bytes
            if needed_bytes > limits.cache_bytes and running:
                break
            self._admit(waiting.popleft(), context, version)
            prefill_time += costs.time_prefill(context) - self._shared_prefill_time
        self.totals.prefill_time += prefill_time
        return prefill_time

    def _admit(self, response: _Response, context: int, version: int) -> None:
        iteration, window = self.totals.num_iterations, self._costs.window
        if not response.has_started:
            response.has_started = True
            response.share.versions[version] += 1
        self._num_admissions = number = self._num_admissions + 1
        self._running[number] = response
        response.last_iteration = iteration + response.length - response.num_generated
        heappush(self._ends, (response.last_iteration, number))
        self._context_tokens += context
        self._window_tokens += min(context, window)
        if context < window:
            self._within_window.add(number)
            heappush(self._window_ends, (iteration + window - context, number))

    def _remove(self, number: int) -> _Response:
        response = self._running.pop(number)
        num_left = response.last_iteration - self.totals.num_iterations
        response.num_generated = response.length - num_left
        context = self._limits.prompt_length + response.num_generated
        self._context_tokens -= context
        self._window_tokens -= min(context, self._costs.window)
        self._within_window.discard(number)
        return response

    def _iterations_to_next_event(self, used_bytes: Bytes, added_bytes: Bytes) -> int:
        """Return the iterations until a response ends or leaves the window, or the cache fills."""
        ends, window_ends = self._ends, self._window_ends
        while ends[0][1] not in self._running:
            heappop(ends)
        next_event = min(ends[0][0], window_ends[0][0]) if window_ends else ends[0][0]
        count = next_event - self.totals.num_iterations
        free_bytes = self._limits.cache_bytes - used_bytes
        if count * added_bytes > free_bytes and added_bytes:
            return max(int(free_bytes / added_bytes), 1)
        return count

    def _decode(self, duration: Seconds) -> Seconds:
        """Run iterations up to the next event, or just beyond `duration`; return their time."""
        costs, totals, batch_size = self._costs, self.totals, len(self._running)
        used_bytes, added_bytes = self._cache_bytes()
        count = self._iterations_to_next_event(used_bytes, added_bytes)
        fixed = self._iteration_times.get(batch_size)
        if fixed is None:
            fixed = self._iteration_times[batch_size] = costs.time_iteration(batch_size)
        every, in_window = costs.attention_time
        first = fixed.device + every * self._context_tokens + in_window * self._window_tokens
        growth = every * batch_size + in_window * len(self._within_window)
        host_time = costs.host_time + batch_size * costs.sequence_host_time
        if duration < inf:
            slowest = max(first + growth * count, costs.launch_time) + host_time
            count = max(min(count, ceil(duration / slowest)), 1)
        if first < costs.launch_time < first + growth * (count - 1):
            count = ceil((costs.launch_time - first) / growth)  # until the GPU sets the pace
        device_time = count * (first + growth * (count - 1) / 2)
        time = max(device_time, count * costs.launch_time) + count * host_time
        self._context_tokens += count * batch_size
        self._window_tokens += count * len(self._within_window)
        totals.num_iterations += count
        totals.communication_time += count * fixed.communication
        totals.host_time += time - device_time
        totals.peak_cache_bytes = max(totals.peak_cache_bytes, used_bytes + count * added_bytes)
        return time

    def _retire(self) -> list[GeneratedShare]:
        """Remove the responses that have ended, and return the shares that they complete."""
        iteration, finished = self.totals.num_iterations, []
        while self._window_ends and self._window_ends[0][0] <= iteration:
            self._within_window.discard(heappop(self._window_ends)[1])
        while self._ends and self._ends[0][0] <= iteration:
            number = heappop(self._ends)[1]
            if number in self._running:
                share = self._remove(number).share
                share.num_unfinished -= 1
                self.totals.num_responses += 1
                if not share.num_unfinished:
                    finished.append(GeneratedShare(share.step, share.versions))
        return finished
