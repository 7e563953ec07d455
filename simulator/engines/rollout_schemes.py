"""Simulate the generators and the trainer of an RL job as SimPy processes around a queue.

Step j trains on batch j, and then sends version j + 1 of the weights to the generators. Batch j is
submitted once the generators hold version j - `max_staleness`. A sample's staleness is the step
that trains on it minus the weight version that generated its first token. With `max_staleness` = 0,
training is synchronous: generation and training alternate, on the same GPUs or on separate ones.

By default, the weight sync waits until the generators have finished all submitted batches. With
in-flight updates, the generators pause in the middle of their responses, and keep their KV cache.
Colocated ones pause as soon as the trainer has its batch, and lose their cache.

Source: NVIDIA-NeMo/RL v0.5.0, `algorithms/async_utils.py`; verl 0.9.1, `PPOTrainerColocateAsync`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator as Coroutine
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

import simpy

from rehearsal.units import Seconds

TrainerPhase = Literal["logprob", "update", "weight_sync"]
_Process = Coroutine[simpy.Event, Any, None]


class GeneratedShard(NamedTuple):
    """One generator's finished part of a batch, or a whole batch once all parts are merged.

    Fields:
        versions: The number of samples that started with each version of the weights.
    """

    step: int
    versions: Mapping[int, int]


class Generator(Protocol):
    """An inference engine that produces its shard of every batch."""

    @property
    def is_idle(self) -> bool:
        """Whether all submitted shards are complete."""

    def submit(self, step: int) -> None:
        """Queue the generator's shard of a step's batch."""

    def run(self, duration: Seconds, version: int) -> tuple[Seconds, list[GeneratedShard]]:
        """Generate with weight `version` until a shard is complete or `duration` has passed.

        Returns:
            The elapsed time, and the shards that were completed.
        """

    def drop_cache(self) -> None:
        """Free the KV cache, so that unfinished responses have to be prefilled again."""


class TrainerTimes(NamedTuple):
    """The time of each of the trainer's phases in one RL step."""

    logprob: Seconds
    update: Seconds
    weight_sync: Seconds


class TrainerSpan(NamedTuple):
    """One phase of one step on the trainer."""

    phase: TrainerPhase
    step: int
    start: Seconds
    end: Seconds


class GeneratorSpan(NamedTuple):
    """An interval in which a generator was busy; `step` is its oldest unfinished batch."""

    generator: int
    step: int
    start: Seconds
    end: Seconds


_Span = TypeVar("_Span", TrainerSpan, GeneratorSpan)


@dataclass(frozen=True, slots=True)
class SchemeOutcome:
    """The events of a simulation of RL. Its statistics exclude the warm-up steps.

    Fields:
        step_ends: When each step's weights had reached the generators.
        staleness_by_step: For each step, the number of samples with each staleness.
    """

    num_generators: int
    num_warmup_steps: int
    step_ends: tuple[Seconds, ...]
    staleness_by_step: tuple[Counter[int], ...]
    trainer_spans: tuple[TrainerSpan, ...]
    generator_spans: tuple[GeneratorSpan, ...]

    @property
    def num_steps(self) -> int:
        """The number of steps after the warm-up."""
        return len(self.step_ends) - self.num_warmup_steps

    @property
    def start(self) -> Seconds:
        """The end of the warm-up."""
        return self.step_ends[self.num_warmup_steps - 1] if self.num_warmup_steps else 0.0

    @property
    def step_time(self) -> Seconds:
        """The mean time of a step."""
        return (self.step_ends[-1] - self.start) / self.num_steps

    @property
    def staleness(self) -> Counter[int]:
        """The number of samples with each staleness, over all steps after the warm-up."""
        return sum(self.staleness_by_step[self.num_warmup_steps :], Counter())

    @property
    def generation_time(self) -> Seconds:
        """The time per step in which any generator is busy."""
        total = 0.0
        latest_end = self.start
        for start, end in sorted(self._iter_busy_intervals()):
            total += max(end - max(start, latest_end), 0.0)
            latest_end = max(latest_end, end)
        return total / self.num_steps

    @property
    def mean_busy_time(self) -> Seconds:
        """The time per step in which a generator is busy, averaged over the generators."""
        total = sum(end - start for start, end in self._iter_busy_intervals())
        return total / (self.num_steps * self.num_generators)

    def stretch(self, factor: float) -> SchemeOutcome:
        """Return the same events with all times multiplied by `factor`."""
        return replace(
            self,
            step_ends=tuple(factor * end for end in self.step_ends),
            trainer_spans=tuple(_stretch_span(span, factor) for span in self.trainer_spans),
            generator_spans=tuple(_stretch_span(span, factor) for span in self.generator_spans),
        )

    def _iter_busy_intervals(self) -> Iterator[tuple[Seconds, Seconds]]:
        """Yield the generators' busy intervals, clipped to the steps after the warm-up."""
        start, end = self.start, self.step_ends[-1]
        for span in self.generator_spans:
            if span.end > start and span.start < end:
                yield max(span.start, start), min(span.end, end)


def _stretch_span(span: _Span, factor: float) -> _Span:
    return span._replace(start=factor * span.start, end=factor * span.end)


def simulate_scheme(  # noqa: PLR0913 - generators, trainer, scheme and the length of the simulation
    generators: Sequence[Generator],
    times: TrainerTimes,
    *,
    max_staleness: int,
    has_in_flight_updates: bool,
    num_steps: int,
    num_warmup_steps: int = 0,
    is_colocated: bool = False,
) -> SchemeOutcome:
    """Simulate `num_warmup_steps` and then `num_steps` RL steps."""
    loop = _TrainingLoop(generators, times, max_staleness, has_in_flight_updates)
    trainer = loop.env.process(loop.train(num_warmup_steps + num_steps))
    if is_colocated and max_staleness:
        loop.env.process(loop.generate_in_turns())
    else:
        for index in range(len(generators)):
            loop.env.process(loop.generate(index))
    loop.env.run(until=trainer)
    return SchemeOutcome(
        len(generators),
        num_warmup_steps,
        tuple(span.end for span in loop.trainer_spans if span.phase == "weight_sync"),
        tuple(loop.staleness_by_step),
        tuple(loop.trainer_spans),
        tuple(loop.generator_spans),
    )


class _TrainingLoop:
    """The processes of the trainer and the generators, and the state that they share."""

    def __init__(
        self,
        generators: Sequence[Generator],
        times: TrainerTimes,
        max_staleness: int,
        has_in_flight_updates: bool,
    ) -> None:
        self.env = simpy.Environment()
        self.trainer_spans: list[TrainerSpan] = []
        self.generator_spans: list[GeneratorSpan] = []
        self.staleness_by_step: list[Counter[int]] = []
        self._generators = generators
        self._times = times
        self._max_staleness = max_staleness
        self._has_in_flight_updates = has_in_flight_updates
        self._finished_batches = simpy.FilterStore(self.env)
        self._version = 0  # the generators' weight version, which is also the trainer's step
        self._unfinished_steps: list[set[int]] = [set() for _ in generators]
        self._shards_by_step: dict[int, list[GeneratedShard]] = defaultdict(list)
        # When in-flight updates pause the generators; unknown until the trainer has its batch.
        self._pause_time = inf
        self._new_weights = self.env.event()
        self._generators_idle = self.env.event()

    def train(self, num_steps: int) -> _Process:
        """Take each batch from the queue in order, train on it and publish the new weights."""
        # The generators may run ahead of the trainer by the allowed staleness.
        self._submit_batches(range(self._max_staleness + 1))
        for step in range(num_steps):
            # A batch is due when the weights have had as many updates as its step number.
            _, versions = yield self._finished_batches.get(
                lambda batch: batch.step == self._version
            )
            staleness = Counter({step - version: count for version, count in versions.items()})
            self.staleness_by_step.append(staleness)

            # Generators with in-flight updates plan ahead only up to the coming weight sync.
            self._pause_time = self.env.now + self._times.logprob + self._times.update
            yield self._run_phase("logprob", self._times.logprob)
            yield self._run_phase("update", self._times.update)
            # Without in-flight updates, the weights cannot change in the middle of a response.
            if not self._has_in_flight_updates and any(self._unfinished_steps):
                self._generators_idle = self.env.event()
                yield self._generators_idle
            yield self._run_phase("weight_sync", self._times.weight_sync)
            self._version = step + 1
            self._pause_time = inf
            self._submit_batches([self._version + self._max_staleness])

    def generate(self, index: int) -> _Process:
        """Run one generator, which sleeps until the next weight sync when idle or paused."""
        generator = self._generators[index]
        unfinished_steps = self._unfinished_steps[index]
        while True:
            now = self.env.now
            if generator.is_idle or (self._has_in_flight_updates and now >= self._pause_time):
                yield self._new_weights
                continue
            elapsed, shards = generator.run(self._lookahead_time(index), self._version)
            span = GeneratorSpan(index, min(unfinished_steps), now, now + elapsed)
            self.generator_spans.append(span)
            yield self.env.timeout(elapsed)
            for shard in shards:
                unfinished_steps.remove(shard.step)
                self._collect_shard(shard)

    def generate_in_turns(self) -> _Process:
        """Run all generators until the trainer's next batch is complete, and then let it train."""
        while True:
            # The turn lasts until the slowest generator has finished its part of the next batch.
            shards: list[GeneratedShard] = []
            times = [0.0] * len(self._generators)
            for index, unfinished_steps in enumerate(self._unfinished_steps):
                while self._version in unfinished_steps:
                    times[index] += self._advance(index, inf, shards)
            turn_time = max(times)
            now = self.env.now

            # The others fill that time with later batches. The trainer then needs their memory.
            for index, generator in enumerate(self._generators):
                while times[index] < turn_time and not generator.is_idle:
                    times[index] += self._advance(index, turn_time - times[index], shards)
                generator.drop_cache()
                end = now + min(times[index], turn_time)
                self.generator_spans.append(GeneratorSpan(index, self._version, now, end))

            # Only now does the clock advance, over the whole turn at once.
            new_weights = self._new_weights
            yield self.env.timeout(turn_time)
            for shard in shards:
                self._collect_shard(shard)
            yield new_weights

    def _advance(self, index: int, duration: Seconds, shards: list[GeneratedShard]) -> Seconds:
        """Run a generator, add the shards that it completes to `shards`, and return the time."""
        elapsed, completed = self._generators[index].run(duration, self._version)
        self._unfinished_steps[index] -= {shard.step for shard in completed}
        shards += completed
        return elapsed

    def _lookahead_time(self, index: int) -> Seconds:
        """Return how far a generator can be simulated ahead without missing a weight update."""
        if not self._has_in_flight_updates or self._version in self._unfinished_steps[index]:
            return inf
        if self._pause_time < inf:
            return self._pause_time - self.env.now
        return self._times.logprob + self._times.update  # the trainer's batch may arrive now

    def _run_phase(self, phase: TrainerPhase, time: Seconds) -> simpy.Event:
        """Record a phase of the trainer that starts now, and return the event of its end."""
        now = self.env.now
        self.trainer_spans.append(TrainerSpan(phase, self._version, now, now + time))
        return self.env.timeout(time)

    def _submit_batches(self, steps: Iterable[int]) -> None:
        """Give every generator its shard of each step's batch, and wake the generators."""
        for step in steps:
            for generator, unfinished in zip(self._generators, self._unfinished_steps, strict=True):
                generator.submit(step)
                unfinished.add(step)
        self._new_weights.succeed()
        self._new_weights = self.env.event()

    def _collect_shard(self, shard: GeneratedShard) -> None:
        """Record a finished shard, and queue its batch for the trainer if it was the last one."""
        shards = self._shards_by_step[shard.step]
        shards.append(shard)
        if len(shards) < len(self._generators):
            return
        versions: Counter[int] = Counter()
        for batch_shard in self._shards_by_step.pop(shard.step):
            versions.update(batch_shard.versions)
        self._finished_batches.put(GeneratedShard(shard.step, versions))
        if not self._generators_idle.triggered and not any(self._unfinished_steps):
            self._generators_idle.succeed()
