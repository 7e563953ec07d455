"""Messages as ops of their own, each at its place on the mesh.

On a network whose links are shared it matters who sends, and when. Messages between
kernels are taken out of their bodies, and every op with a message gets a body that no
op at another place shares, so that it can have its own price and its own links.
Ranks stay folded or unfolded as they were.

Repetitions, such as the equal layers of a pass, are written out or merged. Merged,
n × (kernels, message) becomes n × kernels and then n × message: two ops instead of 2 n,
which keep the GPU as busy and use the links for the same share of the time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from operator import itemgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import (
    Axis,
    Beside,
    Body,
    Item,
    Message,
    Op,
    Phase,
    Repeat,
    Role,
    Stream,
    Workload,
    leaves,
)


class Sent(NamedTuple):
    """A message where it is sent.

    Fields:
        message: all that its body does.
        roles: that start it.
        calls: back to back; more than one where repetitions are merged [1].
    """

    message: Message
    roles: tuple[Role, ...]
    calls: int = 1


class Merged(NamedTuple):
    """A body whose repetitions are merged, at one place.

    Fields:
        body: as it was lowered.
        parts: of its ops, in order, and of no others; the first and last send nothing.
    """

    body: Body
    parts: tuple[Body, ...]


class Written(NamedTuple):
    """A workload with messages as ops.

    Fields:
        workload: with a body of its own for each message at each place.
        sent: what each of these bodies sends.
        merged: the bodies whose repetitions are merged.
    """

    workload: Workload
    sent: Mapping[Body, Sent]
    merged: Sequence[Merged]


class _Leaf(NamedTuple):
    """An item that is not taken apart, and how often it runs back to back."""

    is_sent: bool
    phase: Phase
    calls: int
    item: Item


class _Part(NamedTuple):
    """What becomes one op; the stream is None for that of the whole."""

    body: Body
    stream: Stream | None = None


_Step = tuple[_Part, ...]  # parts that begin together
# Variants of a plan that differ in hardware share one workload.
_KNOWN: WeakKeyDictionary[Workload, dict[tuple[object, ...], Written]] = WeakKeyDictionary()


def written_out(
    workload: Workload, inline: tuple[Axis, ...], *, is_merged: bool = False
) -> Written:
    """Workload with messages as ops, and where each of them is sent.

    Args:
        workload: to write out.
        inline: axes whose messages stay between kernels, as they share no link.
        is_merged: whether repetitions are merged.
    """
    known, key = _KNOWN.setdefault(workload, {}), (inline, is_merged)
    if key not in known:
        known[key] = _written_out(workload, _Writer(inline, is_merged))
    return known[key]


def _written_out(workload: Workload, writer: _Writer) -> Written:
    steps = {body: writer.steps(body) for body in {op.body for op in workload.ops}}
    counts = [sum(map(len, steps[op.body])) for op in workload.ops]
    ends = list(accumulate(counts))
    lasts = [
        tuple(range(end - len(steps[op.body][-1]), end))
        for op, end in zip(workload.ops, ends, strict=True)
    ]
    ops: list[Op] = []
    placed: dict[tuple[Body, tuple[int, ...]], list[_Step]] = {}
    # A part on another stream still keeps the order of its whole op's stream.
    tails: dict[tuple[int, Stream], tuple[int, ...]] = {}
    for op, last in zip(workload.ops, lasts, strict=True):
        after = tuple(index for other in op.after for index in lasts[other])
        for rank in op.ranks:
            tail = tails.get((rank, op.stream), ())
            if len(tail) > 1 or len(steps[op.body][0]) > 1:
                after += tuple(index for index in tail if index not in after)
            tails[rank, op.stream] = last
        host_waits = op.host_waits
        key = (op.body, op.ranks)
        if key not in placed:
            placed[key] = writer.placed(op.body, steps[op.body], op.ranks)
        for step in placed[key]:
            first = len(ops)
            for body, stream in step:
                ops.append(Op(op.name, op.ranks, stream or op.stream, body, after, host_waits))
            after, host_waits = tuple(range(first, len(ops))), False
    sent = {
        body: _sent(body, tuple(workload.roles[rank] for rank in ranks))
        for body, ranks in writer.senders.items()
    }
    return Written(Workload(workload.roles, tuple(ops)), sent, writer.merged)


@dataclass(slots=True)
class _Writer:
    """Takes messages out of bodies; of what recurs it makes one body."""

    inline: tuple[Axis, ...]
    is_merged: bool
    _runs: dict[tuple[object, ...], Body] = field(default_factory=dict)
    _places: dict[tuple[int, tuple[int, ...]], Body] = field(default_factory=dict)
    _repeating: set[Body] = field(default_factory=set)
    senders: dict[Body, tuple[int, ...]] = field(default_factory=dict)
    merged: list[Merged] = field(default_factory=list)

    def steps(self, body: Body) -> list[_Step]:
        """A body's steps: runs of kernels, messages, or one beside others."""
        parts: list[_Step] = []
        walk = list(self._walk(body.items, body.phase))
        for (is_sent, phase), run in groupby(walk, lambda leaf: leaf[:2]):
            if is_sent:
                parts += (self._step(leaf, body.name) for leaf in run)
            else:
                items = [(leaf.item, leaf.calls) for leaf in run]
                parts.append((_Part(self._run(body.name, phase, items)),))
        if any(leaf.calls > 1 for leaf in walk):
            self._repeating.add(body)
            empty = [(_Part(self._run(body.name, body.phase, [])),)]
            return empty * walk[0].is_sent + parts + empty * walk[-1].is_sent
        return parts or [(_Part(body),)]

    def placed(self, body: Body, steps: list[_Step], ranks: tuple[int, ...]) -> list[_Step]:
        """A body's steps at a place, where each message has a body of its own."""
        if body not in self._repeating:
            return [tuple(self._at(part, ranks) for part in step) for step in steps]
        own = [
            tuple(_Part(self._copy(part, ranks), stream) for part, stream in step) for step in steps
        ]
        parts = tuple(part.body for step in own for part in step)
        self.merged.append(Merged(body, parts))
        return own

    def _at(self, part: _Part, ranks: tuple[int, ...]) -> _Part:
        """A message with one body for all its ops at a place; others as they are."""
        body = part.body
        if len(body.items) != 1 or not self._is_sent(body.items[0]):
            return part
        key = (id(body.items[0]), ranks)
        if key not in self._places:
            self._places[key] = self._copy(body, ranks)
        return _Part(self._places[key], part.stream)

    def _copy(self, body: Body, ranks: tuple[int, ...]) -> Body:
        """A body that can have its own price, and its own links if it is a message."""
        copy = Body(body.name, body.phase, body.items)
        if any(self._is_sent(item) for item, _, _ in leaves(body.items, body.phase)):
            self.senders[copy] = ranks
        return copy

    def _walk(self, items: tuple[Item, ...], phase: Phase, calls: int = 1) -> Iterator[_Leaf]:
        """Items in order; repetitions with messages are written out or merged."""
        for item in items:
            if not (isinstance(item, Repeat) and self._has_sent(item)):
                yield _Leaf(self._is_sent(item), phase, calls, item)
                continue
            count = int(item.count)
            turns, each = (min(count, 1), count) if self.is_merged else (count, 1)
            for _ in range(turns):
                yield from self._walk(item.items, item.phase or phase, calls * each)

    def _has_sent(self, item: Repeat) -> bool:
        return any(
            self._has_sent(inner) if isinstance(inner, Repeat) else self._is_sent(inner)
            for inner in item.items
        )

    def _is_sent(self, item: Item) -> bool:
        """Whether an item has a message that is to be an op of its own."""
        message = item.message if isinstance(item, Beside) else item
        return isinstance(message, Message) and message.axis not in self.inline

    def _step(self, leaf: _Leaf, name: str) -> _Step:
        """Step of a message, or of one with kernels beside it."""
        _, phase, calls, item = leaf
        if isinstance(item, Beside):
            works = self._run(name, phase, [(work, calls) for work in item.works])
            message = self._run(item.message.name, phase, [(item.message, calls)])
            return _Part(message, "tensor"), _Part(works)
        assert isinstance(item, Message)
        return (_Part(self._run(item.name, phase, [(item, calls)])),)

    def _run(self, name: str, phase: Phase, items: Sequence[tuple[Item, int]]) -> Body:
        """Body of items with their calls; of equal layers, one is priced for all."""
        key = (name, phase, *((id(item), calls) for item, calls in items))
        if key not in self._runs:
            parts: list[Item] = []
            for calls, run in groupby(items, itemgetter(1)):
                once = tuple(item for item, _ in run)
                parts += once if calls == 1 else [Repeat(once, calls)]
            self._runs[key] = Body(name, phase, tuple(parts))
        return self._runs[key]


def _sent(body: Body, roles: tuple[Role, ...]) -> Sent:
    ((message, _, calls),) = leaves(body.items, body.phase)
    assert isinstance(message, Message)
    return Sent(message, roles, int(calls))
