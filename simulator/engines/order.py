"""What follows what in a workload, whatever it takes: found once, and kept with it.

Steps of other models have the same ops in the same order where their schedules are
alike: what waits for what is then kept by all that says it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import Body, Message, Outline, Stream, Workload

T = TypeVar("T")
_Lookup = Callable[[Sequence[Any]], Sequence[Any]]

_COPIED = frozenset({"push", "pull"})
_LONGEST = 20_000  # ops of a step that is worth its memory until another comes


class Dependencies(NamedTuple):
    """What waits for what, with stream order written out as edges.

    Fields:
        successors: ops that wait for the end of op i. Stream order needs no edges while
            each op of a rank waits for the one before, as with synchronous sends.
        num_before: how many ends op i waits for [1].
        programs: ops of each rank in the order its host issues them.
        ranks: ranks of each op.
        host_waits: whether the host blocks on op i.
        is_compute: whether op i is on the stream of kernels.
        is_sent: whether it is on any other.
        is_in_turn: whether no message and kernel follow each other on a rank of which
            the second does not wait for the first.
        runs: of several messages between two kernels of a rank, none of which need
            have waited for another; only listed if `is_in_turn`.
        visits: see `Graph`.
    """

    successors: list[tuple[int, ...]]
    num_before: list[int]
    programs: list[list[int]]
    ranks: list[tuple[int, ...]]
    host_waits: list[bool]
    is_compute: list[bool]
    is_sent: list[bool]
    is_in_turn: bool
    runs: list[Run]
    visits: list[int]


class Run(NamedTuple):
    """Messages of a rank in a row, and the kernels before and behind them, if any."""

    before: int | None
    messages: list[int]
    behind: int | None


class _Lookups(NamedTuple):
    """Pick the value of each op's body; `of_kernels` the last one for a message."""

    of_ops: _Lookup
    of_kernels: _Lookup


@dataclass(frozen=True, slots=True, eq=False)
class Order:
    """Dependencies of a workload's ops, and what they do.

    Fields:
        bodies: what ops do, each once.
        places: of each op's body among them.
        is_message: whether op i would slow kernels of its ranks; pushes and pulls do
            not, which engines copy and no kernels do.
        dependencies: of the ops.
        lookups: of their values among those of bodies.
    """

    bodies: tuple[Body, ...]
    places: Sequence[int]
    is_message: list[bool]
    dependencies: Dependencies
    lookups: _Lookups

    def by_op(self, values: Sequence[T]) -> list[T]:
        """The value of each op, given that of each body."""
        return list(self.lookups.of_ops(values))

    def by_kernel(self, values: Sequence[float]) -> list[float]:
        """The same for ops on the stream of kernels, and 0 for all others."""
        return list(self.lookups.of_kernels([*values, 0.0]))


_KNOWN: WeakKeyDictionary[Workload, Order] = WeakKeyDictionary()
_KNOWN_OUTLINES: WeakKeyDictionary[Outline, tuple[Dependencies, _Lookups]] = WeakKeyDictionary()


def order_of(workload: Workload) -> Order:
    """Order of a workload's ops."""
    order = _KNOWN.get(workload)
    if order is None:
        order = _KNOWN[workload] = _new_order(workload)
    return order


def _new_order(workload: Workload) -> Order:
    outline = workload.outline
    if outline not in _KNOWN_OUTLINES:
        is_long = len(outline.places) > _LONGEST
        find = _dependencies.__wrapped__ if is_long else _dependencies
        columns = outline.ranks, outline.streams, outline.after, outline.host_waits
        found = find(len(workload.roles), *columns)
        pairs = zip(outline.places, found.is_compute, strict=True)
        kernels = [place if is_kernel else -1 for place, is_kernel in pairs]
        _KNOWN_OUTLINES[outline] = (found, _Lookups(_lookup(outline.places), _lookup(kernels)))
    dependencies, lookups = _KNOWN_OUTLINES[outline]
    is_message = dependencies.is_sent
    if copied := _copied(workload.bodies):
        sent = zip(is_message, outline.places, strict=True)
        is_message = [is_sent and place not in copied for is_sent, place in sent]
    return Order(workload.bodies, outline.places, is_message, dependencies, lookups)


def _lookup(places: Sequence[int]) -> _Lookup:
    if len(places) == 1:  # `itemgetter` would return no tuple
        return lambda values: [values[places[0]]]
    return itemgetter(*places)


@lru_cache(maxsize=64)
def _dependencies(
    num_ranks: int,
    ranks: tuple[tuple[int, ...], ...],
    streams: tuple[Stream, ...],
    after: tuple[tuple[int, ...], ...],
    host_waits: tuple[bool, ...],
) -> Dependencies:
    """Dependencies of ops; see `Op`."""
    is_compute = [stream == "compute" for stream in streams]
    successors: list[list[int]] = [[] for _ in streams]
    num_before = [0] * len(streams)
    programs: list[list[int]] = [[] for _ in range(num_ranks)]
    last: list[dict[str, int]] = [{} for _ in range(num_ranks)]
    is_chain = [True] * num_ranks  # so far, each op waits for the one before
    is_in_turn = True
    for index, (stream, before, on) in enumerate(zip(streams, after, ranks, strict=True)):
        for rank in on:
            latest, program = last[rank], programs[rank]
            if program and not (is_chain[rank] and program[-1] in before):
                previous = latest.get(stream)
                if previous is not None and previous not in before:
                    before += (previous,)  # noqa: PLW2901 - with it
                if program[-1] not in before:
                    is_chain[rank] = False
                    is_in_turn &= is_compute[index] == is_compute[program[-1]]
            latest[stream] = index
            program.append(index)
        num_before[index] = len(before)
        for other in before:
            successors[other].append(index)
    runs = (run for program in programs for run in _runs(program, is_compute))
    return Dependencies(
        list(map(tuple, successors)),  # which the garbage collector need not follow
        num_before,
        programs,
        list(ranks),
        list(host_waits),
        is_compute,
        [not is_kernel for is_kernel in is_compute],
        is_in_turn,
        list(runs) if is_in_turn else [],
        [],
    )


def _runs(program: list[int], is_compute: list[bool]) -> Iterator[Run]:
    """Each run of several messages of a rank."""
    before: int | None = None
    first = 0  # of the messages behind it
    for place, index in enumerate(program):
        if is_compute[index]:
            if place - first > 1:
                yield Run(before, program[first:place], index)
            before, first = index, place + 1
    if len(program) - first > 1:
        yield Run(before, program[first:], None)


def _copied(bodies: Sequence[Body]) -> set[int]:
    """Indices of the bodies with a message that copy engines carry, and no kernels."""
    return {
        place
        for place, body in enumerate(bodies)
        for item in body.items
        if isinstance(item, Message) and item.pattern in _COPIED
    }
