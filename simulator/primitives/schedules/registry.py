"""The pipeline schedules by name, with their constraints and stage placement."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import RankSchedule, Schedule
from rehearsal.simulator.primitives.schedules.generators import (
    dualpipe_schedule,
    dualpipe_v_schedule,
    gpipe_schedule,
    interleaved_schedule,
    naive_schedule,
    one_f_one_b_schedule,
    zb_v_schedule,
    zero_bubble_schedule,
)
from rehearsal.simulator.primitives.schedules.overlapped_passes import (
    OverlapPairs,
    dualpipe_pairs,
    dualpipe_v_pairs,
    interleaved_pairs,
    single_rank_pairs,
)
from rehearsal.simulator.primitives.schedules.zero_bubble_search import (
    PassTimes,
    search_zero_bubble_schedule,
)
from rehearsal.units import Count


class ScheduleConfig(NamedTuple):
    """The inputs from which a schedule is generated.

    Fields:
        num_chunks: Virtual stages per rank.
        times: Pass durations, used only by the `zb-auto` schedule.
        memory_limit: Micro-batches whose activations a `zb-auto` rank may hold, divided by
            `pp_size`.
        is_overlapped: Whether forward passes overlap with backward passes if they can.
    """

    pp_size: int
    num_microbatches: int
    num_chunks: int = 1
    times: PassTimes = PassTimes()
    memory_limit: Count = 1.0
    is_overlapped: bool = False


_WGRAD_LAG = 2  # extra micro-batches until the steady state, as W passes are deferred


class SteadyStatePattern(NamedTuple):
    """How a schedule repeats once the pipeline is full.

    Fields:
        period: Micro-batches after which a rank's passes repeat.
        max_in_flight: Largest distance in micro-batches between dependent passes.
        settling: Further micro-batches after which the times of the passes usually repeat too.
    """

    period: int
    max_in_flight: int
    settling: int = 0


StagePlacement = tuple[tuple[int, ...], ...]
"""The ranks that hold each stage, in the order of the stages."""


@lru_cache(maxsize=64)
def _loop_placement(pp_size: int, num_chunks: int) -> StagePlacement:
    return tuple((stage % pp_size,) for stage in range(pp_size * num_chunks))


def _accept_any(_: ScheduleConfig) -> str:
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSpec:
    """The generator and the properties of one pipeline schedule.

    Fields:
        validate: Returns what is wrong with a config, or an empty string.
        placement: Maps the PP size and chunks per rank to the ranks of each stage.
        num_chunks: Virtual stages per rank; None if the plan chooses.
        splits_backward: Whether input and weight gradients are separate passes. If so, sends run in
            order on their own streams.
        find_pairs: Returns the forward and backward passes that can overlap; None if none can.
        steady_state: Maps the PP size to the repeating pattern; None if there is none.
        differs_only_in_warmup: Whether all ranks order their forward passes alike, and their
            backward passes, and no rank has more warm-up passes than its predecessor.
    """

    build: Callable[[ScheduleConfig], Schedule]
    validate: Callable[[ScheduleConfig], str] = _accept_any
    placement: Callable[[int, int], StagePlacement] = _loop_placement
    num_chunks: int | None = 1
    splits_backward: bool = True
    find_pairs: Callable[[Schedule], OverlapPairs] | None = None
    overlaps_by_default: bool = False
    steady_state: Callable[[int], SteadyStatePattern] | None = None
    differs_only_in_warmup: bool = False


def build_schedule(  # noqa: PLR0913 - the fields of ScheduleConfig
    name: str,
    pp_size: int,
    num_microbatches: int,
    num_chunks: int = 1,
    *,
    times: PassTimes = PassTimes(),  # noqa: B008 - immutable
    memory_limit: Count = 1.0,
    is_overlapped: bool = False,
) -> Schedule:
    """Return every rank's ordered passes for the pipeline schedule called `name`."""
    config = ScheduleConfig(
        pp_size, num_microbatches, num_chunks, times, memory_limit, is_overlapped
    )
    return SCHEDULES[name].build(config)


def can_overlap_passes(name: str, pp_size: int) -> bool:
    """Return whether a schedule can overlap a forward with a backward pass."""
    find_pairs = SCHEDULES[name].find_pairs
    return find_pairs is not None and (find_pairs is not single_rank_pairs or pp_size == 1)


def _v_placement(pp_size: int, _: int) -> StagePlacement:
    descending = [(rank,) for rank in range(pp_size)]
    return (*descending, *reversed(descending))


def _bidirectional_placement(pp_size: int, _: int) -> StagePlacement:
    return tuple(tuple(sorted({rank, pp_size - 1 - rank})) for rank in range(pp_size))


def _dualpipe_v_pattern(pp_size: int) -> SteadyStatePattern:
    # The last rank of a deep pipeline finds its pace only after about half as many micro-batches.
    return SteadyStatePattern(1, 2 * pp_size + max(_WGRAD_LAG, pp_size // 2 - 1))


def _zb_v_pattern(pp_size: int) -> SteadyStatePattern:
    # Each rank can run ahead by its deferred W passes, and unequal stages use that slack up slowly.
    return SteadyStatePattern(1, 2 * pp_size + _WGRAD_LAG, settling=36)


def _for_each_rank(
    build_rank_schedule: Callable[[int, ScheduleConfig], RankSchedule],
) -> Callable[[ScheduleConfig], Schedule]:
    """Wrap a function that builds one rank's schedule so that it builds those of all ranks."""
    return lambda config: tuple(build_rank_schedule(rank, config) for rank in range(config.pp_size))


def _validate_interleaved(config: ScheduleConfig) -> str:
    if config.pp_size < 2:
        return "needs a PP size of at least 2"
    if config.num_microbatches % config.pp_size:
        return "needs a micro-batch count that is divisible by the PP size"
    return ""


def _validate_min_microbatches(config: ScheduleConfig) -> str:
    minimum = 2 * config.pp_size
    if config.num_microbatches < minimum:
        return f"needs at least 2 x {config.pp_size} = {minimum} micro-batches"
    return ""


def _validate_dualpipe(config: ScheduleConfig) -> str:
    if config.pp_size % 2:
        return "needs an even PP size"
    if config.num_microbatches % 2:
        return "needs an even number of micro-batches"
    return _validate_min_microbatches(config)


SCHEDULES: dict[str, ScheduleSpec] = {
    "gpipe": ScheduleSpec(
        build=_for_each_rank(lambda rank, config: gpipe_schedule(rank, config.num_microbatches)),
        splits_backward=False,
    ),
    "naive": ScheduleSpec(
        build=_for_each_rank(lambda rank, config: naive_schedule(rank, config.num_microbatches)),
        splits_backward=False,
        steady_state=lambda _: SteadyStatePattern(1, 1),
        differs_only_in_warmup=True,
    ),
    "1f1b": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: one_f_one_b_schedule(
                rank, config.pp_size, config.num_microbatches, is_overlapped=config.is_overlapped
            )
        ),
        splits_backward=False,
        find_pairs=single_rank_pairs,
        steady_state=lambda pp_size: SteadyStatePattern(1, pp_size),
        differs_only_in_warmup=True,
    ),
    "interleaved": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: interleaved_schedule(
                rank,
                config.pp_size,
                config.num_microbatches,
                config.num_chunks,
                is_overlapped=config.is_overlapped,
            )
        ),
        validate=_validate_interleaved,
        num_chunks=None,
        splits_backward=False,
        find_pairs=interleaved_pairs,
        steady_state=lambda pp_size: SteadyStatePattern(pp_size, 2 * pp_size),
        differs_only_in_warmup=True,
    ),
    "zb-h1": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: zero_bubble_schedule(
                rank, config.pp_size, config.num_microbatches, 1
            )
        ),
        steady_state=lambda pp_size: SteadyStatePattern(1, pp_size + _WGRAD_LAG),
    ),
    "zb-h2": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: zero_bubble_schedule(
                rank, config.pp_size, config.num_microbatches, 2
            )
        ),
        steady_state=lambda pp_size: SteadyStatePattern(1, 2 * pp_size + _WGRAD_LAG),
    ),
    "zb-auto": ScheduleSpec(
        build=lambda config: search_zero_bubble_schedule(
            config.pp_size,
            config.num_microbatches,
            config.times,
            config.memory_limit * config.pp_size,
        ),
    ),
    "zb-v": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: zb_v_schedule(rank, config.pp_size, config.num_microbatches)
        ),
        validate=_validate_min_microbatches,
        placement=_v_placement,
        num_chunks=2,
        steady_state=_zb_v_pattern,
    ),
    "dualpipe": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: dualpipe_schedule(rank, config.pp_size, config.num_microbatches)
        ),
        validate=_validate_dualpipe,
        placement=_bidirectional_placement,
        find_pairs=dualpipe_pairs,
        overlaps_by_default=True,
        steady_state=lambda pp_size: SteadyStatePattern(2, 2 * pp_size + _WGRAD_LAG),
    ),
    "dualpipe-v": ScheduleSpec(
        build=_for_each_rank(
            lambda rank, config: dualpipe_v_schedule(rank, config.pp_size, config.num_microbatches)
        ),
        validate=_validate_min_microbatches,
        placement=_v_placement,
        num_chunks=2,
        find_pairs=dualpipe_v_pairs,
        overlaps_by_default=True,
        steady_state=_dualpipe_v_pattern,
    ),
}
