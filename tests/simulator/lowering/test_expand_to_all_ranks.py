"""Expanding a step from one representative rank per stage to all ranks."""

from rehearsal.models.kernel_work import memory_kernel
from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    Op,
    OverlappedMessage,
    Repeat,
    SimulatedRank,
    Workload,
)

KERNEL = memory_kernel("kernel", 1.0)
REPRESENTATIVE_RANKS = (SimulatedRank(0, 0, 0, 4), SimulatedRank(0, 1, 0, 4))


def make_all_reduce(axis):
    return Message(f"{axis} sum", "all-reduce", axis, 8.0)


def expand_to_all_ranks(*ops):
    return unfold_workload(
        Workload(REPRESENTATIVE_RANKS, ops), ParallelDims(tensor=2, data=2, pipeline=2)
    )


def expand_one_op(*items, ranks=(0,), blocks_host=False):
    sequence = KernelSequence("body", "forward", items)
    op = Op("op", ranks, "compute", sequence, (), blocks_host)
    return expand_to_all_ranks(op).ops


def test_ranks_are_ordered_by_pp_dp_and_tp():
    sim_ranks = expand_to_all_ranks().sim_ranks
    assert sim_ranks == tuple(
        SimulatedRank(data, pipeline, tensor, 1)
        for pipeline in range(2)
        for data in range(2)
        for tensor in range(2)
    )


def test_compute_op_expands_to_one_op_per_rank_of_its_stage():
    assert [op.ranks for op in expand_one_op(KERNEL)] == [(0,), (1,), (2,), (3,)]
    assert [op.ranks for op in expand_one_op(KERNEL, ranks=(1,))] == [(4,), (5,), (6,), (7,)]


def test_collective_expands_to_one_op_per_process_group_of_its_axis():
    ranks = {
        axis: [op.ranks for op in expand_one_op(make_all_reduce(axis))]
        for axis in ("tensor", "data", "model")
    }
    assert ranks["tensor"] == [(0, 1), (2, 3)]
    assert ranks["data"] == [(0, 2), (1, 3)]
    assert ranks["model"] == [(0, 1), (2, 3)]


def test_cross_stage_collectives_connect_the_same_replica():
    both_stages = (0, 1)
    assert [op.ranks for op in expand_one_op(make_all_reduce("embedding"), ranks=both_stages)] == [
        (0, 4),
        (1, 5),
        (2, 6),
        (3, 7),
    ]
    assert [op.ranks for op in expand_one_op(make_all_reduce("model"), ranks=both_stages)] == [
        (0, 1, 4, 5),
        (2, 3, 6, 7),
    ]


def test_op_with_a_collective_expands_into_compute_collective_and_compute_ops():
    ops = expand_one_op(KERNEL, KERNEL, make_all_reduce("tensor"), KERNEL, blocks_host=True)
    assert [len(op.ranks) for op in ops] == [1, 1, 1, 1, 2, 2, 1, 1, 1, 1]
    # Only the first segment of the sequence blocks the host.
    assert [op.blocks_host for op in ops] == [True] * 4 + [False] * 6
    # A message waits for the preceding kernels of all its ranks, and the next kernels wait for it.
    assert ops[4].dependencies == (0, 1)
    assert ops[8].dependencies == (5,)


def test_repeated_kernels_and_collectives_expand_to_one_op_per_repetition():
    ops = expand_one_op(Repeat((KERNEL, make_all_reduce("tensor")), 3))
    assert [len(op.ranks) for op in ops] == [1, 1, 1, 1, 2, 2] * 3


def test_ops_with_the_same_kernels_share_kernel_lists_after_expansion():
    sequence = KernelSequence("body", "forward", (KERNEL, make_all_reduce("tensor")))
    first_op = Op("first", (0,), "compute", sequence, (), blocks_host=False)
    second_op = Op("second", (1,), "compute", sequence, (0,), blocks_host=False)
    ops = expand_to_all_ranks(first_op, second_op).ops
    assert len({op.sequence for op in ops}) == 2
    # The second op waits for the last segment of the first, on the same replica.
    assert [op.dependencies for op in ops[6:10]] == [(4,), (4,), (5,), (5,)]


def test_recomputed_forward_kernels_stay_in_the_forward_phase_after_expansion():
    sequence = KernelSequence("body", "backward", (Repeat((KERNEL,), 1, "forward"), KERNEL))
    op = Op("op", (0,), "compute", sequence, (), blocks_host=False)
    phases = [segment.sequence.phase for segment in expand_to_all_ranks(op).ops]
    assert phases == ["forward"] * 4 + ["backward"] * 4


def test_op_without_kernels_still_expands_to_one_op_per_rank():
    assert [op.sequence.items for op in expand_one_op()] == [()] * 4


def test_blocking_launches_keep_an_overlapped_message_on_the_compute_stream():
    overlapped = OverlappedMessage(make_all_reduce("tensor"), (KERNEL,))
    op = Op("op", (0,), "compute", KernelSequence("body", "forward", (overlapped,)), (), False)
    workload, dims = Workload(REPRESENTATIVE_RANKS, (op,)), ParallelDims(2, 2, 2)
    for is_blocking, streams in ((False, {"compute", "tensor"}), (True, {"compute"})):
        unfolded = unfold_workload(workload, dims, is_blocking=is_blocking)
        assert {op.stream for op in unfolded.ops} == streams
