"""What follows what in a workload, whatever it takes: found once, and kept with it.

Steps of other models have the same ops in the same order where their schedules are
alike: what waits for what is then kept by all that says it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import Body, Message, Stream, Workload

_COPIED = frozenset({"push", "pull"})
_LONGEST = 20_000  # ops of a step that is worth its memory until another comes


class Dependencies(NamedTuple):
    """What waits for what, with stream order written out as edges.

    Fields:
        successors: ops that wait for the end of op i.
        num_before: how many ends op i waits for [1].
        programs: ops of each rank in the order its host issues them.
        ranks: ranks of each op.
        host_waits: whether the host blocks on op i.
        is_compute: whether op i is on the stream of kernels.
        is_in_turn: whether no message and kernel follow each other on a rank of which
            the second does not wait for the first.
        runs: of several messages between two kernels of a rank, none of which need
            have waited for another.
        visits: see `Graph`.
    """

    successors: list[list[int]]
    num_before: list[int]
    programs: list[list[int]]
    ranks: list[tuple[int, ...]]
    host_waits: list[bool]
    is_compute: list[bool]
    is_in_turn: bool
    runs: list[Run]
    visits: list[int]


class Run(NamedTuple):
    """Messages of a rank in a row, and the kernels before and behind them, if any."""

    before: int | None
    messages: list[int]
    behind: int | None


@dataclass(frozen=True, slots=True, eq=False)
class Order:
    """Dependencies of a workload's ops, and what they do.

    Fields:
        bodies: what ops do, each once.
        places: of each op's body among them.
        is_message: whether op i would slow kernels of its ranks; pushes and pulls do
            not, which engines copy and no kernels do.
        dependencies: of the ops.
    """

    bodies: tuple[Body, ...]
    places: list[int]
    is_message: list[bool]
    dependencies: Dependencies


_KNOWN: WeakKeyDictionary[Workload, Order] = WeakKeyDictionary()


def order_of(workload: Workload) -> Order:
    """Order of a workload's ops."""
    order = _KNOWN.get(workload)
    if order is None:
        order = _KNOWN[workload] = _new_order(workload)
    return order


def _new_order(workload: Workload) -> Order:
    _, ranks, streams, bodies, after, host_waits = zip(*workload.ops, strict=True)
    is_long = len(bodies) > _LONGEST
    dependencies = (_dependencies.__wrapped__ if is_long else _dependencies)(
        len(workload.roles), ranks, streams, after, host_waits
    )
    numbers = {body: number for number, body in enumerate(dict.fromkeys(bodies))}
    places = [numbers[body] for body in bodies]
    copied = [_is_copied(body) for body in numbers]
    is_message = [
        not is_kernel and not copied[place]
        for is_kernel, place in zip(dependencies.is_compute, places, strict=True)
    ]
    return Order(tuple(numbers), places, is_message, dependencies)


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
    is_in_turn = True
    for index, (stream, before) in enumerate(zip(streams, after, strict=True)):
        for rank in ranks[index]:
            latest, program = last[rank], programs[rank]
            previous = latest.get(stream)
            if previous is not None and previous not in before:
                before = (*before, previous)  # noqa: PLW2901 - with it
            latest[stream] = index
            if program and is_compute[index] != is_compute[program[-1]]:
                is_in_turn = is_in_turn and program[-1] in before
            program.append(index)
        num_before[index] = len(before)
        for other in before:
            successors[other].append(index)
    return Dependencies(
        successors,
        num_before,
        programs,
        list(ranks),
        list(host_waits),
        is_compute,
        is_in_turn,
        [run for program in programs for run in _runs(program, is_compute)],
        [],
    )


def _runs(program: list[int], is_compute: list[bool]) -> Iterator[Run]:
    """Each run of several messages of a rank."""
    before: int | None = None
    messages: list[int] = []
    for index in program:
        if not is_compute[index]:
            messages.append(index)
            continue
        if len(messages) > 1:
            yield Run(before, messages, index)
        before, messages = index, []
    if len(messages) > 1:
        yield Run(before, messages, None)


def _is_copied(body: Body) -> bool:
    """Whether engines copy a message to a host and back, and no kernels."""
    sent = (item for item in body.items if isinstance(item, Message))
    return any(message.pattern in _COPIED for message in sent)
