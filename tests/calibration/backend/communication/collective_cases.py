"""Inputs and expected results for every collective algorithm, size and option."""

from dataclasses import replace

import torch

from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
    run_collective_algorithm,
)
from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS, CollectiveOptions

WORLD_SIZE = 8
BLOCK_NUMEL = 840  # divisible by 1 to 8, so all blocks are equal
DTYPE_BYTES = 8


def option_variants(algorithm, num_ranks):
    """Return the `CollectiveOptions` (roots, rings, servers) to test an algorithm with."""
    variants = [CollectiveOptions()]
    if "root" in algorithm.schedule_options:
        variants = [CollectiveOptions(root=root) for root in (0, num_ranks - 1)]
    if "per_node" in algorithm.schedule_options:
        variants = [
            CollectiveOptions(per_node=per_node)
            for per_node in (1, 2, 3, 4)
            if num_ranks % per_node == 0
        ]
    if "orders" in algorithm.schedule_options:
        orders = (tuple(range(num_ranks)), tuple(reversed(range(num_ranks))))
        variants = [CollectiveOptions(orders=orders), CollectiveOptions(num_rings=3)]
    if "num_servers" in algorithm.schedule_options or "is_colocated" in algorithm.schedule_options:
        variants = [
            CollectiveOptions(is_colocated=True, num_servers=num_servers)
            for num_servers in (1, num_ranks)
        ]
        if num_ranks < WORLD_SIZE:
            variants.append(CollectiveOptions(num_servers=1))
    # At least two chunks, so that pipelined algorithms really pipeline.
    return [replace(options, grain=num_ranks * 1000.0) for options in variants]


def all_cases():
    """List `((pattern, algorithm), num_ranks, options)` for all point-to-point algorithms."""
    return [
        (algorithm_key, num_ranks, options)
        for algorithm_key, algorithm in COLLECTIVE_ALGORITHMS.items()
        if not algorithm.is_in_switch
        for num_ranks in range(2, WORLD_SIZE + 1)
        for options in option_variants(algorithm, num_ranks)
        if not algorithm.unsupported_reason(num_ranks, options)
        and algorithm.num_participants(num_ranks, options) <= WORLD_SIZE
    ]


def make_rank_data(rank, length):
    """Return values that differ between ranks and positions."""
    return torch.arange(length, dtype=torch.float64) * 10 + rank


def count_servers(algorithm, num_ranks, options):
    return 1 if algorithm.name == "central" else options.num_servers or num_ranks


def make_input(algorithm, rank, num_ranks, options):
    """Build the tensor that `rank` passes to the collective algorithm."""
    length = num_ranks * BLOCK_NUMEL
    is_root = rank == options.root
    num_servers = count_servers(algorithm, num_ranks, options)
    match algorithm.pattern:
        case "all-gather" | "gather" | "neighbour-exchange":
            return make_rank_data(rank, BLOCK_NUMEL)
        case "broadcast" | "scatter" if not is_root:
            return torch.zeros(length, dtype=torch.float64)
        case "push" if rank >= num_ranks:  # a server, which has added nothing yet
            return torch.zeros(length, dtype=torch.float64)
        case "pull":
            first_server = 0 if options.is_colocated else num_ranks
            buffer = torch.full((length,), -1.0, dtype=torch.float64)
            server = rank - first_server
            if 0 <= server < num_servers:
                shard_size = length // num_servers
                shard = slice(server * shard_size, (server + 1) * shard_size)
                buffer[shard] = make_rank_data(0, length)[shard]
            return buffer
        case _:
            return make_rank_data(rank, length)


def check_result(algorithm, rank, num_ranks, options, result):
    """Describe what is wrong with a rank's collective result; empty if it is correct."""
    if algorithm.pattern in {"reduce", "gather"} and rank != options.root:
        return ""
    if algorithm.pattern == "neighbour-exchange":
        left, right = (rank - 1) % num_ranks, (rank + 1) % num_ranks
        exchanged_blocks = result.reshape(2 * num_ranks, BLOCK_NUMEL)
        result = torch.cat([exchanged_blocks[left], exchanged_blocks[num_ranks + right]])
    expected = expected_result(algorithm, rank, num_ranks, options)
    if algorithm.pattern == "push":
        num_servers = count_servers(algorithm, num_ranks, options)
        server = rank - (0 if options.is_colocated else num_ranks)
        if not 0 <= server < num_servers:
            return ""
        shard_size = len(result) // num_servers
        shard = slice(server * shard_size, (server + 1) * shard_size)
        expected, result = expected[shard], result[shard]
    if expected is None or torch.equal(expected, result):
        return ""
    return f"rank {rank} has something else"


def expected_result(algorithm, rank, num_ranks, options):
    """Return what the collective must produce on `rank`; None if that is unspecified."""
    length = num_ranks * BLOCK_NUMEL
    local_block = slice(rank * BLOCK_NUMEL, (rank + 1) * BLOCK_NUMEL)
    inputs = [make_rank_data(other_rank, length) for other_rank in range(num_ranks)]
    total, root_input = sum(inputs), inputs[options.root]
    left, right = (rank - 1) % num_ranks, (rank + 1) % num_ranks
    blocks = torch.cat([tensor[:BLOCK_NUMEL] for tensor in inputs])
    return {
        "all-reduce": total,
        "reduce": total,
        "push": total,
        "reduce-scatter": total[local_block],
        "all-gather": blocks,
        "gather": blocks,
        "broadcast": root_input,
        "scatter": root_input[local_block],
        "all-to-all": torch.cat([tensor[local_block] for tensor in inputs]),
        "pull": make_rank_data(0, length),
        "neighbour-exchange": torch.cat(
            [make_rank_data(left, BLOCK_NUMEL), make_rank_data(right, BLOCK_NUMEL)]
        ),
    }.get(algorithm.pattern)


def run_cases(rank_context, cases):
    """Run each collective case on this rank; return its error message and bytes sent."""
    rank, outcomes = rank_context.rank, []
    for tag, (algorithm_key, num_ranks, options) in enumerate(cases):
        algorithm = COLLECTIVE_ALGORITHMS[algorithm_key]
        communicator = P2PCommunicator(group_ranks=range(WORLD_SIZE), rank=rank, tag=tag)
        if rank < algorithm.num_participants(num_ranks, options):
            tensor = make_input(algorithm, rank, num_ranks, options)
            is_streamed = algorithm.name in {"double-binary-tree", "chain"}
            result = run_collective_algorithm(
                algorithm, tensor, communicator, num_ranks, options, is_streamed=is_streamed
            )
            error = check_result(algorithm, rank, num_ranks, options, result)
            outcomes.append((error, communicator.wire_bytes))
        else:
            outcomes.append(("", 0))
    return outcomes


def message_bytes(algorithm, num_ranks):
    """Return the message size in NCCL's convention."""
    is_block = algorithm.pattern == "neighbour-exchange"
    return DTYPE_BYTES * BLOCK_NUMEL * (1 if is_block else num_ranks)
