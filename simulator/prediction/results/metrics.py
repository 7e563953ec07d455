"""Where a step's time went: the same functions for every engine's timeline.

Each rank's step is cut without gaps or overlaps into

* compute: kernels, as long as they take by themselves, or in turn with others on
  cores that devices share;
* exposed communication: messages on the compute stream, how much longer kernels take
  for messages beside them, and idle time while a message of the same rank is under
  way;
* host: the device waits for kernels to be issued;
* bubble: it idles for lack of input, or until all stages can agree on the norm;
* synchronization: it waits for the others' optimizer at the end of the step;
* other: what none of these explains.

With offloading, the CPU optimizer step and exposed copies to and from the host are then
taken out of compute (`offload_time`).

Parts are averaged over devices, so that they add up to the step time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import fsum

from rehearsal.simulator.prediction.results.timeline import Span, Timeline
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import (
    Axis,
    Beside,
    Body,
    Message,
    Pattern,
    Workload,
    leaves,
)
from rehearsal.topologies.units import Bytes, Seconds

_ROUNDING = 1e-13  # of sums in another order


@dataclass(frozen=True, slots=True)
class Breakdown:
    """Parts of the step, averaged over devices; they add up to it [s each]."""

    compute_s: Seconds
    exposed_communication_s: Seconds
    bubble_s: Seconds
    synchronization_s: Seconds
    host_s: Seconds
    other_s: Seconds
    cpu_optimizer_s: Seconds = 0.0
    host_copies_s: Seconds = 0.0

    @property
    def total(self) -> Seconds:
        """The step time [s]."""
        return (
            self.compute_s
            + self.exposed_communication_s
            + self.bubble_s
            + self.synchronization_s
            + self.host_s
            + self.other_s
            + self.cpu_optimizer_s
            + self.host_copies_s
        )


@dataclass(frozen=True, slots=True)
class LedgerRow:
    """Messages of one kind in one step, over the whole job.

    Fields:
        op: the pattern.
        axis: whose groups took part.
        bytes: message sizes summed over calls; each group's call counts once [B].
        count: calls [1].
    """

    op: Pattern
    axis: Axis
    bytes: Bytes
    count: int


Window = tuple[Seconds, Seconds]
"""When something begins and ends [s]."""


def breakdown(timeline: Timeline) -> Breakdown:
    """Parts of the step, averaged over devices."""
    return breakdowns(timeline, ())[0]


def breakdowns(timeline: Timeline, windows: Sequence[Window]) -> list[Breakdown]:
    """Parts of the step, averaged over devices, and those of a part of it, if any.

    Args:
        timeline: of the step.
        windows: of each rank, from the end of a kernel to that of another [s].
    """
    sums = [[0.0] * 6 for _ in range(2 if windows else 1)]
    for rank, (role, busy) in enumerate(zip(timeline.roles, timeline.busy, strict=True)):
        begin, sent = timeline.begins[rank], _merged(sorted(busy.sent))
        found = [_rank_parts(busy.computing, sent, begin, begin + timeline.step_time)]
        if windows:
            begin, end = windows[rank]
            inside = [times for times in busy.computing if begin < times[1] <= end]
            found.append(_rank_parts(inside, sent, begin, end))
        for total, parts in zip(sums, found, strict=True):
            for place, part in enumerate(parts):
                total[place] += role.multiplicity * part
    devices = sum(role.multiplicity for role in timeline.roles)
    return [Breakdown(*(part / devices for part in total)) for total in sums]


def _rank_parts(
    computing: Sequence[tuple[Seconds, Seconds, Seconds, Seconds]],
    sent: Sequence[Window],
    begin: Seconds,
    end: Seconds,
) -> tuple[float, ...]:
    """Six parts of one rank's step, in the order of `Breakdown`.

    Args:
        computing: of the rank; see `Busy`.
        sent: when messages were under way beside that, in order and disjoint.
        begin, end: of the step, or of a part of it [s].
    """
    compute = exposed = host = 0.0
    idle: list[Window] = []
    latest = begin
    for start, finish, kernels, messages in computing:
        compute += kernels
        exposed += messages
        host += (finish - start) - kernels - messages
        if start != latest:
            idle.append((latest, start))
        latest = finish
    idle.append((latest, end))
    hidden = _covered(idle, sent)
    bare = [high - low - under for (low, high), under in zip(idle, hidden, strict=True)]
    exposed += sum(hidden)
    parts = (compute, exposed, sum(bare[:-1]), bare[-1], host)
    time = end - begin
    rest = time - sum(parts)
    return (*parts, rest if abs(rest) > _ROUNDING * time else 0.0)


def messages_of(spans: list[Span]) -> list[Span]:
    """Messages on streams of their own, as they begin.

    A group of one sends nothing, however late its host.
    """
    sent = [s for s in spans if s.op.stream != "compute" and s.communication > 0]
    return sorted(sent, key=lambda span: (span.start, span.end))


def gaps(spans: list[Span], begin: Seconds, end: Seconds) -> list[tuple[Seconds, Seconds]]:
    """Idle intervals of a rank's compute stream: before each op, and at the end.

    Args:
        spans: of the rank, in program order.
        begin, end: of the step on it [s].
    """
    computing = [span for span in spans if span.op.stream == "compute"]
    starts = [*(span.start for span in computing), end]
    ends = [begin, *(span.end for span in computing)]
    return list(zip(ends, starts, strict=True))


def _covered(idle: Sequence[Window], sent: Sequence[Window]) -> list[Seconds]:
    """How much of idle times messages cover, both in order and the latter disjoint."""
    covered: list[Seconds] = []
    first, count = 0, len(sent)
    for start, end in idle:
        while first < count and sent[first][1] <= start:
            first += 1
        time, place = 0.0, first
        while place < count and sent[place][0] < end:
            low, high = sent[place]
            begin = low if low > start else start  # noqa: FURB136 - faster than max
            under = (high if high < end else end) - begin  # noqa: FURB136 - same
            if under > 0:
                time += under
            place += 1
        covered.append(time)
    return covered


def _merged(intervals: list[Window]) -> list[Window]:
    merged: list[Window] = []
    for start, end in intervals:
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


Calls = Mapping[tuple[Pattern, Axis, Bytes], int]
"""How often messages of a pattern, axis and size are sent in a step."""


def ledger(workload: Workload, degrees: Degrees) -> tuple[LedgerRow, ...]:
    """Messages of one step, by pattern and axis, over the whole job."""
    return ledger_rows(calls_of(workload, degrees))


def calls_of(workload: Workload, degrees: Degrees) -> Calls:
    """Calls of one step over the whole job.

    They are counted by size before anything is multiplied, so that sums are the same
    to the last bit however many ranks stand for all.
    """
    calls: dict[tuple[Pattern, Axis, Bytes], int] = defaultdict(int)
    sums = {body: list(_sent(body)) for body in {op.body for op in workload.ops}}
    axes = {item.axis for messages in sums.values() for item, _ in messages}
    members = {axis: int(degrees.span(axis).ranks) for axis in axes}
    runs = Counter((op.body, op.ranks[0]) for op in workload.ops)
    for (body, rank), number in runs.items():
        multiplicity = workload.roles[rank].multiplicity
        for item, count in sums[body]:
            groups = max(1, multiplicity // members[item.axis])
            calls[item.pattern, item.axis, item.size] += number * count * groups
    return calls


def ledger_rows(calls: Calls) -> tuple[LedgerRow, ...]:
    """Calls by pattern and axis."""
    kinds: dict[tuple[Pattern, Axis], list[tuple[Bytes, int]]] = defaultdict(list)
    for (pattern, axis, size), count in calls.items():
        kinds[pattern, axis].append((size, count))
    return tuple(
        LedgerRow(
            op=pattern,
            axis=axis,
            bytes=fsum(size * count for size, count in sizes),
            count=sum(count for _, count in sizes),
        )
        for (pattern, axis), sizes in sorted(kinds.items())
    )


def _sent(body: Body) -> Iterator[tuple[Message, int]]:
    """Each message of a body with how often it is sent."""
    for item, _, count in leaves(body.items, body.phase):
        message = item.message if isinstance(item, Beside) else item
        if isinstance(message, Message):
            yield message, int(count)
