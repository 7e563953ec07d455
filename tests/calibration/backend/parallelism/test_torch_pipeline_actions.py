"""Pipeline schedules keep their passes and pair their sends as torch pipelining actions."""

from itertools import product

import pytest

pytest.importorskip("torch.distributed.pipelining")

from torch.distributed.pipelining.schedules import ScheduleDualPipeV

from rehearsal.calibration.backend.parallelism.pipeline import (
    find_microbatch_paths,
    to_torch_actions,
)
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, build_schedule

PP_SIZE = 4


def build_test_schedule(name):
    num_chunks = SCHEDULES[name].num_chunks or 2
    return build_schedule(name, PP_SIZE, 3 * PP_SIZE, num_chunks)


@pytest.mark.parametrize("name", SCHEDULES)
def test_torch_pipeline_actions_keep_the_order_of_forward_and_backward_passes(name):
    """With four stages, the indices of DualPipe's second path are offset by five."""
    rank_schedules = build_test_schedule(name)
    paths = find_microbatch_paths(rank_schedules)
    assert len(paths.ranks_by_path) == (2 if name == "dualpipe" else 1)
    for rank, torch_actions in to_torch_actions(rank_schedules, paths).items():
        passes = [
            str(torch_action)
            for torch_action in torch_actions
            if torch_action.computation_type.value in "FBIW"
        ]
        assert passes == [
            f"{action.stage + 5 * paths.path_by_microbatch[action.microbatch]}{action.kind}"
            f"{action.microbatch}"
            for action in rank_schedules[rank]
        ]


@pytest.mark.parametrize("name", SCHEDULES)
def test_pipeline_sends_and_receives_between_two_ranks_have_the_same_order(name):
    rank_schedules = build_test_schedule(name)
    paths = find_microbatch_paths(rank_schedules)
    actions_by_rank, rank_by_stage = (
        to_torch_actions(rank_schedules, paths),
        paths.rank_by_torch_stage(),
    )
    for sender, receiver in product(actions_by_rank, actions_by_rank):
        sent, received = [], []
        for torch_action in actions_by_rank[sender]:
            kind, direction = torch_action.computation_type.name, 0
            if kind.startswith("SEND"):
                direction = 1 if kind.endswith("F") else -1
            if direction and rank_by_stage[torch_action.stage_index + direction] == receiver:
                sent.append(
                    (torch_action.stage_index + direction, kind[-1], torch_action.microbatch_index)
                )
        for torch_action in actions_by_rank[receiver]:
            kind, direction = torch_action.computation_type.name, 0
            if kind.startswith("RECV"):
                direction = 1 if kind.endswith("F") else -1
            if direction and rank_by_stage[torch_action.stage_index - direction] == sender:
                received.append((torch_action.stage_index, kind[-1], torch_action.microbatch_index))
        assert sent == received
        assert bool(sent) == (abs(sender - receiver) in {1, *wraparound_distances(name)})


def wraparound_distances(name):
    """Return the distance from the last rank to the first, if stages wrap around."""
    return {PP_SIZE - 1} if name == "interleaved" else set()


@pytest.mark.parametrize(("pp_size", "num_microbatches"), [(2, 4), (3, 9), (4, 8), (8, 21)])
def test_dualpipe_v_matches_torch_schedule(pp_size, num_microbatches):
    torch_schedule = object.__new__(ScheduleDualPipeV)  # its constructor needs process groups
    torch_schedule.pp_group_size, torch_schedule._n_microbatches = pp_size, num_microbatches
    rank_schedules = build_schedule("dualpipe-v", pp_size, num_microbatches)
    overlapped_pairs = SCHEDULES["dualpipe-v"].find_pairs(rank_schedules)
    for rank, rank_schedule in enumerate(rank_schedules):
        actions = torch_schedule._calculate_single_rank_operations(rank)
        flat_actions = [
            str(sub_action) for action in actions for sub_action in action.sub_actions or (action,)
        ]
        assert [str(action) for action in rank_schedule] == flat_actions
        assert [
            (str(action), str(overlapped_pairs[action]))
            for action in rank_schedule
            if action in overlapped_pairs
        ] == [tuple(map(str, action.sub_actions)) for action in actions if action.sub_actions]
