"""Pipeline stages of unequal size, given explicitly or balanced by time."""

from itertools import combinations, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, step_time
from tests.simulator.reports import explained_report

block_time_lists = st.lists(st.integers(1, 9).map(float), min_size=1, max_size=8)


def slowest_stage_time(block_times, sizes, embedding_time, head_time):
    boundaries = [sum(sizes[:i]) for i in range(len(sizes) + 1)]
    stage_times = [sum(block_times[start:end]) for start, end in pairwise(boundaries)]
    stage_times[0] += embedding_time
    stage_times[-1] += head_time
    return max(stage_times)


def blocks_per_stage(job):
    return [sum(layer.role == "block" for layer in lowered.stage.layers) for lowered in job.stages]


@given(block_time_lists, st.integers(1, 8), st.integers(0, 9), st.integers(0, 9))
@settings(derandomize=True, deadline=None, max_examples=200)
def test_balanced_partition_minimizes_the_slowest_stage(
    block_times, num_stages, embedding_time, head_time
):
    num_stages = min(num_stages, len(block_times))
    if num_stages == 1:
        head_time = 0
    balanced = balance_stages(tuple(block_times), num_stages, embedding_time, head_time)
    assert sum(balanced) == len(block_times)
    assert min(balanced) >= 1
    cuts = combinations(range(1, len(block_times)), num_stages - 1)
    all_partitions = [
        [
            end - start
            for start, end in zip((0, *boundaries), (*boundaries, len(block_times)), strict=True)
        ]
        for boundaries in cuts
    ]
    best = min(
        slowest_stage_time(block_times, sizes, embedding_time, head_time)
        for sizes in all_partitions
    )
    assert best == slowest_stage_time(block_times, balanced, embedding_time, head_time)


def test_explicit_stage_sizes_set_the_number_of_blocks_in_each_stage():
    sizes = [2, 3, 3, 2]
    base_plan = make_small_plan(pipeline=4, layers=12).replace(
        {"model.layers": 10, "parallelism.stages": sizes}
    )
    assert blocks_per_stage(build_job(freeze_plan(base_plan))) == sizes


def test_time_balancing_gives_the_last_stage_fewer_blocks_for_a_large_vocabulary():
    even = make_small_plan(pipeline=4, layers=16, vocabulary=65536, microbatches=8, hidden=2048)
    balanced = even.replace({"parallelism.balance": "time"})
    job = build_job(freeze_plan(balanced))
    blocks = blocks_per_stage(job)
    assert sum(blocks) == 16
    assert blocks[-1] < 4
    assert step_time(job) < step_time(build_job(freeze_plan(even)))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"stages": [4, 4]}, "has 2 entries, but there are 4 stages"),
        ({"stages": [4, 4, 4, 5]}, "sums to 17 layers, but gpt has 16"),
        ({"stages": [8, 0, 4, 4]}, "stage 1 would have no layers"),
        ({"stages": [4] * 4, "balance": "time"}, "remove one of them"),
        ({"pipeline": 3, "data": 1}, "16 layers"),
    ],
)
def test_invalid_stage_sizes_are_rejected(change, message):
    base_plan = make_small_plan(pipeline=4, layers=16)
    changes = {f"parallelism.{key}": value for key, value in change.items()}
    with pytest.raises(PlanError, match=message):
        base_plan.replace(changes)


def test_first_and_last_stage_may_have_no_blocks():
    make_small_plan(pipeline=4, layers=16).replace({"parallelism.stages": [0, 8, 8, 0]})


def test_time_balancing_accepts_a_layer_count_not_divisible_by_the_pp_size():
    make_small_plan(pipeline=4, layers=16).replace(
        {"parallelism.balance": "time", "model.layers": 15}
    )


def test_the_report_and_the_json_give_layers_per_stage():
    even = make_small_plan(pipeline=4, layers=8).replace({"parallelism.stages": [2, 2, 2, 2]})
    assert "layers per stage: 2 " in explained_report(simulate(even))
    result = simulate(even.replace({"parallelism.stages": [1, 1, 1, 5]}))
    assert result.to_json()["layers_per_stage"] == [1, 1, 1, 5]
    assert "layers per stage: 1 (3 stages), 5 " in explained_report(result)
