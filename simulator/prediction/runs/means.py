"""Means of workers' parameters, piece by piece: what each costs, and when it is over.

A mean begins when the last worker is there. Those of the same workers go one after the
other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import reduce
from operator import add
from typing import TYPE_CHECKING, NamedTuple

import simpy

from rehearsal.simulator.prediction.runs.all_reduce import Sums
from rehearsal.simulator.prediction.runs.barrier import Barrier
from rehearsal.simulator.prediction.runs.pieces import Piece
from rehearsal.simulator.prediction.runs.run import Process
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import Transfer
from rehearsal.topologies.units import Bytes, PerSecond, Seconds

if TYPE_CHECKING:
    from rehearsal.topologies.graphs.arrays import Floats

PAYLOAD_BYTES = {"fp32": 4.0, "fp16": 2.0, "bf16": 2.0, "int8": 1.0, "int4": 0.5}
_OUTER_STEP = 7  # reads of mean, momentum and outer; writes of these two and of x, read


def mean_bytes(setting: Setting) -> Bytes:
    """All parameters in the format in which workers sum them [B]."""
    payload = setting.keys.payload
    if payload is None:
        return setting.parameter_bytes
    return setting.parameters * PAYLOAD_BYTES[payload]


class Exchange(NamedTuple):
    """What the mean of a piece costs a worker.

    Fields:
        time: of the all-reduce [s].
        sent: by each worker [B].
        move: time of the outer step [s].
    """

    time: Seconds
    sent: Bytes
    move: Seconds


class Means:
    """Means of all pieces, over all workers or within each group.

    Fields:
        members: workers that take a mean together [1].
    """

    def __init__(self, setting: Setting, sums: Sums, pieces: Sequence[Piece]) -> None:
        """Price the mean of each piece.

        Args:
            setting: what the run is of.
            sums: by which workers take their mean.
            pieces: of their parameters.
        """
        size = mean_bytes(setting)
        has_outer_step = setting.keys.spec.has_outer_step
        self.members = sums.members
        self._sums = sums
        self._sizes = [size * piece.part for piece in pieces]
        of_part = {
            part: Exchange(
                sums.time(size * part),
                sums.sent(size * part),
                setting.passes_time(_OUTER_STEP, part) * has_outer_step,
            )
            for part in {piece.part for piece in pieces}
        }
        self._exchanges = [of_part[piece.part] for piece in pieces]

    def begin(self, clock: simpy.Environment) -> list[Mean]:
        """Means of each piece, of the workers that take them together."""
        link = Link(clock)
        return [Mean(link, self.members, exchange) for exchange in self._exchanges]

    def transfers(self, rate: PerSecond) -> list[Transfer]:
        """All-reduces of each size, if a worker averages all pieces so often."""
        if self.members == 1:
            return []
        times = (each.time for each in self._exchanges)
        pieces = Counter(zip(self._sizes, times, strict=True))
        return [
            Transfer("parameter", "all-reduce", self.members, size, count * rate, time)
            for (size, time), count in pieces.items()
        ]

    def on_links(self) -> Floats:
        """Bytes on every link between the plan's nodes, for one mean of all pieces."""
        sizes = Counter(self._sizes)
        return reduce(add, (count * self._sums.on_links(size) for size, count in sizes.items()))


class Link:
    """What carries means, one after the other.

    Fields:
        clock: of the run.
    """

    def __init__(self, clock: simpy.Environment) -> None:
        """Begin idle."""
        self.clock = clock
        self._free: Seconds = 0.0

    def carry(self, time: Seconds) -> simpy.Event:
        """Event at the end of one more mean, which takes some time."""
        now = self.clock.now
        self._free = max(self._free, now) + time
        return self.clock.timeout(self._free - now)


class Mean:
    """The means of one piece: each begins when all workers have joined.

    Fields:
        exchange: what each costs a worker.
    """

    def __init__(self, link: Link, count: int, exchange: Exchange) -> None:
        """Begin with nobody there.

        Args:
            link: that carries it.
            count: workers [1].
            exchange: what it costs them.
        """
        self.exchange = exchange
        self._link = link
        self._barrier = Barrier(link.clock, count)
        self._over = link.clock.event()

    def join(self) -> tuple[simpy.Event, simpy.Event]:
        """Events that all have joined, and that their mean is there."""
        arrived, over = self._barrier.arrive(), self._over
        if arrived.triggered:
            self._over = self._link.clock.event()
            self._link.clock.process(self._carry(over))
        return arrived, over

    def _carry(self, over: simpy.Event) -> Process:
        yield self._link.carry(self.exchange.time)
        over.succeed()
