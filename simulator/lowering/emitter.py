"""Collecting ops whose dependencies are still names."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.lowering.plain_passes import Numbers, OutlinedOp, PlainPasses
from rehearsal.simulator.primitives.workload import (
    Body,
    Item,
    Outline,
    Phase,
    Role,
    Stream,
    Workload,
)

_LONGEST = 20_000  # ops of an outline that is worth caching


class Draft(NamedTuple):
    """An op whose dependencies are keys; the fields are those of `Op`."""

    name: str
    ranks: tuple[int, ...]
    stream: Stream
    body: Body
    after: tuple[Hashable, ...] = ()
    host_waits: bool = False


_Single = tuple[Hashable, str, tuple[int, ...], Stream, int, tuple[Hashable, ...], bool]
"""The key of a draft and its fields, with the index of its body."""


class _Plain(NamedTuple):
    """Plain passes, and the indices of their bodies."""

    passes: PlainPasses
    places: tuple[int, ...]


@dataclass(slots=True)
class Emitter:
    """Collects ops in program order; makes each keyed body once.

    Fields:
        drafts: the ops that were emitted one by one, by key.
        bodies: by key.
        between_ranks: keys of the sums over pipeline ranks.
    """

    drafts: dict[Hashable, Draft] = field(default_factory=dict)
    bodies: dict[Hashable, Body] = field(default_factory=dict)
    between_ranks: list[Hashable] = field(default_factory=list)
    _entries: list[_Single | _Plain] = field(default_factory=list)
    _places: dict[Body, int] = field(default_factory=dict)
    _items: dict[Hashable, tuple[Item, ...]] = field(default_factory=dict)
    _num_plain: int = 0

    def emit(self, key: Hashable, draft: Draft) -> None:
        """Append a draft, which others may name by `key`."""
        self.drafts[key] = draft
        name, ranks, stream, body, after, waits = draft
        place = self._places.setdefault(body, len(self._places))
        self._entries.append((key, name, ranks, stream, place, after, waits))

    def emit_plain(self, passes: PlainPasses, bodies: Iterable[Body]) -> None:
        """Append plain passes and their sends, given their distinct bodies in order."""
        known = self._places
        places = [known.setdefault(body, len(known)) for body in bodies]
        self._entries.append(_Plain(passes, tuple(places)))
        self._num_plain += passes.stop - passes.start

    def body(self, key: Hashable, name: str, phase: Phase, *items: Item) -> Body:
        """The one body of `key`, made at its first use."""
        return self.made(key, lambda: Body(name, phase, items))

    def shared(self, key: Hashable, make: Callable[[], tuple[Item, ...]]) -> tuple[Item, ...]:
        """The one tuple of items of `key`, so that they are made and priced once."""
        if key not in self._items:
            self._items[key] = make()
        return self._items[key]

    def made(self, key: Hashable, make: Callable[[], Body]) -> Body:
        """The same where it takes work to say what the body does."""
        if key not in self.bodies:
            self.bodies[key] = make()
        return self.bodies[key]

    def resolve(self, roles: tuple[Role, ...]) -> Workload:
        """The workload, with every key replaced by the op that it names."""
        is_long = len(self.drafts) + 2 * self._num_plain > _LONGEST
        outline = (_outline.__wrapped__ if is_long else _outline)(tuple(self._entries))
        return Workload.outlined(roles, outline, tuple(self._places))


@lru_cache(maxsize=32)
def _outline(entries: tuple[_Single | _Plain, ...]) -> Outline:
    numbers, count = Numbers(), 0
    for entry in entries:
        if isinstance(entry, _Plain):
            count = entry.passes.number(numbers, count)
        else:
            numbers[entry[0]] = count
            count += 1
    number_of = numbers.__getitem__
    ops: list[OutlinedOp] = []
    for entry in entries:
        if isinstance(entry, _Plain):
            entry.passes.append_to(ops, entry.places, numbers)
        else:
            _, name, ranks, stream, place, after, waits = entry
            before = tuple(map(number_of, after))
            ops.append((name, ranks, stream, place, before, waits))
    return Outline(*zip(*ops, strict=True))
