"""A real run and its scale model keep the uneven shares and speeds of a mixed plan."""

from dataclasses import replace

import pytest

from rehearsal.calibration.backend.plan_support.uneven_split import (
    count_blocks_per_rank,
    describe_batch_change,
    find_uneven_split,
    format_microbatches,
    with_split_of,
)
from rehearsal.calibration.backend.shrinking.host_layout import HostLayout, find_full_layout
from rehearsal.calibration.backend.shrinking.host_speeds import (
    select_slowest_quantiles,
    shrink_host_work,
)
from rehearsal.calibration.backend.shrinking.uneven_shares import (
    apportion,
    find_extremes,
    reduce_shares,
    select_indices,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.samples.mixed_plans import (
    A100,
    BATCH_BY_TIME,
    H100,
    REPLICAS_ON_NODES,
    STAGES_BY_TIME,
    make_mixed,
    make_slowed,
)

INTERLEAVED = {"schedule": "interleaved", "virtual_stages": 2}


@pytest.mark.parametrize(
    ("changes", "split", "rank_blocks"),
    [
        ({}, (None, None), []),
        (BATCH_BY_TIME, (None, (18, 6)), []),
        ({"pipeline": 2, "stages": [4, 4]}, (None, None), []),
        ({"pipeline": 2} | STAGES_BY_TIME, ((6, 2), None), [6, 2]),
        ({"pipeline": 2, "stages": [1, 2, 4, 1]} | INTERLEAVED, ((1, 2, 4, 1), None), [5, 3]),
        ({"pipeline": 2, "stages": [5, 3], "schedule": "dualpipe"}, ((5, 3), None), [8, 8]),
    ],
    ids=str,
)
def test_only_unequal_shares_are_a_split(changes, split, rank_blocks):
    plan = resolve_plan(make_slowed([1, 3], changes))

    assert find_uneven_split(plan) == split
    assert count_blocks_per_rank(plan) == rank_blocks


def test_a_variant_keeps_the_split_that_other_speeds_would_change():
    changes = {"pipeline": 2} | STAGES_BY_TIME
    slowed, equal = (resolve_plan(make_slowed(s, changes)) for s in ([1, 3], [1, 1]))

    assert find_uneven_split(with_split_of(equal, slowed)).blocks_per_stage == (6, 2)
    assert with_split_of(slowed, equal).work_split.blocks_per_stage == (4, 4)
    assert with_split_of(slowed, replace(equal, work_split=None)).work_split == ((4, 4), None)


def test_a_change_of_the_shares_lists_both():
    change = describe_batch_change((9, 9, 3), (1, 1))

    assert format_microbatches((9, 3, 9)) == "9 on 2 replicas, 3 on 1 replica"
    assert (change.planned, change.used) == ("time", "even")
    assert change.reason == "micro-batches: 9 on 2 replicas, 3 on 1 replica → 1 on 2 replicas"
    assert describe_batch_change((9, 3), (2, 1)).used == "time"


@pytest.mark.parametrize(
    ("function", "arguments", "expected"),
    [
        (reduce_shares, ([14, 14, 6], 4), [2, 2, 1]),
        (reduce_shares, ([12, 8, 4], 6), [3, 2, 1]),
        (reduce_shares, ([3, 2], 8), [3, 2]),
        (reduce_shares, ([7, 8, 8], 3), [2, 3, 3]),
        (reduce_shares, ([0, 1, 90], 3), [0, 1, 3]),
        (reduce_shares, ([8, 8], 3), [1, 1]),
        (apportion, ([1, 1, 1], 10), [3, 4, 3]),
        (apportion, ([3, 1], 12), [9, 3]),
        (find_extremes, ([2, 5, 1, 5, 1],), (1, 4)),
        (select_indices, (8, 3, [5]), [0, 2, 5]),
        (select_indices, (4, 2, [3, 3, 1, 0]), [1, 3]),
        (select_slowest_quantiles, ([5, 1, 4, 2, 3], 2), [0, 4]),
    ],
)
def test_shares_shrink_in_proportion(function, arguments, expected):
    assert function(*arguments) == expected


def shrink(plan, **sizes):
    resolved = resolve_plan(plan)
    return shrink_host_work(resolved, find_full_layout(resolved), HostLayout(**sizes), 4)


@pytest.mark.parametrize(
    ("slowdowns", "changes", "sizes", "expected", "layers"),
    [
        ([1, 1, 3, 1], {}, {"data": 2}, [1, 3], ()),
        ([4, 2, 2, 1], {}, {"data": 2}, [2, 1], ()),
        ([1, 1, 1, 3], {"tensor": 2}, {"tensor": 2, "data": 2}, [1, 1, 3, 3], ()),
        ([1, 3, 1, 1], {"pipeline": 2}, {"pipeline": 2, "data": 2}, [1, 3, 1, 1], ()),
        (
            [1, 3, 1, 1],
            {"pipeline": 2} | REPLICAS_ON_NODES,
            {"pipeline": 2, "data": 2},
            [1, 1, 3, 1],
            (),
        ),
        ([1, 1, 1, 3], {"context": 2}, {"context": 2, "data": 2}, [1, 1, 3, 3], ()),
        ([1, 3], {"gpus_per_node": 2}, {"data": 2}, [1, 3], ()),
        ([1, 1, 3, 1], {"pipeline": 4, "gpus_per_node": 1}, {"pipeline": 2}, [1, 3], ()),
        ([1, 1, 1, 1, 1, 3, 1, 1], {"pipeline": 4}, {"pipeline": 2, "data": 2}, [1, 1, 1, 3], ()),
        ([1] * 4, {"pipeline": 4, "stages": [3, 2, 1, 2]}, {"pipeline": 2}, [1, 1], [3, 1]),
        (
            [1, 1],
            {"pipeline": 4, "gpus_per_node": 2, "stages": [3, 3, 1, 1]},
            {"pipeline": 2},
            [1, 1.33],
            [4, 1],
        ),
        (
            [1, 1],
            {"pipeline": 4, "gpus_per_node": 2, "stages": [3, 1, 2, 2]},
            {"pipeline": 2},
            [1, 1],
            [2, 2],
        ),
        (
            [1, 1, 1, 1, 1, 1, 2, 1],
            {"pipeline": 4, "stages": [1, 3, 2, 2]},
            {"pipeline": 2, "data": 2},
            [1, 1, 2, 1],
            [1, 2],
        ),
        ([1, 1, 1, 3], {"pipeline": 4}, {"pipeline": 2}, [1, 3], ()),
        ([1, 3], {"pipeline": 2, "stages": [6, 2]}, {"pipeline": 2}, [1, 4], [4, 1]),
        ([1] * 4, {"pipeline": 4, "stages": [2, 2, 3, 1]}, {"pipeline": 2}, [1, 1], [3, 1]),
        ([1, 1], {"pipeline": 2, "stages": [4, 4]}, {"pipeline": 2}, [1, 1], [2, 2]),
    ],
    ids=str,
)
def test_hosts_are_loaded_as_the_nodes_are(slowdowns, changes, sizes, expected, layers):
    work = shrink(make_slowed(slowdowns, changes), **sizes)

    # The little communication that is left on an ideal network is not slowed.
    assert work.slowdowns == pytest.approx(expected, rel=0.03)
    assert work.layers_per_stage == layers


def test_a_measured_step_does_not_make_all_types_equally_fast():
    groups = ((H100, 1), (A100, 1))
    estimated = shrink(make_mixed(groups=groups), data=2).slowdowns
    measured = shrink(make_mixed({"device_step.time": "1 s"}, groups), data=2).slowdowns

    assert estimated == measured
    assert estimated[0] == 1
    assert 2 < estimated[1] < 990 / 312
