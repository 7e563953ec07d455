"""Collecting ops whose dependencies are still names."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from rehearsal.simulator.primitives.workload import Body, Item, Op, Phase, Stream


class Draft(NamedTuple):
    """An op whose dependencies are keys; the fields are those of `Op`."""

    name: str
    ranks: tuple[int, ...]
    stream: Stream
    body: Body
    after: tuple[Hashable, ...] = ()
    host_waits: bool = False


@dataclass(slots=True)
class Emitter:
    """Drafts in program order, by key; bodies by key, each made once.

    Fields:
        drafts, index, bodies: those.
        between_ranks: keys of the sums over pipeline ranks.
    """

    drafts: list[Draft] = field(default_factory=list)
    index: dict[Hashable, int] = field(default_factory=dict)
    bodies: dict[Hashable, Body] = field(default_factory=dict)
    between_ranks: list[Hashable] = field(default_factory=list)

    def emit(self, key: Hashable, draft: Draft) -> None:
        """Append a draft, which others may name by `key`."""
        self.index[key] = len(self.drafts)
        self.drafts.append(draft)

    def extend(self, keys: Sequence[Hashable], drafts: Sequence[Draft]) -> None:
        """Append several drafts at once."""
        self.index.update(zip(keys, count(len(self.drafts)), strict=False))
        self.drafts += drafts

    def body(self, key: Hashable, name: str, phase: Phase, *items: Item) -> Body:
        """The one body of `key`, made at its first use."""
        return self.made(key, lambda: Body(name, phase, items))

    def made(self, key: Hashable, make: Callable[[], Body]) -> Body:
        """The same where it takes work to say what the body does."""
        if key not in self.bodies:
            self.bodies[key] = make()
        return self.bodies[key]

    def resolve(self) -> tuple[Op, ...]:
        """Ops, with every key replaced by the op that it names."""
        index = self.index
        names, ranks, streams, bodies, afters, waits = zip(*self.drafts, strict=True)
        numbers = [tuple(map(index.__getitem__, after)) for after in afters]
        return tuple(map(Op, names, ranks, streams, bodies, numbers, waits))
