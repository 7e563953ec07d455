"""Execute the point-to-point rounds of a collective on the blocks of a tensor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from rehearsal.calibration.torch_engine.collectives.peers import P2PCommunicator
from rehearsal.calibration.torch_engine.collectives.rank_rounds import BlockTransfer, P2PRound


def execute_rounds(
    rounds: Sequence[P2PRound], blocks: Sequence[Tensor], peers: P2PCommunicator
) -> None:
    """Execute one rank's rounds of a collective, in place on `blocks`.

    Raises:
        RuntimeError: A peer died or timed out.
    """
    for p2p_round in rounds:
        start_round(p2p_round, blocks, peers).finish()


def split_into_blocks(tensor: Tensor, num_blocks: int) -> list[Tensor]:
    """Split a tensor into views whose lengths differ by at most one.

    >>> [len(block) for block in split_into_blocks(torch.zeros(7), 3)]
    [2, 2, 3]
    """
    length = tensor.numel()
    offsets = [length * block // num_blocks for block in range(num_blocks + 1)]
    return [tensor[start:end] for start, end in pairwise(offsets)]


@dataclass(frozen=True, slots=True)
class PendingRound:
    """A round whose sends and receives are in flight.

    Fields:
        send_buffers: Referenced here to keep them alive until the sends complete.
    """

    p2p_round: P2PRound
    blocks: Sequence[Tensor]
    peers: P2PCommunicator
    works: list[Any]
    recv_buffers: list[Tensor]
    send_buffers: list[Tensor]

    def finish(self) -> None:
        """Wait for the round, and write the received data into the blocks.

        Blocks are written only at the end, because the round sends their old values.
        """
        self.peers.wait(self.works)
        for transfer, buffer in zip(self.p2p_round.receives, self.recv_buffers, strict=True):
            _unpack_into_blocks(transfer, buffer, self.blocks)


def start_round(
    p2p_round: P2PRound, blocks: Sequence[Tensor], peers: P2PCommunicator
) -> PendingRound:
    """Start the sends and receives of one round."""
    sends, receives = p2p_round
    recv_buffers = [
        blocks[0].new_empty(sum(len(blocks[k]) for k in transfer.blocks)) for transfer in receives
    ]
    send_buffers = [_pack_blocks(transfer, blocks) for transfer in sends]
    works = peers.batch_isend_irecv(
        [(transfer.peer, buffer) for transfer, buffer in zip(receives, recv_buffers, strict=True)],
        [(transfer.peer, buffer) for transfer, buffer in zip(sends, send_buffers, strict=True)],
    )
    return PendingRound(p2p_round, blocks, peers, works, recv_buffers, send_buffers)


def _pack_blocks(transfer: BlockTransfer, blocks: Sequence[Tensor]) -> Tensor:
    """Concatenate a transfer's blocks; a single block is not copied."""
    if len(transfer.blocks) == 1:
        return blocks[transfer.blocks[0]]
    # The empty first tensor lets `torch.cat` work on a transfer without blocks.
    return torch.cat([blocks[0][:0], *(blocks[k] for k in transfer.blocks)])


def _unpack_into_blocks(transfer: BlockTransfer, buffer: Tensor, blocks: Sequence[Tensor]) -> None:
    """Add a received buffer to its blocks, or overwrite them with it."""
    targets = [blocks[k] for k in transfer.blocks]
    lengths = [len(target) for target in targets]
    segments = torch.split(buffer, lengths) if targets else ()
    for target, segment in zip(targets, segments, strict=True):
        if transfer.is_reduction:
            target.add_(segment)
        else:
            target.copy_(segment)
