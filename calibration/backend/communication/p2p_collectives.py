"""Execute the simulator's collective algorithms on real tensors.

No algorithm is defined here. The simulator's algorithm table says which rank sends which blocks to
whom, and this module turns that into point-to-point operations. Inputs and results:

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

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed
from torch.distributed import ProcessGroup

from rehearsal.calibration.backend.timed.rank_programs import count_participants
from rehearsal.calibration.backend.timelines.activity_log import (
    Transfer,
    get_log,
    is_on_gpu,
    log_receive,
    log_send,
    watch,
    watch_on_gpu,
)
from rehearsal.simulator.algorithms.collectives.algorithm import CollectiveAlgorithm
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.algorithms.collectives.rounds import NO_BLOCK, CollectiveStep
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, Seconds

_TAGS_PER_CHUNK = 100_000  # more than a step has ops, whose indices are their tags


class BlockTransfer(NamedTuple):
    """One point-to-point message of a collective: the peer and the buffer blocks sent.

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
    """The batches of sends and receives that one rank executes in a collective.

    Fields:
        steps: The algorithm's steps for all ranks, from which `rounds` is derived.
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
        send_indices = [k for k, endpoint in enumerate(senders) if endpoint == rank]
        recv_indices = [k for k, endpoint in enumerate(receivers) if endpoint == rank]
        if not (send_indices or recv_indices):
            continue
        is_reduction = step.accumulate.tolist()
        for repetition in range(step.round.count):
            blocks_by_message = step.blocks(repetition)
            blocks = {
                k: tuple(blocks_by_message[k][blocks_by_message[k] != NO_BLOCK].tolist())
                for k in {*send_indices, *recv_indices}
            }
            yield P2PRound(
                tuple(
                    BlockTransfer(receivers[k], blocks[k], is_reduction[k]) for k in send_indices
                ),
                tuple(BlockTransfer(senders[k], blocks[k], is_reduction[k]) for k in recv_indices),
            )


@dataclass(slots=True, kw_only=True, eq=False)
class P2PCommunicator:
    """Sends tensors to the other participants of a collective, and counts the bytes.

    A send of any size blocks until it is matched, so receives are posted first.

    Fields:
        group_ranks: Each participant's rank in `group`.
        rank: This process's index among the participants.
        group: Defaults to the world group.
        tag: Distinguishes these messages from others in the same group.
        timeout: Per message [s]. None uses the group's timeout. Under NCCL, any other value blocks
            the host, and not only the stream.
        logged_as: What the messages of a batch are in the `ActivityLog`. None omits them.
    """

    group_ranks: Sequence[int]
    rank: int
    group: ProcessGroup | None = None
    tag: int = 0
    timeout: Seconds | None = 300.0
    logged_as: Pattern | None = None
    sent_sizes: list[Bytes] = field(default_factory=list)

    @property
    def wire_bytes(self) -> Bytes:
        """Total bytes sent by this rank."""
        return sum(self.sent_sizes)

    def irecv(self, peer: int, tensor: Tensor) -> Any:
        """Start receiving a tensor and return the work handle."""
        return self._group.recv([tensor], self.group_ranks[peer], self.tag)

    def isend(self, peer: int, tensor: Tensor) -> Any:
        """Start sending a tensor and return the work handle."""
        self.sent_sizes.append(tensor.nbytes)
        return self._group.send([tensor], self.group_ranks[peer], self.tag)

    def batch_isend_irecv(
        self, receives: Sequence[tuple[int, Tensor]], sends: Sequence[tuple[int, Tensor]]
    ) -> list[Any]:
        """Start `(peer, tensor)` receives and sends as one batch, which NCCL groups."""
        self.sent_sizes += [tensor.nbytes for _, tensor in sends]
        p2p_ops = [
            distributed.P2POp(p2p_fn, tensor, None, self._group, self.tag, self.group_ranks[peer])
            for p2p_fn, pairs in ((distributed.irecv, receives), (distributed.isend, sends))
            for peer, tensor in pairs
        ]
        if not p2p_ops:
            return []
        if self.logged_as is None or get_log() is None:
            return list(distributed.batch_isend_irecv(p2p_ops))
        entries = list(map(self._log, p2p_ops))
        works = list(distributed.batch_isend_irecv(p2p_ops))
        if is_on_gpu(p2p_ops[0].tensor, self.group):
            for entry in entries:
                watch_on_gpu(entry, works[-1])  # NCCL coalesces the batch into one work
            return works
        # Gloo returns a work for each op, and only a receiver knows when a message has arrived.
        num_receives = len(receives)
        watched = map(watch, entries[:num_receives], works[:num_receives])
        return [*watched, *works[num_receives:]]

    def _log(self, p2p_op: Any) -> Transfer | None:
        log = log_receive if p2p_op.op is distributed.irecv else log_send
        return log(p2p_op.peer, p2p_op.tensor.nbytes, self.tag, self.logged_as)

    def wait(self, works: Sequence[Any]) -> None:
        """Wait for `works`; raise `RuntimeError` if a peer died or timed out."""
        timeout_args = () if self.timeout is None else (timedelta(seconds=self.timeout),)
        for work in works:
            work.wait(*timeout_args)

    @property
    def _group(self) -> ProcessGroup:
        group = self.group or distributed.group.WORLD
        assert group is not None, "the default process group is initialized"
        return group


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
    """A round of a collective whose sends and receives are in flight.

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
    dst_blocks = [blocks[k] for k in transfer.blocks]
    lengths = [len(dst_block) for dst_block in dst_blocks]
    received_chunks = torch.split(buffer, lengths) if dst_blocks else ()
    for dst_block, received_chunk in zip(dst_blocks, received_chunks, strict=True):
        if transfer.is_reduction:
            dst_block.add_(received_chunk)
        else:
            dst_block.copy_(received_chunk)


def _iter_relays(rounds: Sequence[P2PRound]) -> Iterator[P2PRound]:
    """Regroup the rounds of a tree or chain into the receives of a chunk and its next sends."""
    relay_by_chunk: dict[tuple[int, ...], P2PRound] = defaultdict(lambda: P2PRound((), ()))
    for sends, receives in rounds:
        for send in sends:
            relay = relay_by_chunk[send.blocks]
            relay_by_chunk[send.blocks] = relay._replace(sends=(*relay.sends, send))
        for receive in receives:
            if relay_by_chunk[receive.blocks].sends:  # the chunk comes back down the tree
                yield relay_by_chunk.pop(receive.blocks)
            relay = relay_by_chunk[receive.blocks]
            relay_by_chunk[receive.blocks] = relay._replace(receives=(*relay.receives, receive))
    yield from relay_by_chunk.values()


def _stream_chunks(
    rounds: Sequence[P2PRound], blocks: Sequence[Tensor], peers: P2PCommunicator
) -> None:
    """Pass each chunk of a tree or chain on as soon as it has arrived, as NCCL's kernels do.

    In lock step, every chunk would wait for a round trip. Gloo cannot wait for any one of several
    messages, so the chunks that take the same way through this rank have a thread.
    """
    lanes: dict[object, list[tuple[PendingRound, P2PRound]]] = defaultdict(list)
    # All receives are posted first, or their notices would queue behind the data. No link is busy
    # meanwhile, so this avoids the checks of `batch_isend_irecv`, which take longer than Gloo.
    for sends, receives in _iter_relays(rounds):
        (chunk,) = (sends or receives)[0].blocks
        chunk_peers = replace(peers, tag=peers.tag + (chunk + 1) * _TAGS_PER_CHUNK)
        sources = tuple(each.peer for each in receives)
        buffers = [torch.empty_like(blocks[chunk]) for _ in sources]
        works = list(map(chunk_peers.irecv, sources, buffers))
        arrival = PendingRound(P2PRound((), receives), blocks, chunk_peers, works, buffers, [])
        lanes[sources, tuple(each.peer for each in sends)].append((arrival, P2PRound(sends, ())))

    def run_lane(lane: Sequence[tuple[PendingRound, P2PRound]]) -> None:
        departures = []
        for arrival, (sends, _) in lane:
            arrival.finish()
            departures += [arrival.peers.isend(s.peer, _pack_blocks(s, blocks)) for s in sends]
        peers.wait(departures)

    with ThreadPoolExecutor(len(lanes)) as pool:
        list(pool.map(run_lane, lanes.values()))


def run_collective_algorithm(  # noqa: PLR0913 - four inputs and two options
    algorithm: CollectiveAlgorithm,
    tensor: Tensor,
    peers: P2PCommunicator,
    num_ranks: int,
    options: CollectiveOptions = DEFAULT_OPTIONS,
    *,
    is_streamed: bool = False,
) -> Tensor:
    """Run a collective as point-to-point messages and return this rank's result.

    Args:
        tensor: One-dimensional input, which may be overwritten.
        num_ranks: Number of ranks, not counting dedicated servers.
        is_streamed: Whether a tree or chain passes each chunk on at once, and not round by round.

    Raises:
        ValueError: The algorithm needs in-network reduction.
        RuntimeError: A peer died or timed out.
    """
    if algorithm.is_in_switch:
        raise ValueError(
            f"{algorithm.pattern} with algorithm {algorithm.name} needs in-network reduction"
            " (SHARP or NVLS)"
        )
    pattern = algorithm.pattern
    rank = peers.rank
    is_gather = pattern in {"all-gather", "gather"}
    size = float(num_ranks * tensor.nbytes if is_gather else tensor.nbytes)
    steps, rounds = build_rank_rounds(algorithm, num_ranks, size, options, rank)
    buffer = tensor
    if is_gather or pattern == "all-to-all":
        # The buffer has a block, or a row of blocks, for every rank's input.
        buffer = tensor.new_zeros(num_ranks * len(tensor))
        split_into_blocks(buffer, num_ranks)[rank].copy_(tensor)
    elif pattern == "neighbour-exchange":
        buffer = _allocate_exchange_rows(tensor, rank, steps)
    if rounds:
        blocks = split_into_blocks(buffer, steps[0].num_blocks)
        # NCCL needs one order of calls, so GPUs keep to the rounds.
        if is_streamed and tensor.device.type == "cpu":
            _stream_chunks(rounds, blocks, peers)
        else:
            for p2p_round in rounds:
                start_round(p2p_round, blocks, peers).finish()
    if pattern in {"reduce-scatter", "scatter"}:
        return split_into_blocks(buffer, num_ranks)[rank]
    if pattern == "all-to-all":
        return buffer.reshape(num_ranks, num_ranks, -1)[:, rank].reshape(-1)
    return buffer


def run_predicted_collective(
    layout: MessageLayout, tensor: Tensor, peers: P2PCommunicator
) -> Tensor:
    """Run a collective with the algorithm and the options that the prediction chose."""
    assert layout.pattern != "send"
    algorithm = COLLECTIVE_ALGORITHMS[layout.pattern, layout.algorithm]
    return run_collective_algorithm(
        algorithm,
        tensor,
        peers,
        count_participants(layout),
        layout.options,
        is_streamed=layout.algorithm in {"double-binary-tree", "chain"},
    )


def _allocate_exchange_rows(tensor: Tensor, rank: int, steps: Sequence[CollectiveStep]) -> Tensor:
    """Allocate a buffer row per neighbor-exchange message; fill those this rank sends."""
    if not steps:
        return tensor.new_zeros(0)
    is_local = (torch.from_numpy(steps[0].round.sender) == rank).to(tensor.dtype)
    return (is_local[:, None] * tensor[None, :]).ravel()
