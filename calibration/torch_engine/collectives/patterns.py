"""Run any collective pattern on a tensor, with these inputs and results.

* all-reduce, reduce: the local buffer -> the sum (at the root, for reduce).
* reduce-scatter: the local buffer -> the local block of the sum.
* all-gather, gather: the local block -> all blocks (at the root, for gather).
* broadcast: the root's buffer -> the root's buffer.
* scatter: all blocks at the root -> the local block.
* all-to-all: a block for every rank -> a block from every rank.
* push: the local gradients -> a server's shard of the sum.
* pull: a server's shard -> all shards.
* neighbour-exchange: the data to send -> one row per sender.
* barrier: any tensor -> the same tensor.

For broadcast and scatter, all ranks pass tensors of the same size. For push and pull, all ranks
pass a tensor of all shards, and a server adds into its shard.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from rehearsal.calibration.torch_engine.collectives.execution import (
    execute_rounds,
    split_into_blocks,
)
from rehearsal.calibration.torch_engine.collectives.peers import P2PCommunicator
from rehearsal.calibration.torch_engine.collectives.rank_rounds import build_rank_rounds
from rehearsal.simulator.cost_models.collectives.algorithm import CollectiveAlgorithm
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.cost_models.collectives.rounds import CollectiveStep


def run_collective_algorithm(
    algorithm: CollectiveAlgorithm,
    tensor: Tensor,
    peers: P2PCommunicator,
    num_ranks: int,
    options: CollectiveOptions = DEFAULT_OPTIONS,
) -> Tensor:
    """Run a collective as point-to-point messages and return this rank's result.

    Args:
        tensor: One-dimensional input, which may be overwritten.
        num_ranks: Number of ranks, not counting dedicated servers.

    Raises:
        ValueError: The algorithm needs in-network reduction.
        RuntimeError: A peer died or timed out.
    """
    if algorithm.is_in_switch:
        raise ValueError(
            f"{algorithm.pattern} with algorithm {algorithm.name} needs in-network reduction"
            " (SHARP or NVLS)"
        )
    prepare, message_bytes, extract = _BUFFER_HANDLERS[algorithm.pattern]
    rank_rounds = build_rank_rounds(
        algorithm, num_ranks, message_bytes(tensor, num_ranks), options, peers.rank
    )
    buffer = prepare(tensor, peers, num_ranks, rank_rounds.steps)
    if rank_rounds.rounds:
        blocks = split_into_blocks(buffer, rank_rounds.steps[0].num_blocks)
        execute_rounds(rank_rounds.rounds, blocks, peers)
    return extract(buffer, peers, num_ranks)


def _tensor_bytes(tensor: Tensor, _num_ranks: int) -> float:
    return float(tensor.numel() * tensor.element_size())


def _gathered_bytes(tensor: Tensor, num_ranks: int) -> float:
    return num_ranks * _tensor_bytes(tensor, num_ranks)


def _prepare_in_place(
    tensor: Tensor, _peers: P2PCommunicator, _num_ranks: int, _steps: Sequence[CollectiveStep]
) -> Tensor:
    return tensor


def _prepare_local_block(
    tensor: Tensor, peers: P2PCommunicator, num_ranks: int, _steps: Sequence[CollectiveStep]
) -> Tensor:
    """Allocate the full buffer with only this rank's block (or row) filled."""
    buffer = tensor.new_zeros(num_ranks * len(tensor))
    split_into_blocks(buffer, num_ranks)[peers.rank].copy_(tensor)
    return buffer


def _prepare_exchange_rows(
    tensor: Tensor, peers: P2PCommunicator, _num_ranks: int, steps: Sequence[CollectiveStep]
) -> Tensor:
    """Allocate a row per send of the exchange, with this rank's rows filled."""
    if not steps:
        return tensor.new_zeros(0)
    senders = torch.from_numpy(steps[0].round.sender)
    is_local = (senders == peers.rank).to(tensor.dtype)
    return (is_local[:, None] * tensor[None, :]).ravel()


def _extract_all(buffer: Tensor, _peers: P2PCommunicator, _num_ranks: int) -> Tensor:
    return buffer


def _extract_local_block(buffer: Tensor, peers: P2PCommunicator, num_ranks: int) -> Tensor:
    return split_into_blocks(buffer, num_ranks)[peers.rank]


def _extract_local_column(buffer: Tensor, peers: P2PCommunicator, num_ranks: int) -> Tensor:
    return buffer.reshape(num_ranks, num_ranks, -1)[:, peers.rank].reshape(-1)


_PrepareFn = Callable[[Tensor, P2PCommunicator, int, Sequence[CollectiveStep]], Tensor]
_SizeFn = Callable[[Tensor, int], float]
_ExtractFn = Callable[[Tensor, P2PCommunicator, int], Tensor]

_BUFFER_HANDLERS: dict[str, tuple[_PrepareFn, _SizeFn, _ExtractFn]] = {
    "all-reduce": (_prepare_in_place, _tensor_bytes, _extract_all),
    "reduce": (_prepare_in_place, _tensor_bytes, _extract_all),
    "broadcast": (_prepare_in_place, _tensor_bytes, _extract_all),
    "push": (_prepare_in_place, _tensor_bytes, _extract_all),
    "pull": (_prepare_in_place, _tensor_bytes, _extract_all),
    "barrier": (_prepare_in_place, _tensor_bytes, _extract_all),
    "reduce-scatter": (_prepare_in_place, _tensor_bytes, _extract_local_block),
    "scatter": (_prepare_in_place, _tensor_bytes, _extract_local_block),
    "all-gather": (_prepare_local_block, _gathered_bytes, _extract_all),
    "gather": (_prepare_local_block, _gathered_bytes, _extract_all),
    "all-to-all": (_prepare_local_block, _tensor_bytes, _extract_local_column),
    "neighbour-exchange": (_prepare_exchange_rows, _tensor_bytes, _extract_all),
}
