"""A job that waits for its host can be at least as much slower as one that does not."""

from itertools import pairwise

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.intervals.published import published

SHORT_SAMPLES = Plan.from_mapping(
    {
        "model": {"name": "qwen2.5-1.5b", "sequence_length": 512},
        "batch": {"global": 64, "micro": 1},
        "parallelism": {"zero": 3},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
    }
)


def find_bounds(plan):
    result = simulate(plan)
    return [end / result.step_time_s - 1 for end in result.interval_s]


def test_upper_end_is_at_least_that_of_longer_samples():
    long_samples = SHORT_SAMPLES.replace(seq_len=4096, micro=2)
    assert simulate(SHORT_SAMPLES).interval_kind == "launch-bound"
    assert find_bounds(SHORT_SAMPLES)[1] == pytest.approx(0.9)
    assert find_bounds(long_samples)[1] == pytest.approx(published().intervals["fine-tuning"].high)


@pytest.mark.parametrize("kind", ["dense", "fine-tuning", "long-context", "very-large"])
def test_interval_includes_those_of_the_kinds_that_it_replaces(kind):
    intervals = published().intervals
    assert intervals["launch-bound"].low <= intervals[kind].low
    assert intervals["launch-bound"].high >= intervals[kind].high


@pytest.mark.parametrize(
    "changes",
    [
        {"device": "mi300x"},
        {"device": "l40s", "gpus_per_node": 2, "seq_len": 64},
        {"model.name": "qwen3-30b-a3b", "model.layers": 4, "seq_len": 64},
        {"scheme": "local-sgd", "zero": 0, "seq_len": 128},
    ],
)
def test_job_of_another_kind_gets_the_upper_end_too(changes):
    plan = SHORT_SAMPLES.replace(changes)
    assert simulate(plan).interval_kind != "launch-bound"
    assert find_bounds(plan)[1] > 0.899


def test_bounds_do_not_jump_as_a_job_becomes_launch_bound():
    plan = SHORT_SAMPLES.replace({"micro": 2})
    plans = [plan.replace(seq_len=length) for length in range(2304, 4097, 128)]
    kinds = {simulate(each).interval_kind for each in (plans[0], plans[-1])}
    assert kinds == {"launch-bound", "fine-tuning"}
    for before, after in pairwise(map(find_bounds, plans)):
        assert after == pytest.approx(before, abs=0.04)  # the two kinds differ by 0.12
        assert after[1] <= before[1] + 1e-9
