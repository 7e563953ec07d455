"""Message schedules: the sends of a collective and the buffer slices (blocks) in each."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

IntArray = NDArray[np.int64]
FloatArray = NDArray[np.float64]
BoolArray = NDArray[np.bool_]

NO_BLOCK = -1


class Round(NamedTuple):
    """Concurrent sends, repeated `count` times.

    A participant starts its sends of a round once all its sends and receives of earlier rounds are
    complete. A send is complete when it has arrived.

    Fields:
        sender, receiver: Endpoints of each send. Participant n is a reducing switch.
        size: Size of each send [B].
    """

    sender: IntArray
    receiver: IntArray
    size: FloatArray
    count: int  # type: ignore[assignment]  # hides tuple.count


class CollectiveStep(NamedTuple):
    """A round and the data blocks that it carries; timing needs only the round.

    Every send reads the sender's blocks as they were before the current repetition.

    Fields:
        accumulate: Whether each receiver adds to its blocks instead of replacing them.
        blocks: Maps a 0-based repetition to the block indices of each send, one row per send,
            padded with `NO_BLOCK`. Computed on demand because it is large.
        num_blocks: Number of equal blocks in the buffer; the same in all steps.
    """

    round: Round
    accumulate: BoolArray
    blocks: Callable[[int], IntArray]
    num_blocks: int


def make_step(  # noqa: PLR0913 - one argument per field
    sender: IntArray,
    receiver: IntArray,
    size: float | FloatArray,
    blocks: Callable[[int], IntArray],
    *,
    num_blocks: int,
    accumulate: bool | BoolArray = False,
    count: int = 1,
) -> CollectiveStep:
    """Build a `CollectiveStep`; a scalar `size` or `accumulate` applies to all sends."""
    sizes = np.full(len(sender), size, np.float64)
    accumulate_flags = np.full(len(sender), accumulate, np.bool_)
    return CollectiveStep(
        Round(sender, receiver, sizes, count), accumulate_flags, blocks, num_blocks
    )


def reverse_steps(steps: list[CollectiveStep], *, accumulate: bool = False) -> list[CollectiveStep]:
    """Return a schedule run backwards, with every send in the opposite direction.

    This turns a scatter into a gather and, with `accumulate`, a broadcast into a reduce. The steps
    must not repeat.
    """
    return [
        step._replace(
            round=step.round._replace(sender=step.round.receiver, receiver=step.round.sender),
            accumulate=np.full_like(step.accumulate, accumulate),
        )
        for step in reversed(steps)
    ]


def block_ranges(first_block: IntArray, width: int) -> Callable[[int], IntArray]:
    """Return a function that gives `width` consecutive block indices for each send."""
    return partial(_block_ranges, first_block=first_block, width=width)


def _block_ranges(_repetition: int, first_block: IntArray, width: int) -> IntArray:
    return first_block[:, None] + np.arange(width)
