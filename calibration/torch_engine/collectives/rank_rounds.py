"""Extract one rank's sends and receives from a collective algorithm, by round."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import CollectiveAlgorithm
from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.cost_models.collectives.rounds import NO_BLOCK, CollectiveStep
from rehearsal.topologies.units import Bytes


class BlockTransfer(NamedTuple):
    """One message of a rank.

    Fields:
        blocks: Indices of the blocks in the message, in order.
        is_reduction: Whether the receiver adds to its blocks instead of overwriting.
    """

    peer: int
    blocks: tuple[int, ...]
    is_reduction: bool


class P2PRound(NamedTuple):
    """The sends and receives that one rank starts together.

    Two ranks list the messages between them in the same order.
    """

    sends: tuple[BlockTransfer, ...]
    receives: tuple[BlockTransfer, ...]


class RankRounds(NamedTuple):
    """One rank's view of a collective.

    Fields:
        steps: The algorithm's steps for all ranks.
        rounds: This rank's rounds.
    """

    steps: tuple[CollectiveStep, ...]
    rounds: tuple[P2PRound, ...]


@lru_cache(maxsize=1024)
def build_rank_rounds(
    algorithm: CollectiveAlgorithm,
    num_ranks: int,
    size: Bytes,
    options: CollectiveOptions,
    rank: int,
) -> RankRounds:
    """Build and cache a rank's rounds; `size` is in NCCL's convention [B]."""
    steps = tuple(algorithm.build_steps(num_ranks, size, options))
    return RankRounds(steps, tuple(iter_rounds(steps, rank)))


def iter_rounds(steps: Iterable[CollectiveStep], rank: int) -> Iterator[P2PRound]:
    """Yield the rounds in which `rank` sends or receives, in order."""
    for step in steps:
        senders, receivers = step.round.sender.tolist(), step.round.receiver.tolist()
        outgoing = [k for k, endpoint in enumerate(senders) if endpoint == rank]
        incoming = [k for k, endpoint in enumerate(receivers) if endpoint == rank]
        if not (outgoing or incoming):
            continue
        is_reduction = step.accumulate.tolist()
        for repetition in range(step.round.count):
            block_table = step.blocks(repetition)
            blocks = {
                k: tuple(block_table[k][block_table[k] != NO_BLOCK].tolist())
                for k in {*outgoing, *incoming}
            }
            yield P2PRound(
                tuple(BlockTransfer(receivers[k], blocks[k], is_reduction[k]) for k in outgoing),
                tuple(BlockTransfer(senders[k], blocks[k], is_reduction[k]) for k in incoming),
            )
