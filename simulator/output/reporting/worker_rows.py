"""Choose and name the rows of a `WorkerTimeline` that its picture and its trace show."""

from __future__ import annotations

from collections.abc import Iterator
from math import fsum, inf
from statistics import median_low
from typing import NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    STEP_KINDS,
    WorkerTimeline,
)
from rehearsal.units import Ratio, Seconds

_MAX_ROWS = 16
_NUM_CHOSEN = 7  # of more workers than that
_MAX_PEERS = 4
_TIME_DIGITS = 9  # hides the rounding errors of the clock
_MIN_SLOWDOWN: Ratio = 1.1  # jitter alone moves a mean by less


class WorkerRows(NamedTuple):
    """The workers that are shown, in order, and then any servers.

    Fields:
        names: By worker or `SERVERS`, such as `worker 3 (2.0x slower)`.
        note: Which workers these are; empty if they are all.
    """

    names: dict[int, str]
    note: str


def choose_rows(timeline: WorkerTimeline) -> WorkerRows:
    """Return all workers, or a telling few of many."""
    step_times = [_mean_step_time(timeline, worker) for worker in range(timeline.num_workers)]
    # Those that are not slow set the standard, even if they are a minority.
    typical = median_low(time for time in step_times if time <= _MIN_SLOWDOWN * min(step_times))
    workers = list(range(timeline.num_workers))
    note = ""
    if timeline.num_workers > _MAX_ROWS:
        roles = _choose_workers(timeline, step_times)
        workers = sorted(roles)
        note = f"{len(roles)} of {pluralize(timeline.num_workers, timeline.noun)}"
        if named_roles := [role for role in dict.fromkeys(roles.values()) if role]:
            note += f", among them {join_names(named_roles, 'and')}"
        else:
            note += ", which all compute equally fast"
    names = {worker: f"{timeline.noun} {worker}" for worker in workers}
    for worker in workers:
        if _MIN_SLOWDOWN * typical < step_times[worker] < inf:
            names[worker] += f" ({step_times[worker] / typical:.1f}x slower)"
    if timeline.num_servers:
        names[SERVERS] = pluralize(timeline.num_servers, "server")
    return WorkerRows(names, note)


def _mean_step_time(timeline: WorkerTimeline, worker: int) -> Seconds:
    """Return how long a worker computes for one step; infinite if it never does."""
    spans = [span for span in timeline.rows[worker] if span.kind in STEP_KINDS]
    num_steps = fsum(span.steps for span in spans)
    if not num_steps:
        return inf
    return round(fsum(span.end - span.start for span in spans) / num_steps, _TIME_DIGITS)


def _choose_workers(timeline: WorkerTimeline, step_times: list[Seconds]) -> dict[int, str]:
    """Return a few workers, each with the reason for which it is shown, if there is one."""
    num_workers = timeline.num_workers
    active = [worker for worker in range(num_workers) if timeline.rows[worker]]
    by_speed = sorted(active, key=step_times.__getitem__)
    fastest, slowest = by_speed[0], by_speed[-1]
    roles = {}
    if step_times[slowest] > step_times[fastest]:
        roles[slowest] = "the slowest"
    else:
        slowest = fastest
        roles[slowest] = ""
    for peer in _iter_peers(timeline, slowest):
        roles[peer] = "some of its peers" if roles[slowest] else ""
    roles.setdefault(fastest, "the fastest")
    # The rest are spread evenly, because workers start in order and neighbours are alike.
    num_others = _NUM_CHOSEN - len(roles)
    for index in range(num_others):
        roles.setdefault((2 * index + 1) * num_workers // (2 * num_others), "")
    return roles


def _iter_peers(timeline: WorkerTimeline, worker: int) -> Iterator[int]:
    """Yield the workers that are the fewest messages away from one, so that arrows are seen."""
    found = [worker]
    for receiver in found:
        senders = (each.sender for each in timeline.messages if each.receiver == receiver)
        for sender in senders:
            if sender != SERVERS and sender not in found:
                found.append(sender)
                yield sender
                if len(found) > _MAX_PEERS:
                    return
