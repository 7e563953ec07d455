"""The devices that take part in a message, on small hand-checked meshes."""

from itertools import chain

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.routing.device_groups import PlacedMesh
from rehearsal.simulator.primitives.mesh import ParallelDims, list_groups
from rehearsal.simulator.primitives.workload import Message, SimulatedRank

# TP 2, DP 3, PP 2: device = (p · 3 + d) · 2 + t.
MESH = PlacedMesh(ParallelDims(tensor=2, data=3, pipeline=2))
FIRST_STAGE = SimulatedRank(0, 0, 0, 6)
LAST_STAGE = SimulatedRank(0, 1, 0, 6)


def make_message(axis, pair=(0, 1)):
    pattern = "send" if axis == "pipeline" else "all-reduce"
    return Message("a message", pattern, axis, 8.0, pair)


def test_rank_order_is_tp_then_cp_then_dp():
    dims = ParallelDims(tensor=2, data=3, pipeline=2, context=2)
    assert dims.index_in_stage(SimulatedRank(0, 0, 1, 1)) == 1
    assert dims.index_in_stage(SimulatedRank(0, 0, 0, 1, context=1)) == 2
    assert dims.index_in_stage(SimulatedRank(1, 0, 0, 1)) == 4
    for index in range(12):
        assert dims.index_in_stage(dims.simulated_rank(1, index, 1)) == index
    assert PlacedMesh(dims).device(1, 11) == 23


@pytest.mark.parametrize(
    ("axis", "groups"),
    [
        ("tensor", [(0, 1), (2, 3), (4, 5)]),
        ("data", [(0, 2, 4), (1, 3, 5)]),
        ("model", [(0, 1, 6, 7), (2, 3, 8, 9), (4, 5, 10, 11)]),
        ("pipeline", [(0, 6), (1, 7), (2, 8), (3, 9), (4, 10), (5, 11)]),
        ("embedding", [(0, 6), (1, 7), (2, 8), (3, 9), (4, 10), (5, 11)]),
    ],
)
def test_rank_that_represents_a_whole_stage_gets_all_of_its_device_groups(axis, groups):
    assert MESH.groups(make_message(axis), [FIRST_STAGE]) == groups


@pytest.mark.parametrize(
    ("axis", "group"),
    [
        ("tensor", (10, 11)),
        ("data", (7, 9, 11)),
        ("model", (4, 5, 10, 11)),
        ("pipeline", (5, 11)),
        ("embedding", (5, 11)),
    ],
)
def test_individually_simulated_rank_gets_only_its_own_device_group(axis, group):
    assert MESH.groups(make_message(axis), [SimulatedRank(2, 1, 1, 1)]) == [group]


def test_send_group_is_ordered_sender_then_receiver():
    (group,) = MESH.groups(make_message("pipeline", (1, 0)), [SimulatedRank(0, 1, 0, 1)])
    assert group == (6, 0)


def test_tied_embedding_group_joins_the_first_and_last_stage():
    mesh = PlacedMesh(ParallelDims(tensor=1, data=1, pipeline=4))
    assert mesh.groups(make_message("embedding"), [SimulatedRank(0, 0, 0, 1)]) == [(0, 3)]


def test_first_device_index_shifts_the_devices_of_all_groups():
    mesh = PlacedMesh(ParallelDims(tensor=2, data=2, pipeline=1), first_device=8)
    assert mesh.groups(make_message("data"), [SimulatedRank(0, 0, 0, 4)]) == [(8, 10), (9, 11)]


@given(st.integers(1, 3), st.integers(1, 3), st.integers(1, 3))
@settings(derandomize=True, deadline=None, max_examples=27, database=None)
def test_groups_of_a_stage_are_disjoint_and_equal_those_of_its_single_ranks(tp, dp, pp):
    mesh = PlacedMesh(ParallelDims(tp, dp, pp))
    for axis in ("tensor", "data", "model", "pipeline"):
        for stage in range(pp):
            axis_message = make_message(axis, (stage, (stage + 1) % pp))
            stage_groups = mesh.groups(axis_message, [SimulatedRank(0, stage, 0, tp * dp)])
            per_rank_groups = {
                group
                for dp_rank in range(dp)
                for tp_rank in range(tp)
                for group in mesh.groups(axis_message, [SimulatedRank(dp_rank, stage, tp_rank, 1)])
            }
            assert set(stage_groups) == per_rank_groups
            if axis != "pipeline" or pp > 1:
                devices = list(chain.from_iterable(stage_groups))
                assert len(set(devices)) == len(devices)


def test_expert_groups_without_expert_tp_are_contiguous():
    """With TP 2 and DP 4, two groups of four devices each hold all experts."""
    dims = ParallelDims(tensor=2, data=4, pipeline=1, expert=2, has_unsharded_experts=True)
    groups = list_groups(dims.group_layout("expert"), dims.ranks_per_stage)
    assert groups == [(0, 1, 2, 3), (4, 5, 6, 7)]
    expert_dp_groups = list_groups(dims.group_layout("expert-data"), dims.ranks_per_stage)
    assert expert_dp_groups == [(0, 4), (1, 5), (2, 6), (3, 7)]
