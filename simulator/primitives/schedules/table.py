"""The schedules by name: their rows, what they need, and where their stages sit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Row, Schedule
from rehearsal.simulator.primitives.schedules.automatic import Times, automatic
from rehearsal.simulator.primitives.schedules.one_direction import (
    gpipe,
    interleaved,
    one_forward_one_backward,
    zero_bubble,
)
from rehearsal.simulator.primitives.schedules.pairs import (
    Pairs,
    of_both_ways,
    of_folded_ways,
    of_interleaving,
    of_one_rank,
)
from rehearsal.simulator.primitives.schedules.two_directions import dual, dual_vee, vee
from rehearsal.topologies.units import Count


class Shape(NamedTuple):
    """What a schedule is written for.

    Fields:
        pipeline: p, ranks [1].
        microbatches: m [1].
        chunks: v, virtual stages a rank [1].
        times: that an automatic schedule goes by.
        limit: micro-batches that it may keep, in multiples of p [1].
        is_paired: whether passes are to run in pairs, where they can.
    """

    pipeline: int
    microbatches: int
    chunks: int = 1
    times: Times = Times()
    limit: Count = 1.0
    is_paired: bool = False


_APART = 2  # micro-batches longer until rounds are alike: passes for weights wait


class Rounds(NamedTuple):
    """How a schedule goes on once the pipeline is full.

    Fields:
        microbatches: after which a rank's passes repeat [1].
        under_way: micro-batches between two passes that wait for each other, at most
            [1].
    """

    microbatches: int
    under_way: int


Placement = tuple[tuple[int, ...], ...]
"""The ranks that hold each stage, in the order of the stages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedSchedule:
    """One kind of schedule.

    Fields:
        rows: of a shape that it allows.
        allows: what is wrong with a shape; empty if nothing is.
        placement: ranks of each stage, of p and v.
        chunks: virtual stages a rank; None if that is free [1].
        has_parts: whether backward passes are in two parts, so that sends follow
            each other on streams of their own.
        pairs: of passes in its rows that may run as one; None if none may.
        is_paired: whether those do, unless a plan says otherwise.
        rounds: of p; None where passes do not come in rounds.
        differs_in_warm_up: whether all ranks run their forward passes in the same
            order, and their backward passes too, and each begins with no more forward
            passes than the rank before.
    """

    rows: Callable[[Shape], Schedule]
    allows: Callable[[Shape], str]
    placement: Callable[[int, int], Placement]
    chunks: int | None = 1
    has_parts: bool = True
    pairs: Callable[[Schedule], Pairs] | None = None
    is_paired: bool = False
    rounds: Callable[[int], Rounds] | None = None
    differs_in_warm_up: bool = False


def schedule(  # noqa: PLR0913 - the fields of a shape
    name: str,
    pipeline: int,
    microbatches: int,
    chunks: int = 1,
    *,
    times: Times = Times(),  # noqa: B008 - immutable
    limit: Count = 1.0,
    is_paired: bool = False,
) -> Schedule:
    """Rows of a named schedule, one per pipeline rank.

    Args:
        name: one of `SCHEDULES`.
        pipeline: p, ranks [1].
        microbatches: m [1].
        chunks: v, virtual stages a rank; above 1 for `interleaved` only [1].
        times: that an automatic schedule goes by.
        limit: micro-batches that it may keep, in multiples of p [1].
        is_paired: whether passes are to run in pairs, where they can.
    """
    shape = Shape(pipeline, microbatches, chunks, times, limit, is_paired)
    return SCHEDULES[name].rows(shape)


def can_pair(name: str, pipeline: int) -> bool:
    """Whether a schedule can overlap a forward with a backward pass on p ranks."""
    pairs = SCHEDULES[name].pairs
    return pairs is not None and (pairs is not of_one_rank or pipeline == 1)


@lru_cache(maxsize=64)
def _loop(pipeline: int, chunks: int) -> Placement:
    return tuple((stage % pipeline,) for stage in range(pipeline * chunks))


def _fold(pipeline: int, _: int) -> Placement:
    down = [(rank,) for rank in range(pipeline)]
    return (*down, *reversed(down))


def _both_ways(pipeline: int, _: int) -> Placement:
    return tuple(tuple(sorted({rank, pipeline - 1 - rank})) for rank in range(pipeline))


def _rank_by_rank(row: Callable[[int, Shape], Row]) -> Callable[[Shape], Schedule]:
    """A function of a shape from one of a rank and a shape."""
    return lambda shape: tuple(row(rank, shape) for rank in range(shape.pipeline))


def _anything(_: Shape) -> str:
    return ""


def _in_rounds(shape: Shape) -> str:
    if shape.pipeline < 2:
        return "needs a PP size of at least 2"
    if shape.microbatches % shape.pipeline:
        return "needs a micro-batch count that is divisible by the PP size"
    return ""


def _twice_the_pipeline(shape: Shape) -> str:
    least = 2 * shape.pipeline
    if shape.microbatches < least:
        return f"needs at least 2 x {shape.pipeline} = {least} micro-batches"
    return ""


def _in_two_halves(shape: Shape) -> str:
    if shape.pipeline % 2:
        return "needs an even PP size"
    if shape.microbatches % 2:
        return "needs an even number of micro-batches"
    return _twice_the_pipeline(shape)


SCHEDULES: dict[str, NamedSchedule] = {
    "gpipe": NamedSchedule(
        rows=_rank_by_rank(lambda rank, shape: gpipe(rank, shape.microbatches)),
        allows=_anything,
        placement=_loop,
        has_parts=False,
    ),
    "1f1b": NamedSchedule(
        rows=_rank_by_rank(
            lambda rank, shape: one_forward_one_backward(
                rank, shape.pipeline, shape.microbatches, is_paired=shape.is_paired
            )
        ),
        allows=_anything,
        placement=_loop,
        has_parts=False,
        pairs=of_one_rank,
        rounds=lambda pipeline: Rounds(1, pipeline),
        differs_in_warm_up=True,
    ),
    "interleaved": NamedSchedule(
        rows=_rank_by_rank(
            lambda rank, shape: interleaved(
                rank, shape.pipeline, shape.microbatches, shape.chunks, is_paired=shape.is_paired
            )
        ),
        allows=_in_rounds,
        placement=_loop,
        chunks=None,
        has_parts=False,
        pairs=of_interleaving,
        rounds=lambda pipeline: Rounds(pipeline, 2 * pipeline),
        differs_in_warm_up=True,
    ),
    "zb-h1": NamedSchedule(
        rows=_rank_by_rank(
            lambda rank, shape: zero_bubble(rank, shape.pipeline, shape.microbatches, 1)
        ),
        allows=_anything,
        placement=_loop,
        rounds=lambda pipeline: Rounds(1, pipeline + _APART),
    ),
    "zb-h2": NamedSchedule(
        rows=_rank_by_rank(
            lambda rank, shape: zero_bubble(rank, shape.pipeline, shape.microbatches, 2)
        ),
        allows=_anything,
        placement=_loop,
        rounds=lambda pipeline: Rounds(1, 2 * pipeline + _APART),
    ),
    "zb-auto": NamedSchedule(
        rows=lambda shape: automatic(
            shape.pipeline, shape.microbatches, shape.times, shape.limit * shape.pipeline
        ),
        allows=_anything,
        placement=_loop,
    ),
    "zb-v": NamedSchedule(
        rows=_rank_by_rank(lambda rank, shape: vee(rank, shape.pipeline, shape.microbatches)),
        allows=_twice_the_pipeline,
        placement=_fold,
        chunks=2,
        rounds=lambda pipeline: Rounds(1, 2 * pipeline + _APART),
    ),
    "dualpipe": NamedSchedule(
        rows=_rank_by_rank(lambda rank, shape: dual(rank, shape.pipeline, shape.microbatches)),
        allows=_in_two_halves,
        placement=_both_ways,
        pairs=of_both_ways,
        is_paired=True,
        rounds=lambda pipeline: Rounds(2, 2 * pipeline + _APART),
    ),
    "dualpipe-v": NamedSchedule(
        rows=_rank_by_rank(lambda rank, shape: dual_vee(rank, shape.pipeline, shape.microbatches)),
        allows=_twice_the_pipeline,
        placement=_fold,
        chunks=2,
        pairs=of_folded_ways,
        is_paired=True,
        rounds=lambda pipeline: Rounds(1, 2 * pipeline + _APART),
    ),
}
