"""The RL schemes reach their closed forms, and staleness stays within its bound."""

from collections import Counter, deque
from itertools import product
from math import inf
from random import Random

import pytest

from rehearsal.simulator.engines.continuous_batching import (
    BatchingLimits,
    ContinuousBatchingGenerator,
)
from rehearsal.simulator.engines.rollout_schemes import (
    GeneratedShard,
    TrainerTimes,
    simulate_scheme,
)
from tests.simulator.prediction.rollout.test_continuous_batching import FLAT

TIMES = TrainerTimes(logprob=2.0, update=5.0, weight_sync=1.0)


class FixedTimeGenerator:
    """A `Generator` that produces one batch after another, each in `batch_time`."""

    def __init__(self, batch_time: float, num_samples: int = 1) -> None:
        self._batch_time, self._num_samples = batch_time, num_samples
        self._steps: deque[int] = deque()
        self._remaining_time = batch_time
        self._version: int | None = None

    @property
    def is_idle(self) -> bool:
        """Whether all submitted batches are complete."""
        return not self._steps

    def submit(self, step: int) -> None:
        """Queue a step's batch."""
        self._steps.append(step)

    def run(self, duration: float, version: int) -> tuple[float, list[GeneratedShard]]:
        """Work on the oldest batch until it is complete, or for `duration`."""
        if self._version is None:
            self._version = version
        if duration < self._remaining_time:
            self._remaining_time -= duration
            return duration, []
        shard = GeneratedShard(self._steps.popleft(), {self._version: self._num_samples})
        elapsed, self._remaining_time, self._version = self._remaining_time, self._batch_time, None
        return elapsed, [shard]

    def drop_cache(self) -> None:
        """Do nothing, since the batch time is fixed."""


def run_fixed(generation_time, bound, *, in_flight=False, times=TIMES, warmup=60):
    return simulate_scheme(
        [FixedTimeGenerator(generation_time)],
        times,
        max_staleness=bound,
        has_in_flight_updates=in_flight,
        num_steps=24,
        num_warmup_steps=warmup,
    )


def test_lockstep_adds_all_phases():
    run = run_fixed(10.0, 0)
    assert (run.step_time, run.generation_time) == (18.0, 10.0)
    assert run.staleness == {0: 24}


@pytest.mark.parametrize("generation_time", [3.0, 7.0, 20.0])
def test_one_step_off_hides_the_shorter_side(generation_time):
    run = run_fixed(generation_time, 1)
    assert run.step_time == pytest.approx(max(generation_time, 7.0) + 1.0)
    assert run.staleness == {1: 24}


@pytest.mark.parametrize("bound", [1, 2, 5])
def test_fast_generators_fill_the_queue_to_the_bound(bound):
    run = run_fixed(3.0, bound, in_flight=True)
    assert run.step_time == pytest.approx(8.0)
    assert run.staleness == {bound: 24}


@pytest.mark.parametrize("bound", [2, 5])
def test_slow_generators_stay_one_step_behind_whatever_the_bound(bound):
    run = run_fixed(20.0, bound, in_flight=True)
    assert run.step_time == pytest.approx(21.0)
    assert run.staleness == {1: 24}


def test_staleness_grows_by_one_per_step_at_the_start():
    run = run_fixed(1.0, 3, in_flight=True, warmup=0)
    assert [max(counts) for counts in run.staleness_by_step[:6]] == [0, 1, 2, 3, 3, 3]


@pytest.mark.parametrize("in_flight", [False, True])
def test_phases_of_no_time_do_not_hang(in_flight):
    run = run_fixed(4.0, 2, in_flight=in_flight, times=TrainerTimes(0.0, 0.0, 0.0))
    assert run.step_time == pytest.approx(4.0)


def run_batching(lengths, times, bound, *, in_flight):
    """Simulate generators whose iterations take 1 s; `lengths` is by generator, then by step."""
    generators = [
        ContinuousBatchingGenerator(FLAT, BatchingLimits(4, inf, 1), shares) for shares in lengths
    ]
    return simulate_scheme(
        generators,
        times,
        max_staleness=bound,
        has_in_flight_updates=in_flight,
        num_steps=4 * (bound + 1),
        num_warmup_steps=2 * (bound + 1),
    )


@pytest.mark.parametrize("bound", [1, 2, 3])
def test_in_flight_updates_overlap_the_tails_of_several_batches(bound):
    """A batch's round trip takes its tail, its training and one pause per batch in flight."""
    run = run_batching([[[400]]], TIMES, bound, in_flight=True)
    assert run.step_time == pytest.approx((400 + 7) / (bound + 1) + 1, rel=0.02)


def run_second_by_second(lengths, times, bound, num_steps, *, in_flight):
    """Return each step's end and staleness for whole seconds, without events or lookahead."""
    queues = [[] for _ in lengths]  # of [step, tokens left, version of the first token]
    versions, ends, staleness = {}, [], []
    step, training_left, sync_left, now = 0, None, times.weight_sync, 0

    def submit(batch):
        versions[batch] = Counter()
        for queue, shares in zip(queues, lengths, strict=True):
            queue += [[batch, length, None] for length in shares[batch % len(shares)]]

    for batch in range(bound + 1):
        submit(batch)
    while step < num_steps:
        if training_left is None and all(r[0] != step for queue in queues for r in queue):
            training_left = times.logprob + times.update
            staleness.append({step - v: n for v, n in versions[step].items()})
        is_syncing = training_left == 0 and (in_flight or not any(queues))
        for queue in () if is_syncing else queues:
            for response in queue[:4]:
                versions[response[0]].update([step] * (response[2] is None))
                response[1:] = response[1] - 1, step
            queue[:] = [response for response in queue if response[1]]
        now, sync_left = now + 1, sync_left - is_syncing
        training_left = training_left and training_left - 1
        if not sync_left:
            ends.append(now)
            step, training_left, sync_left = step + 1, None, times.weight_sync
            submit(step + bound)
    return ends, staleness


@pytest.mark.parametrize(
    ("seed", "bound", "in_flight"), list(product(range(8), (0, 1, 3), (False, True)))
)
def test_schemes_equal_a_second_by_second_reference(seed, bound, in_flight):
    rng = Random(seed)
    lengths = [[[rng.randint(1, 40) for _ in range(3)] for _ in range(5)] for _ in range(3)]
    times = TrainerTimes(rng.randint(0, 5), rng.randint(1, 25), rng.randint(1, 4))
    run = run_batching(lengths, times, bound, in_flight=in_flight)
    ends, staleness = run_second_by_second(
        lengths, times, bound, len(run.step_ends), in_flight=in_flight
    )
    assert list(run.step_ends) == ends
    assert list(run.staleness_by_step) == staleness
    assert max(run.staleness) <= bound
