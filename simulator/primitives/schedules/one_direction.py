"""Schedules of stages that micro-batches pass in one direction, written by hand.

GPipe, 1F1B and interleaved 1F1B run a backward pass as one. Zero-bubble schedules run
it in two parts: a stage's weight gradients are needed by nobody before the optimizer,
so they wait until there is nothing better to do.

Source: GPipe, arXiv:1811.06965, figure 2; 1F1B, PipeDream-Flush, arXiv:2006.09503;
interleaved 1F1B, arXiv:2104.04473, section 2.2, its pairs, see `pairs`; ZB-H1 and
ZB-H2, Qi et al., arXiv:2401.10241, section 2, with the exact order from its authors'
`efficiency.py`, sail-sg/zero-bubble-pipeline-parallelism, whose bubbles are those of
table 5.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import repeat

from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Row


def gpipe(rank: int, microbatches: int) -> Row:
    """All forwards, then all backwards."""
    order = range(microbatches)
    forwards = (Action(rank, "F", i) for i in order)
    return (*forwards, *(Action(rank, "B", i) for i in order))


def one_forward_one_backward(
    rank: int, pipeline: int, microbatches: int, *, is_paired: bool = False
) -> Row:
    """P - r - 1 forwards, one more if paired, then a forward and a backward in turn."""
    forwards = list(_passes(rank, "F", 0, microbatches))
    backwards = list(_passes(rank, "B", 0, microbatches))
    warm_up = pipeline - rank - 1 + is_paired
    return _alternate(forwards, backwards, min(warm_up, microbatches))


def interleaved(
    rank: int, pipeline: int, microbatches: int, chunks: int, *, is_paired: bool = False
) -> Row:
    """Megatron's order: p micro-batches through each chunk in turn.

    Args:
        rank: r.
        pipeline: p, ranks [1].
        microbatches: m, a multiple of p [1].
        chunks: v, virtual stages a rank [1].
        is_paired: whether passes run in pairs, which takes one more forward before
            the first: the last rank has nothing else to run beside a backward.
    """
    total = microbatches * chunks
    stages = range(rank, pipeline * chunks, pipeline)
    forwards: list[Action] = []
    backwards: list[Action] = []
    for first in range(0, microbatches, pipeline):
        for stage, mirrored in zip(stages, reversed(stages), strict=True):
            forwards += _group(stage, "F", first, pipeline)
            backwards += _group(mirrored, "B", first, pipeline)
    warm_up = (pipeline - rank - 1) * 2 + (chunks - 1) * pipeline + is_paired
    if microbatches == pipeline:
        warm_up = total
    return _alternate(forwards, backwards, min(warm_up, total))


def _passes(stage: int, kind: Kind, first: int, size: int) -> Row:
    """Passes of consecutive micro-batches; `Action(...)` takes twice as long."""
    fields = zip(repeat(stage), repeat(kind), range(first, first + size))
    return tuple(map(tuple.__new__, repeat(Action), fields))


_group = lru_cache(maxsize=4096)(_passes)
"""The same for a round, which interleaved schedules of any length share."""


def zero_bubble(rank: int, pipeline: int, microbatches: int, depth: int) -> Row:
    """A rank's row: depth · (p - r - 1) forwards, then F and I in turn.

    W begins after depth · r of the I, so that every rank keeps as many micro-batches,
    depth · (p - 1) + 1, and ends without a gap.

    Args:
        rank: r.
        pipeline: p [1].
        microbatches: m [1].
        depth: 1 for ZB-H1, which keeps what 1F1B does; 2 for ZB-H2 [1].
    """
    warm_up = min(depth * (pipeline - 1 - rank), microbatches)
    row = [Action(rank, "F", i) for i in range(warm_up)]
    done = 0
    for i in range(microbatches):
        if warm_up + i < microbatches:
            row.append(Action(rank, "F", warm_up + i))
        row.append(Action(rank, "I", i))
        if i >= depth * rank:
            row.append(Action(rank, "W", done))
            done += 1
    return (*row, *(Action(rank, "W", i) for i in range(done, microbatches)))


def _alternate(forwards: list[Action], backwards: list[Action], warm_up: int) -> Row:
    """Row of `warm_up` forwards, pairs of forward and backward, and last backwards."""
    pairs = len(forwards) - warm_up
    steady = forwards[warm_up:] * 2
    steady[::2], steady[1::2] = forwards[warm_up:], backwards[:pairs]
    return (*forwards[:warm_up], *steady, *backwards[pairs:])
