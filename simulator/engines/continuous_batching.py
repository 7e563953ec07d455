"""An inference engine that decodes responses with continuous batching, as vLLM schedules them.

Responses are admitted in order while the batch and the KV cache have room, and each decode
iteration adds one token to every running response. When the cache fills, the newest response is
preempted, and is prefilled again when there is room. Between admissions, preemptions and
completions, the batch size is constant and the context grows linearly, so all those iterations are
timed in one closed form.

Limits: the responses to a prompt split its prefill time and its KV cache equally, however many of
them are running. The cache is allocated by token, not by block.

Source: Kwon et al., PagedAttention, arXiv:2309.06180, section 4.5, from memory.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import lru_cache
from heapq import heappop, heappush
from math import ceil, inf
from typing import NamedTuple

from rehearsal.simulator.engines.rollout_schemes import GeneratedShard
from rehearsal.simulator.timing.generation import GeneratorCosts, IterationTime
from rehearsal.units import Bytes, Ratio, Seconds


class BatchingLimits(NamedTuple):
    """The limits on a generator's batch size and KV cache, and the length of every prompt.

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
    """A generator's accumulated times and counts, and the peak size of its KV cache.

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

    def __add__(self, other: GeneratorTotals) -> GeneratorTotals:
        """Add the times and counts, and keep the higher peak."""
        sums = GeneratorTotals(*map(sum, zip(astuple(self), astuple(other), strict=True)))
        return replace(sums, peak_cache_bytes=max(self.peak_cache_bytes, other.peak_cache_bytes))


@dataclass(slots=True)
class _Shard:
    """The part of one step's batch that this generator produces.

    Fields:
        versions: The number of responses that started with each version of the weights.
    """

    step: int
    num_unfinished: int
    versions: Counter[int] = field(default_factory=Counter)


@dataclass(slots=True)
class _Response:
    """A response that is waiting or running.

    Fields:
        length: Its final number of tokens.
        num_generated: Its tokens so far; not updated while it runs.
        last_iteration: The iteration in which it completes, unless it is preempted.
        has_started: Whether it was admitted before, and so has a weight version.
    """

    shard: _Shard
    length: int
    num_generated: int = 0
    last_iteration: int = 0
    has_started: bool = False


class ContinuousBatchingGenerator:
    """A `Generator` whose shard of batch j has the response lengths `lengths[j % len(lengths)]`."""

    def __init__(
        self, costs: GeneratorCosts, limits: BatchingLimits, lengths: Sequence[Sequence[int]]
    ) -> None:
        self.totals = GeneratorTotals()
        self._costs = costs
        self._limits = limits
        self._lengths = lengths
        self._waiting: deque[_Response] = deque()
        # Keyed by admission id, so the newest response is last.
        self._running: dict[int, _Response] = {}
        self._num_admissions = 0
        # Heaps of (iteration, admission id): when a response completes, and when its context fills
        # the sliding window. Entries of preempted responses stay, and are ignored when popped.
        self._completions: list[tuple[int, int]] = []
        self._window_fills: list[tuple[int, int]] = []
        self._shorter_than_window: set[int] = set()
        # The context tokens of all running responses, and those inside their sliding windows.
        self._context_tokens = self._window_tokens = 0
        self._iteration_times: dict[int, IterationTime] = {}
        # Prefix caching saves each response this fraction of its prompt's prefill and KV cache.
        shared_fraction = 1 - limits.prompt_share
        self._saved_prefill_time = shared_fraction * costs.time_prefill(limits.prompt_length)
        self._saved_prefix_bytes = shared_fraction * limits.prompt_length * costs.cache_bytes.every

    @property
    def is_idle(self) -> bool:
        """Whether no response is running or waiting."""
        return not (self._running or self._waiting)

    def submit(self, step: int) -> None:
        """Queue this generator's shard of a step's batch."""
        lengths = self._lengths[step % len(self._lengths)]
        shard = _Shard(step, len(lengths))
        self._waiting.extend([_Response(shard, length) for length in lengths])

    def run(self, duration: Seconds, version: int) -> tuple[Seconds, list[GeneratedShard]]:
        """Decode until a shard is complete or `duration` has passed, in whole iterations."""
        if duration < inf or not self._has_one_new_shard():
            return self.simulate(duration, version)
        step = self._waiting[0].shard.step
        lengths = tuple(self._lengths[step % len(self._lengths)])
        totals = _simulate_alone(self._costs, self._limits, lengths)
        self.totals += totals
        self._waiting.clear()
        return totals.busy_time, [GeneratedShard(step, {version: len(lengths)})]

    def _has_one_new_shard(self) -> bool:
        waiting = self._waiting
        return (
            not self._running
            and waiting[0].shard is waiting[-1].shard
            and not waiting[0].shard.versions
        )

    def simulate(self, duration: Seconds, version: int) -> tuple[Seconds, list[GeneratedShard]]:
        """Do the same as `run`, without reusing an earlier result."""
        elapsed = 0.0
        while True:
            elapsed += self._schedule(version)
            elapsed += self._decode(duration - elapsed)
            finished_shards = self._remove_completed()
            if finished_shards or elapsed >= duration:
                self.totals.busy_time += elapsed
                return elapsed, finished_shards

    def drop_cache(self) -> None:
        """Return the running responses to the front of the queue, with their tokens so far."""
        self._waiting.extendleft([self._remove(key) for key in reversed([*self._running])])

    def _count_cache_bytes(self) -> tuple[Bytes, Bytes]:
        """Return the KV cache bytes in use, and the bytes that the next iteration adds."""
        token_bytes, window_token_bytes = self._costs.cache_bytes
        num_running = len(self._running)
        used_bytes = token_bytes * self._context_tokens + window_token_bytes * self._window_tokens
        used_bytes += num_running * (self._costs.state_bytes - self._saved_prefix_bytes)
        num_below_window = len(self._shorter_than_window)
        return used_bytes, token_bytes * num_running + window_token_bytes * num_below_window

    def _schedule(self, version: int) -> Seconds:
        """Preempt or admit responses so that the next iteration fits; return the prefill time."""
        costs = self._costs
        limits = self._limits
        running = self._running
        waiting = self._waiting

        # While the KV cache overflows, the newest response goes back to the front of the queue.
        # The last one always runs, so that generation cannot stall.
        needed_bytes = sum(self._count_cache_bytes())
        while needed_bytes > limits.cache_bytes and len(running) > 1:
            waiting.appendleft(self._remove(next(reversed(running))))
            self.totals.num_preemptions += 1
            needed_bytes = sum(self._count_cache_bytes())

        # Admit responses in order. A preempted one must also prefill the tokens that it had
        # generated.
        prefill_time = 0.0
        while waiting and len(running) < limits.max_sequences:
            context = limits.prompt_length + waiting[0].num_generated
            needed_bytes += costs.sequence_bytes(context + 1) - self._saved_prefix_bytes
            if needed_bytes > limits.cache_bytes and running:
                break
            self._admit(waiting.popleft(), context, version)
            prefill_time += costs.time_prefill(context) - self._saved_prefill_time
        self.totals.prefill_time += prefill_time
        return prefill_time

    def _admit(self, response: _Response, context: int, version: int) -> None:
        """Add a response with `context` prefilled tokens to the running batch."""
        iteration = self.totals.num_iterations
        window = self._costs.window
        if not response.has_started:
            response.has_started = True
            response.shard.versions[version] += 1
        self._num_admissions = admission_id = self._num_admissions + 1
        self._running[admission_id] = response
        response.last_iteration = iteration + response.length - response.num_generated
        heappush(self._completions, (response.last_iteration, admission_id))
        self._context_tokens += context
        self._window_tokens += min(context, window)
        if context < window:
            self._shorter_than_window.add(admission_id)
            heappush(self._window_fills, (iteration + window - context, admission_id))

    def _remove(self, admission_id: int) -> _Response:
        """Take a response out of the running batch, and record how many tokens it has."""
        response = self._running.pop(admission_id)
        num_remaining = response.last_iteration - self.totals.num_iterations
        response.num_generated = response.length - num_remaining
        context = self._limits.prompt_length + response.num_generated
        self._context_tokens -= context
        self._window_tokens -= min(context, self._costs.window)
        self._shorter_than_window.discard(admission_id)
        return response

    def _count_iterations_to_event(self, used_bytes: Bytes, added_bytes: Bytes) -> int:
        """Count the iterations until a response ends or fills its window, or the cache is full."""
        completions = self._completions
        window_fills = self._window_fills
        while completions[0][1] not in self._running:
            heappop(completions)
        next_event = completions[0][0]
        if window_fills:
            next_event = min(next_event, window_fills[0][0])
        count = next_event - self.totals.num_iterations
        free_bytes = self._limits.cache_bytes - used_bytes
        if count * added_bytes > free_bytes and added_bytes:
            return max(int(free_bytes / added_bytes), 1)
        return count

    def _decode(self, duration: Seconds) -> Seconds:
        """Decode until the next event, or for about `duration`; return the elapsed time."""
        costs = self._costs
        totals = self.totals
        batch_size = len(self._running)
        used_bytes, added_bytes = self._count_cache_bytes()
        count = self._count_iterations_to_event(used_bytes, added_bytes)
        base_time = self._iteration_times.get(batch_size)
        if base_time is None:
            base_time = self._iteration_times[batch_size] = costs.time_iteration(batch_size)
        token_time, window_token_time = costs.attention_time
        # The GPU time of iteration i is `first_time` + i · `time_increment`.
        first_time = base_time.device + token_time * self._context_tokens
        first_time += window_token_time * self._window_tokens
        num_below_window = len(self._shorter_than_window)
        time_increment = token_time * batch_size + window_token_time * num_below_window
        host_time = costs.host_time + batch_size * costs.sequence_host_time
        if duration < inf:
            max_iteration_time = (
                max(first_time + time_increment * count, costs.launch_time) + host_time
            )
            count = max(min(count, ceil(duration / max_iteration_time)), 1)
        if first_time < costs.launch_time < first_time + time_increment * (count - 1):
            # Stop where the iterations turn from launch-bound to GPU-bound.
            count = ceil((costs.launch_time - first_time) / time_increment)
        device_time = count * (first_time + time_increment * (count - 1) / 2)
        time = max(device_time, count * costs.launch_time) + count * host_time
        self._context_tokens += count * batch_size
        self._window_tokens += count * len(self._shorter_than_window)
        totals.num_iterations += count
        totals.communication_time += count * base_time.communication
        totals.host_time += time - device_time
        totals.peak_cache_bytes = max(totals.peak_cache_bytes, used_bytes + count * added_bytes)
        return time

    def _remove_completed(self) -> list[GeneratedShard]:
        """Remove the responses that have ended, and return the shards that they complete."""
        iteration = self.totals.num_iterations
        finished_shards = []
        while self._window_fills and self._window_fills[0][0] <= iteration:
            self._shorter_than_window.discard(heappop(self._window_fills)[1])
        while self._completions and self._completions[0][0] <= iteration:
            admission_id = heappop(self._completions)[1]
            if admission_id in self._running:
                shard = self._remove(admission_id).shard
                shard.num_unfinished -= 1
                self.totals.num_responses += 1
                if not shard.num_unfinished:
                    finished_shards.append(GeneratedShard(shard.step, shard.versions))
        return finished_shards


@lru_cache(maxsize=1024)
def _simulate_alone(
    costs: GeneratorCosts, limits: BatchingLimits, lengths: tuple[int, ...]
) -> GeneratorTotals:
    """Generate one shard on an idle generator. Plans that differ in their trainer share this."""
    generator = ContinuousBatchingGenerator(costs, limits, [lengths])
    generator.submit(0)
    generator.simulate(inf, 0)
    return generator.totals
