"""What is sent in a step, how long it would take alone, and what waits for it.

Every message of a body is one of a kind: what it does, between whom, of which size, run
how. Of its time, that part is exposed during which its device computes nothing:

* all of it, if it is between kernels; of a message beside kernels, what it adds;
* of a message on a stream of its own, the idle time of the compute stream while it is
  under way. An instant with several under way counts for the one that began first.

With how much longer kernels take for messages beside them, exposed times add up to the
exposed communication of `rehearsal.simulator.prediction.results.metrics`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.simulator.cost_models.collectives.use import Collective
from rehearsal.simulator.prediction.results.metrics import gaps, messages_of
from rehearsal.simulator.prediction.results.timeline import Span, Timeline
from rehearsal.simulator.primitives.workload import Axis, Beside, Body, Message, Pattern, leaves
from rehearsal.topologies.units import Bytes, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.long_step import Rounds
    from rehearsal.simulator.prediction.step.job import Job

_ROUNDING = 1e-11  # of sums in another order
_WITHOUT_CHOICE = {"send", "neighbour-exchange"}


class Kind(NamedTuple):
    """What tells one message from another in a report.

    Fields:
        name: the pattern; of a send also its direction, `send F` or `send B`.
        op: the pattern.
        axis: of the mesh, whose group takes part.
        ranks: that take part [1].
        algorithm: name in the table of collectives; empty for others.
        protocol: of the links; empty where there is no algorithm.
        bytes: of each, in NCCL's convention [B].
    """

    name: str
    op: Pattern
    axis: Axis
    ranks: int
    algorithm: str
    protocol: str
    bytes: Bytes


@dataclass(frozen=True, slots=True)
class Part:
    """In how many messages of a kind equal devices take part.

    Fields:
        devices: that do the same as one of them [1].
        count: of messages, each of them [1].
    """

    devices: int
    count: Count


@dataclass(frozen=True, slots=True)
class Messages:
    """Messages of one kind in one step.

    Fields:
        kind: of all of them.
        parts: what devices take part in, by number of their role.
        alone_s: how long they take on idle links, mean over all devices [s].
        exposed_s: how long nothing is computed for them, mean over all devices [s].
    """

    kind: Kind
    parts: dict[int, Part]
    alone_s: Seconds
    exposed_s: Seconds

    @property
    def count(self) -> Count:
        """Messages in which a device takes part, mean over those that do [1]."""
        return mean_count([self])

    def to_json(self) -> dict[str, str | float]:
        """Plain data, every number in SI base units."""
        figures = {"count": self.count, "alone_s": self.alone_s}
        return {**self.kind._asdict(), **figures, "exposed_s": self.exposed_s}


def mean_count(rows: Iterable[Messages]) -> Count:
    """Number of messages of a device, mean over those that take part [1].

    Rows of unlike sizes may belong to unlike devices: then their counts do not add up.

    Args:
        rows: of the same step.
    """
    devices: dict[int, int] = {}
    total = 0.0
    for row in rows:
        for role, part in row.parts.items():
            devices[role] = part.devices
            total += part.devices * part.count
    return total / sum(devices.values())


class _Content(NamedTuple):
    """Messages of one kind in one body: how many, and their time alone and inline."""

    number: Count
    alone: Seconds
    inline: Seconds


_Contents = dict[Kind, _Content]


def rounds_messages(rounds: Rounds) -> tuple[list[Messages], Seconds]:
    """The same as `step_messages` for a step that is known from its rounds."""
    rows, slowed = step_messages(*rounds.few)
    if not rounds.rest:
        return rows, slowed
    others, its_slowed = step_messages(*rounds.one_more)

    def whole(few: float, one_more: float) -> float:
        return few + rounds.rest * (one_more - few)

    return [
        Messages(
            row.kind,
            {
                place: Part(part.devices, whole(part.count, other.parts[place].count))
                for place, part in row.parts.items()
            },
            whole(row.alone_s, other.alone_s),
            whole(row.exposed_s, other.exposed_s),
        )
        for row, other in zip(rows, others, strict=True)
    ], whole(slowed, its_slowed)


def step_messages(job: Job, timeline: Timeline) -> tuple[list[Messages], Seconds]:
    """Messages of a step by kind, and what kernels lose beside them [s].

    Both are means over devices.
    """
    contents = _contents(job)
    counts: dict[Kind, dict[int, Count]] = defaultdict(lambda: defaultdict(float))
    alone: dict[Kind, Seconds] = defaultdict(float)
    exposed: dict[Kind, Seconds] = defaultdict(float)
    slowed, num_devices = 0.0, 0
    on_rank: list[list[Span]] = [[] for _ in timeline.roles]
    for span in timeline.spans:
        on_rank[span.rank].append(span)
    weights = [role.multiplicity for role in timeline.roles]
    for place, (spans, begin) in enumerate(zip(on_rank, timeline.begins, strict=True)):
        weight = weights[place]
        num_devices += weight
        for span in spans:
            for kind, content in contents[span.op.body].items():
                counts[kind][place] += content.number
                alone[kind] += weight * content.alone
        lost = _inline(job, spans, contents, exposed, weight)
        slowed += weight * lost
        for span, time in _waited_for(spans, begin, begin + timeline.step_time):
            _share(contents[span.op.body], weight * time, exposed)
    rows = [
        Messages(
            kind,
            {place: Part(weights[place], number) for place, number in counts[kind].items()},
            alone[kind] / num_devices,
            exposed[kind] / num_devices,
        )
        for kind in counts
    ]
    is_slowed = slowed > _ROUNDING * timeline.step_time * num_devices
    return rows, slowed / num_devices if is_slowed else 0.0


def _inline(
    job: Job,
    spans: list[Span],
    contents: dict[Body, _Contents],
    exposed: dict[Kind, Seconds],
    weight: int,
) -> Seconds:
    """Count messages on a rank's compute stream; return what its kernels lose [s]."""
    carried = {} if job.routed is None else job.routed.traffic
    slowed = 0.0
    for span in spans:
        if span.stream != "compute":
            continue
        content = contents[span.op.body]
        if span.op.body in carried:
            _share(content, weight * span.communication, exposed)
            continue
        slowed += span.communication
        for kind, messages in content.items():
            exposed[kind] += weight * messages.inline
            slowed -= messages.inline
    return slowed


def _share(content: _Contents, time: Seconds, exposed: dict[Kind, Seconds]) -> None:
    """Divide a time among the messages of a body as they take time alone."""
    total = sum(messages.alone for messages in content.values())
    for kind, messages in content.items():
        exposed[kind] += time * (messages.alone / total if total else 1 / len(content))


def _waited_for(spans: list[Span], begin: Seconds, end: Seconds) -> list[tuple[Span, Seconds]]:
    """Messages on streams of their own, and how long a rank idles for each."""
    waits: list[tuple[Span, Seconds]] = []
    idle = gaps(spans, begin, end)
    clock, first = begin, 0
    for span in messages_of(spans):
        start, clock = max(span.start, clock), max(span.end, clock)
        while first < len(idle) and idle[first][1] <= start:
            first += 1
        time, place = 0.0, first
        while place < len(idle) and idle[place][0] < span.end:
            low, high = idle[place]
            time += max(0.0, min(high, span.end) - max(low, start))
            place += 1
        if time > 0:
            waits.append((span, time))
    return waits


def _contents(job: Job) -> dict[Body, _Contents]:
    """Messages in every body of a job."""
    how = _Ways(job)
    return {body: how.contents(body) for body in job.prices}


class _Ways:
    """Says how messages are run; of each it works that out once."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._kinds: dict[tuple[Message, bool], Kind] = {}
        routed = job.routed
        self._carried = {} if routed is None else routed.traffic
        chosen = () if routed is None else routed.builder.chosen
        self._chosen = {collective.opened: collective for collective in chosen}

    def contents(self, body: Body) -> _Contents:
        """Messages in a body."""
        by_kind: _Contents = {}
        pricer = self._job.pricer
        is_carried = body in self._carried
        for item, phase, count in leaves(body.items, body.phase):
            message = item.message if isinstance(item, Beside) else item
            if not isinstance(message, Message):
                continue
            if is_carried:
                alone = inline = float(self._job.prices[body].communication) / count
            else:
                alone = float(pricer.message_time(message))
                inline = float(pricer.item(item, phase).communication)
            kind = self._kind(message, is_carried=is_carried)
            if alone == 0 and kind.ranks < 2:
                continue
            before = by_kind.get(kind, _Content(0.0, 0.0, 0.0))
            by_kind[kind] = _Content(
                before.number + count, before.alone + count * alone, before.inline + count * inline
            )
        return by_kind

    def _kind(self, message: Message, *, is_carried: bool) -> Kind:
        key = (message, is_carried)
        if key not in self._kinds:
            self._kinds[key] = self._new_kind(message, is_carried=is_carried)
        return self._kinds[key]

    def _new_kind(self, message: Message, *, is_carried: bool) -> Kind:
        op, axis, size = message.pattern, message.axis, float(message.size)
        ranks = int(self._job.pricer.group(message).num_ranks)
        name = message.name if op == "send" else op
        algorithm = protocol = ""
        if message.time is None and op not in _WITHOUT_CHOICE and ranks > 1:
            collective = Collective(op, axis, size, ranks)
            how = self._chosen[collective] if is_carried else self._job.pricer.choice(message)
            algorithm, protocol = how.algorithm, how.protocol
        return Kind(name, op, axis, ranks, algorithm, protocol, size)
