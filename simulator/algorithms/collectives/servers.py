"""Message schedules of parameter servers: gradient pushes and parameter pulls.

The n workers have indices 0 … n - 1, and the k servers n … n + k - 1. If colocated, server j runs
on worker j, which sends nothing to itself. Each server holds 1 / k of the parameters.
"""

from __future__ import annotations

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import (
    CollectiveStep,
    block_ranges,
    make_step,
    reverse_steps,
)


def push(
    num_ranks: int, size: float, *, num_servers: int, is_colocated: bool
) -> list[CollectiveStep]:
    """Build a gradient push: all workers send to all servers at once, which reduce."""
    worker, shard = np.divmod(np.arange(num_ranks * num_servers), num_servers)
    if is_colocated:
        is_remote = worker != shard
        worker = worker[is_remote]
        shard = shard[is_remote]
    server = shard if is_colocated else shard + num_ranks
    shard_bytes = size / num_servers
    blocks = block_ranges(shard, 1)
    step = make_step(worker, server, shard_bytes, blocks, num_blocks=num_servers, accumulate=True)
    return [step] if len(worker) else []


def pull(
    num_ranks: int, size: float, *, num_servers: int, is_colocated: bool
) -> list[CollectiveStep]:
    """Build a parameter pull: all servers send to all workers at once."""
    return reverse_steps(push(num_ranks, size, num_servers=num_servers, is_colocated=is_colocated))


def central_push(num_ranks: int, size: float, *, is_colocated: bool) -> list[CollectiveStep]:
    """Build a gradient push from all workers to a single parameter server."""
    return push(num_ranks, size, num_servers=1, is_colocated=is_colocated)


def central_pull(num_ranks: int, size: float, *, is_colocated: bool) -> list[CollectiveStep]:
    """Build a parameter pull by all workers from a single parameter server."""
    return pull(num_ranks, size, num_servers=1, is_colocated=is_colocated)


def all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-reduce through a server on rank 0: push, then pull."""
    return [
        *central_push(num_ranks, size, is_colocated=True),
        *central_pull(num_ranks, size, is_colocated=True),
    ]


def sharded_all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-reduce through one server shard on every rank."""
    return [
        *push(num_ranks, size, num_servers=num_ranks, is_colocated=True),
        *pull(num_ranks, size, num_servers=num_ranks, is_colocated=True),
    ]
