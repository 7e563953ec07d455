"""The event-skipping generator equals a token-by-token reference, and closed forms."""

from dataclasses import replace
from math import inf
from random import Random

import pytest

from rehearsal.simulator.engines.continuous_batching import (
    BatchingLimits,
    ContinuousBatchingGenerator,
)
from rehearsal.simulator.timing.generation import GeneratorCosts, IterationTime, PerToken

FLAT = GeneratorCosts(
    iterations=(IterationTime(1.0, 0.0),) * 8,
    launch_time=0.0,
    host_time=0.0,
    sequence_host_time=0.0,
    window=0,
    attention_time=PerToken(0.0, 0.0),
    prefill_time=0.0,
    prefill_attention_time=PerToken(0.0, 0.0),
    cache_bytes=PerToken(1.0, 0.0),
    state_bytes=0.0,
)


def generate(costs, limits, lengths, interval=inf):
    """Run one batch, stopping every `interval`, and return the generator's totals."""
    generator = ContinuousBatchingGenerator(costs, limits, [lengths])
    generator.submit(0)
    while not generator.is_idle:
        generator.run(interval, 0)
    return generator.totals


def generate_token_by_token(costs, limits, lengths):
    """Return the time, preemptions and cache peak, recomputing everything for every token."""
    prompt, shared = limits.prompt_length, 1 - limits.prompt_share

    def cache_after_iteration(batch):
        own_bytes = sum(costs.sequence_bytes(prompt + done + 1) for done, _ in batch)
        return own_bytes - len(batch) * shared * prompt * costs.cache_bytes.every

    waiting, running = [(0, length) for length in lengths], []
    time = num_preemptions = peak = 0
    while waiting or running:
        while cache_after_iteration(running) > limits.cache_bytes:
            waiting.insert(0, running.pop())
            num_preemptions += 1
        while (
            waiting
            and len(running) < limits.max_sequences
            and cache_after_iteration([*running, waiting[0]]) <= limits.cache_bytes
        ):
            running.append(waiting.pop(0))
            time += costs.time_prefill(prompt + running[-1][0]) - shared * costs.time_prefill(
                prompt
            )
        peak = max(peak, cache_after_iteration(running))
        device_time = costs.time_iteration(len(running)).device
        for done, _ in running:
            device_time += costs.attention_time.every * (prompt + done)
            device_time += costs.attention_time.in_window * min(prompt + done, costs.window)
        time += max(device_time, costs.launch_time)
        time += costs.host_time + len(running) * costs.sequence_host_time
        running = [(done + 1, length) for done, length in running if done + 1 < length]
    return time, num_preemptions, peak


def draw_case(seed):
    rng = Random(seed)
    window = rng.choice([0, 0, 5, 40])
    costs = GeneratorCosts(
        iterations=tuple(IterationTime(1 + 0.1 * 2**power, 0.1) for power in range(7)),
        launch_time=rng.choice([0.0, 3.0, 8.0]),
        host_time=0.3,
        sequence_host_time=0.02,
        window=window,
        attention_time=PerToken(rng.uniform(0, 0.01), 0.02 * bool(window)),
        prefill_time=0.05,
        prefill_attention_time=PerToken(0.001, 0.002 * bool(window)),
        cache_bytes=PerToken(rng.choice([2, 2, 0]), 3 * bool(window)),
        state_bytes=rng.choice([0, 16]),
    )
    lengths = [rng.randint(1, 100) for _ in range(rng.randint(1, 40))]
    cache_bytes = costs.sequence_bytes(112) * rng.choice([1, 2, 5, 100])
    return costs, BatchingLimits(rng.choice([3, 16, 64]), cache_bytes, 12, 0.25), lengths


@pytest.mark.parametrize("seed", range(60))
@pytest.mark.parametrize("interval", [inf, 17.0])
def test_generator_equals_the_token_by_token_reference(seed, interval):
    case = draw_case(seed)
    totals = generate(*case, interval)
    figures = totals.busy_time, totals.num_preemptions, totals.peak_cache_bytes
    assert figures == pytest.approx(generate_token_by_token(*case), rel=1e-9)


def test_reference_cases_include_preemptions():
    assert sum(generate(*draw_case(seed)).num_preemptions > 0 for seed in range(60)) >= 10


def test_longest_response_sets_the_time_of_a_batch_that_fits():
    assert generate(FLAT, BatchingLimits(64, inf, 10), [3, 500, 20]).busy_time == 500


def test_equal_responses_beyond_max_sequences_run_in_waves():
    assert generate(FLAT, BatchingLimits(4, inf, 10), [50] * 10).busy_time == 3 * 50


def test_attention_time_is_quadratic_in_the_length():
    costs = replace(FLAT, attention_time=PerToken(0.5, 0.0))
    time = generate(costs, BatchingLimits(64, inf, 10), [100] * 8).busy_time
    assert time == pytest.approx(100 + 0.5 * 8 * (10 * 100 + 100 * 99 / 2))


def test_a_full_cache_preempts_and_is_never_exceeded():
    totals = generate(FLAT, BatchingLimits(64, 300, 10), [90] * 8)
    assert totals.num_preemptions > 0
    assert totals.peak_cache_bytes <= 300
    # No schedule beats the cache's capacity in token-iterations.
    assert totals.busy_time >= 8 * sum(range(11, 101)) / 300
