"""Executing the message schedules block by block gives each collective's result.

For each participant and block, the oracle counts how often each rank's contribution has been added.
"""

import numpy as np
import pytest
from hypothesis import given, settings

from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.algorithms.collectives.rounds import NO_BLOCK
from tests.simulator.algorithms.collectives.test_closed_forms import collective_cases

property_settings = settings(derandomize=True, deadline=None, max_examples=12, database=None)
RANK_COUNTS = (1, 2, 3, 4, 5, 6, 7, 8, 12, 13, 16)


def execute_steps(steps, buffers):
    """Execute a schedule on `buffers[participant, block, rank]`, counts of contributions."""
    for step in steps:
        for repetition in range(step.round.count):
            blocks = step.blocks(repetition)
            assert len(blocks) == len(step.round.sender)
            snapshot = buffers.copy()
            written = set()
            for sender, receiver, accumulate, send_blocks in zip(
                step.round.sender, step.round.receiver, step.accumulate, blocks, strict=True
            ):
                for block in send_blocks[send_blocks != NO_BLOCK]:
                    # No participant sends an empty block.
                    assert snapshot[sender, block].any()
                    # An overwrite never follows another write to the same block.
                    assert accumulate or (receiver, block) not in written
                    written.add((receiver, block))
                    if accumulate:
                        buffers[receiver, block] += snapshot[sender, block]
                    else:
                        buffers[receiver, block] = snapshot[sender, block]
    return buffers


def run_algorithm(algorithm, num_ranks, size, options, initialize):
    """Run an algorithm on buffers that `initialize(buffers, options)` fills."""
    steps = algorithm.build_steps(num_ranks, size, options)
    num_blocks = steps[0].num_blocks if steps else num_ranks
    assert all(step.num_blocks == num_blocks for step in steps)
    num_participants = algorithm.num_participants(num_ranks, options) + algorithm.is_in_switch
    buffers = np.zeros((num_participants, num_blocks, num_ranks), np.int64)
    initialize(buffers, options)
    return execute_steps(steps, buffers)


def init_full_buffers(buffers, _options):
    for rank in range(buffers.shape[2]):
        buffers[rank, :, rank] = 1


def init_local_shard(buffers, _options):
    for rank in range(buffers.shape[2]):
        get_shard(buffers, rank)[:, rank] = 1


def get_shard(buffers, rank):
    """Return a rank's own shard, which has one block for each ring."""
    width = buffers.shape[1] // buffers.shape[2]
    return buffers[rank, rank * width : (rank + 1) * width]


def init_root_buffer(buffers, options):
    buffers[options.root, :, options.root] = 1


def init_root_shards(buffers, options):
    for rank in range(buffers.shape[2]):
        buffers[options.root, rank, rank] = 1


def init_all_to_all_blocks(buffers, _options):
    num_ranks = buffers.shape[2]
    for rank in range(num_ranks):
        buffers[rank, rank * num_ranks : (rank + 1) * num_ranks, rank] = 1


def for_each_algorithm(pattern):
    algorithms = [
        algorithm for algorithm in COLLECTIVE_ALGORITHMS.values() if algorithm.pattern == pattern
    ]
    return pytest.mark.parametrize("row", algorithms, ids=lambda algorithm: algorithm.name)


def is_supported(algorithm, num_ranks, options):
    return num_ranks > 1 and not algorithm.unsupported_reason(num_ranks, options)


@for_each_algorithm("all-reduce")
@given(case=collective_cases())
@property_settings
def test_all_reduce_sums_every_contribution_once_on_every_rank(row, case):
    num_ranks, size, options = case[0], min(case[1], 1e5), case[2]
    if is_supported(row, num_ranks, options):
        buffers = run_algorithm(row, num_ranks, size, options, init_full_buffers)
        assert (buffers[:num_ranks] == 1).all()


@pytest.mark.parametrize(
    "between",
    [
        row
        for row in COLLECTIVE_ALGORITHMS.values()
        if row.pattern in {"all-reduce", "reduce-scatter", "all-gather"} and not row.is_in_switch
    ],
    ids=lambda row: f"{row.pattern}-{row.name}",
)
def test_hierarchical_collective_is_correct_with_any_algorithm_between_nodes(between):
    row, num_ranks = COLLECTIVE_ALGORITHMS[between.pattern, "hierarchical"], 12
    options = CollectiveOptions(per_node=3, inter_node=(between.name, CollectiveOptions()))
    initialize = init_local_shard if row.pattern == "all-gather" else init_full_buffers
    buffers = run_algorithm(row, num_ranks, 1e5, options, initialize)
    if row.pattern == "all-gather":
        owners = np.repeat(np.eye(num_ranks), buffers.shape[1] // num_ranks, axis=0)
        assert (buffers == owners).all()
    else:
        reduced = (
            buffers if row.pattern == "all-reduce" else map(get_shard, [buffers] * 12, range(12))
        )
        assert all((blocks == 1).all() for blocks in reduced)


@pytest.mark.parametrize("between", ["ring", "sharded-servers", "halving-doubling", "tree"])
@pytest.mark.parametrize("ranks_by_site", [(2, 1), (2, 3, 2), (4, 1, 6, 3)])
def test_hierarchical_all_reduce_is_correct_on_unequal_sites(between, ranks_by_site):
    row = COLLECTIVE_ALGORITHMS["all-reduce", "hierarchical"]
    inter_node = between, CollectiveOptions()
    options = CollectiveOptions(ranks_by_site=ranks_by_site, inter_node=inter_node)
    assert (run_algorithm(row, sum(ranks_by_site), 1e5, options, init_full_buffers) == 1).all()


@for_each_algorithm("reduce-scatter")
@given(case=collective_cases())
@property_settings
def test_reduce_scatter_leaves_each_rank_its_reduced_shard(row, case):
    if is_supported(row, case[0], case[2]):
        buffers = run_algorithm(row, *case, init_full_buffers)
        assert all((get_shard(buffers, rank) == 1).all() for rank in range(case[0]))


@for_each_algorithm("all-gather")
@given(case=collective_cases())
@property_settings
def test_all_gather_gives_every_rank_every_shard(row, case):
    if is_supported(row, case[0], case[2]):
        buffers = run_algorithm(row, *case, init_local_shard)
        assert (buffers == np.eye(case[0]).repeat(buffers.shape[1] // case[0], 0)).all()


@for_each_algorithm("broadcast")
@given(case=collective_cases())
@property_settings
def test_broadcast_gives_every_rank_the_root_buffer(row, case):
    num_ranks, size, options = case[0], min(case[1], 1e5), case[2]
    if is_supported(row, num_ranks, options):
        buffers = run_algorithm(row, num_ranks, size, options, init_root_buffer)
        assert (buffers == np.eye(num_ranks)[options.root]).all()


@for_each_algorithm("reduce")
@given(case=collective_cases())
@property_settings
def test_reduce_gives_the_root_every_contribution_once(row, case):
    num_ranks, size, options = case[0], min(case[1], 1e5), case[2]
    if is_supported(row, num_ranks, options):
        buffers = run_algorithm(row, num_ranks, size, options, init_full_buffers)
        assert (buffers[options.root] == 1).all()


@for_each_algorithm("gather")
@given(case=collective_cases())
@property_settings
def test_gather_gives_the_root_every_block(row, case):
    if is_supported(row, case[0], case[2]):
        buffers = run_algorithm(row, *case, init_local_shard)
        assert (buffers[case[2].root] == np.eye(case[0])).all()


@for_each_algorithm("scatter")
@given(case=collective_cases())
@property_settings
def test_scatter_gives_each_rank_its_shard(row, case):
    if is_supported(row, case[0], case[2]):
        buffers = run_algorithm(row, *case, init_root_shards)
        assert all(buffers[rank, rank, rank] == 1 for rank in range(case[0]))


@for_each_algorithm("all-to-all")
@pytest.mark.parametrize("num_ranks", RANK_COUNTS)
@given(case=collective_cases())
@settings(property_settings, max_examples=4)
def test_all_to_all_delivers_every_block_to_its_destination(row, num_ranks, case):
    options = case[2]
    if is_supported(row, num_ranks, options):
        buffers = run_algorithm(row, num_ranks, case[1], options, init_all_to_all_blocks)
        for rank in range(num_ranks):
            assert (buffers[rank, rank::num_ranks] == np.eye(num_ranks)).all()


@for_each_algorithm("push")
@given(case=collective_cases())
@property_settings
def test_push_sums_every_worker_once_on_every_server(row, case):
    num_ranks, _, options = case
    if is_supported(row, num_ranks, options):
        buffers = run_algorithm(row, *case, init_full_buffers)
        first_server = 0 if options.is_colocated else num_ranks
        servers = range(buffers.shape[1])
        assert all((buffers[first_server + shard, shard] == 1).all() for shard in servers)


@for_each_algorithm("pull")
@given(case=collective_cases())
@property_settings
def test_pull_gives_every_worker_every_shard(row, case):
    num_ranks, _, options = case

    def init_server_shards(buffers, options):
        first_server = 0 if options.is_colocated else num_ranks
        for shard in range(buffers.shape[1]):
            buffers[first_server + shard, shard] = 1

    if is_supported(row, num_ranks, options):
        assert (run_algorithm(row, *case, init_server_shards)[:num_ranks] == 1).all()


@for_each_algorithm("barrier")
@pytest.mark.parametrize("num_ranks", range(1, 33))
def test_barrier_notifies_every_rank_of_all_others(row, num_ranks):
    notified = np.eye(num_ranks, dtype=bool)
    for round_ in row.build_rounds(num_ranks, 0.0):
        snapshot = notified.copy()
        for sender, receiver in zip(round_.sender, round_.receiver, strict=True):
            notified[receiver] |= snapshot[sender]
    assert notified.all()


@pytest.mark.parametrize(
    "algorithm", COLLECTIVE_ALGORITHMS.values(), ids=lambda r: f"{r.pattern}-{r.name}"
)
@given(case=collective_cases())
@property_settings
def test_each_send_has_the_size_of_the_data_blocks_it_carries(algorithm, case):
    num_ranks, size, options = case
    if algorithm.pattern in {"barrier", "neighbour-exchange"} or algorithm.unsupported_reason(
        num_ranks, options
    ):
        return
    total_bytes = size * num_ranks if algorithm.pattern == "all-to-all" else size
    for step in algorithm.build_steps(num_ranks, size, options):
        expected_bytes = (step.blocks(0) != NO_BLOCK).sum(axis=1) * total_bytes / step.num_blocks
        assert step.round.size == pytest.approx(expected_bytes, rel=1e-12)
        assert step.blocks(step.round.count - 1).max() < step.num_blocks


def test_interior_ranks_of_the_two_binary_trees_are_disjoint():
    for num_ranks in range(2, 130):
        steps = COLLECTIVE_ALGORITHMS["all-reduce", "double-binary-tree"].build_steps(
            num_ranks, 1.0
        )
        blocks_per_tree = steps[0].num_blocks // 2
        interior = [set(), set()]
        for step in steps:
            is_reduce = step.accumulate
            is_second_tree = step.blocks(0)[:, 0] >= blocks_per_tree
            for tree_index in (0, 1):
                interior[tree_index] |= set(
                    step.round.receiver[is_reduce & (is_second_tree == tree_index)]
                )
        assert not interior[0] & interior[1]
