"""Combine the traces of several ranks, and separate waiting from transfer.

A collective's kernel starts when its rank arrives, and ends on all ranks together. The rank that
arrives last does not wait, so the shortest duration is the transfer. This needs no common clock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple, TypeVar

from rehearsal.simulator.analyses.traces.rank_trace import RankTrace, TracedCollective
from rehearsal.simulator.analyses.traces.traced_step import TracedRank, TracedStep
from rehearsal.units import Seconds

_Key = TypeVar("_Key")
_TIME_FIELDS = (
    "compute_s",
    "idle_s",
    "copies_s",
    "device_copies_s",
    "host_copies_s",
    "input_wait_s",
    "optimizer_wait_s",
    "rank_wait_s",
)
_TABLE_FIELDS = (
    *("exposed_s", "under_way_s", "transfer_s"),
    *("kernel_classes_s", "backward_classes_s", "overlapped_classes_s"),
)
_MIN_LATE_SHARE = 0.5  # of all waiting, that one rank must cause
_MIN_LATE_RATIO = 1.5  # relative to the mean rank; one of two always causes half
_MIN_WAIT_SHARE = 0.01  # of the step, below which no rank counts as late


class _Matches(NamedTuple):
    """The result of matching collectives across ranks.

    Fields:
        transfers: For each rank, its collectives without their waiting.
        caused_waits: For each rank, the time that other ranks waited for it.
        is_complete: Whether every rank of every collective was traced.
    """

    transfers: list[list[TracedCollective]]
    caused_waits: list[Seconds]
    is_complete: bool


def combine_ranks(traces: Mapping[int, RankTrace]) -> TracedStep:
    """Return the mean step of the ranks. If there are several, separate waiting from transfer."""
    ranks = sorted(traces)
    ordered = [traces[rank] for rank in ranks]
    steps = [trace.summarize() for trace in ordered]
    if len(steps) == 1:
        return steps[0]
    mean_step = replace(
        steps[0],
        source=f"{steps[0].source.partition(',')[0]}, {len(ranks)} ranks",
        step_time_s=fmean(step.step_time_s for step in steps),
        has_step_count=all(step.has_step_count for step in steps),
        notes=tuple(dict.fromkeys(note for step in steps for note in step.notes)),
    )
    if not all(trace.is_complete for trace in ordered):
        # With kernels missing on any rank, only the step time is known.
        return replace(
            ordered[0].facts,
            source=mean_step.source,
            step_time_s=mean_step.step_time_s,
            notes=mean_step.notes,
        )

    # The rank that joins a collective last waits for no one, so its duration is the transfer time.
    # What the other ranks spend beyond that is waiting.
    matches = _match_collectives(ordered, mean_step.world_size or len(ranks))
    steps = list(map(_separate_waiting, steps, ordered, matches.transfers))
    means: dict[str, Any] = {
        **{name: fmean(getattr(step, name) for step in steps) for name in _TIME_FIELDS},
        **{name: _mean_by_key([getattr(step, name) for step in steps]) for name in _TABLE_FIELDS},
    }

    # The wait that a rank causes is given per step and per rank, like the other mean times.
    rank_rows = tuple(
        TracedRank(
            rank=rank,
            step_time_s=step.step_time_s,
            compute_s=step.compute_s or 0.0,
            communication_s=sum(step.under_way_s.values()),
            idle_s=step.idle_s or 0.0,
            caused_wait_s=caused_wait / step.num_steps / len(ranks),
        )
        for rank, step, caused_wait in zip(ranks, steps, matches.caused_waits, strict=True)
    )
    return replace(
        mean_step,
        **means,
        has_all_ranks=matches.is_complete,
        ranks=rank_rows,
        late_rank=_find_late_rank(rank_rows, mean_step.step_time_s),
    )


def _match_collectives(traces: Sequence[RankTrace], world_size: int) -> _Matches:
    transfers: list[list[TracedCollective]] = [[] for _ in traces]
    caused_waits = [0.0] * len(traces)
    is_complete = True
    for calls in _iter_joint_calls(traces):
        durations = {index: call.interval[1] - call.interval[0] for index, call in calls.items()}
        last_index = min(durations, key=durations.__getitem__)
        transfer_time = durations[last_index]
        caused_waits[last_index] += sum(durations.values()) - len(calls) * transfer_time
        is_complete &= len(calls) >= (calls[last_index].group_size or world_size)
        for index, call in calls.items():
            end = call.interval[1]
            transfers[index].append(call._replace(interval=(end - transfer_time, end)))
    return _Matches(transfers, caused_waits, is_complete)


def _iter_joint_calls(traces: Sequence[RankTrace]) -> Iterator[dict[int, TracedCollective]]:
    """Yield the kernels of each collective by the index of their trace.

    Ranks take part in the same calls if they have equally many of one kind in a step and process
    group. A send's peer is not recorded, so it is matched only in a group of two.
    """
    series: dict[tuple[object, ...], dict[int, list[TracedCollective]]] = defaultdict(dict)
    for index, trace in enumerate(traces):
        own_series: dict[tuple[object, ...], list[TracedCollective]] = defaultdict(list)
        for call in trace.collectives:
            if call.step is not None:
                is_unmatchable = call.kind == "send" and call.group_size != 2
                own_series[
                    call.step, call.group, call.kind, index if is_unmatchable else None
                ].append(call)
        for key, calls in own_series.items():
            series[*key, len(calls)][index] = calls
    for calls_by_index in series.values():
        for joint_calls in zip(*calls_by_index.values(), strict=True):
            yield dict(zip(calls_by_index, joint_calls, strict=True))


def _separate_waiting(
    step: TracedStep, trace: RankTrace, transfers: Iterable[TracedCollective]
) -> TracedStep:
    messages = [(transfer.kind, transfer.interval) for transfer in transfers]
    exposed_times = trace.exposed_times(messages)
    return replace(
        step,
        exposed_s=exposed_times,
        transfer_s=trace.per_step((kind, end - start) for kind, (start, end) in messages),
        rank_wait_s=max(sum((step.exposed_s or {}).values()) - sum(exposed_times.values()), 0.0),
    )


def _mean_by_key(tables: Sequence[Mapping[_Key, Seconds]]) -> dict[_Key, Seconds]:
    keys = dict.fromkeys(key for table in tables for key in table)
    return {key: fmean(table.get(key, 0.0) for table in tables) for key in keys}


def _find_late_rank(ranks: Sequence[TracedRank], step_time: Seconds) -> int | None:
    """Return the rank that causes most of the waiting, if the waiting matters."""
    latest = max(ranks, key=lambda rank: rank.caused_wait_s)
    total_wait = sum(rank.caused_wait_s for rank in ranks)
    min_share = max(_MIN_LATE_SHARE, _MIN_LATE_RATIO / len(ranks))
    threshold = max(min_share * total_wait, _MIN_WAIT_SHARE * step_time)
    return latest.rank if latest.caused_wait_s > threshold else None
