"""Unfolding a small workload to all ranks: which ranks take part in each op."""

from rehearsal.models.kernel_work import memory_kernel
from rehearsal.simulator.lowering.unfold import unfold_workload
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    Op,
    Repeat,
    SimulatedRank,
    Workload,
)

KERNEL = memory_kernel("kernel", 1.0)
FOLDED_RANKS = (SimulatedRank(0, 0, 0, 4), SimulatedRank(0, 1, 0, 4))


def all_reduce_over(axis):
    return Message(f"{axis} sum", "all-reduce", axis, 8.0)


def unfold_ops(*ops):
    return unfold_workload(Workload(FOLDED_RANKS, ops), ParallelDims(tensor=2, data=2, pipeline=2))


def unfold_one_op(*items, ranks=(0,), blocks_host=False):
    sequence = KernelSequence("body", "forward", items)
    op = Op("op", ranks, "compute", sequence, (), blocks_host)
    return unfold_ops(op).ops


def test_ranks_are_ordered_by_pp_dp_and_tp():
    sim_ranks = unfold_ops().sim_ranks
    assert sim_ranks == tuple(
        SimulatedRank(data, pipeline, tensor, 1)
        for pipeline in range(2)
        for data in range(2)
        for tensor in range(2)
    )


def test_each_rank_runs_its_own_kernels():
    assert [op.ranks for op in unfold_one_op(KERNEL)] == [(0,), (1,), (2,), (3,)]
    assert [op.ranks for op in unfold_one_op(KERNEL, ranks=(1,))] == [(4,), (5,), (6,), (7,)]


def test_collectives_span_the_ranks_of_their_axis():
    ranks = {
        axis: [op.ranks for op in unfold_one_op(all_reduce_over(axis))]
        for axis in ("tensor", "data", "model")
    }
    assert ranks["tensor"] == [(0, 1), (2, 3)]
    assert ranks["data"] == [(0, 2), (1, 3)]
    assert ranks["model"] == [(0, 1), (2, 3)]


def test_cross_stage_collectives_connect_the_same_replica():
    both_stages = (0, 1)
    assert [op.ranks for op in unfold_one_op(all_reduce_over("embedding"), ranks=both_stages)] == [
        (0, 4),
        (1, 5),
        (2, 6),
        (3, 7),
    ]
    assert [op.ranks for op in unfold_one_op(all_reduce_over("model"), ranks=both_stages)] == [
        (0, 1, 4, 5),
        (2, 3, 6, 7),
    ]


def test_kernel_sequence_is_split_at_its_messages():
    ops = unfold_one_op(KERNEL, KERNEL, all_reduce_over("tensor"), KERNEL, blocks_host=True)
    assert [len(op.ranks) for op in ops] == [1, 1, 1, 1, 2, 2, 1, 1, 1, 1]
    # Only the first segment of the sequence blocks the host.
    assert [op.blocks_host for op in ops] == [True] * 4 + [False] * 6
    # A message waits for the preceding kernels of all its ranks, and the next kernels wait for it.
    assert ops[4].dependencies == (0, 1)
    assert ops[8].dependencies == (5,)


def test_repeats_are_unrolled():
    ops = unfold_one_op(Repeat((KERNEL, all_reduce_over("tensor")), 3))
    assert [len(op.ranks) for op in ops] == [1, 1, 1, 1, 2, 2] * 3


def test_ops_with_the_same_sequence_share_its_segments():
    sequence = KernelSequence("body", "forward", (KERNEL, all_reduce_over("tensor")))
    first = Op("first", (0,), "compute", sequence, (), blocks_host=False)
    second = Op("second", (1,), "compute", sequence, (0,), blocks_host=False)
    ops = unfold_ops(first, second).ops
    assert len({op.sequence for op in ops}) == 2
    # The second op waits for the last segment of the first, on the same replica.
    assert [op.dependencies for op in ops[6:10]] == [(4,), (4,), (5,), (5,)]


def test_a_recomputed_forward_keeps_its_phase():
    sequence = KernelSequence("body", "backward", (Repeat((KERNEL,), 1, "forward"), KERNEL))
    op = Op("op", (0,), "compute", sequence, (), blocks_host=False)
    phases = [segment.sequence.phase for segment in unfold_ops(op).ops]
    assert phases == ["forward"] * 4 + ["backward"] * 4


def test_empty_kernel_sequence_is_kept():
    assert [op.sequence.items for op in unfold_one_op()] == [()] * 4
