"""One worker of a run: its own steps, and where its time goes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import islice, repeat
from math import ceil, fsum
from typing import NamedTuple

import simpy

from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, PerSecond, Ratio, Seconds

_ROUNDING = 2.0**-20  # of steps
_STARVED = 4  # periods in a row without a step, after which no warm-up is awaited


class Mark(NamedTuple):
    """How far a worker was at some moment.

    Fields:
        time: of the clock [s].
        steps: done [1].
        computing: time of all its steps [s].
        waiting: time in which it waited for other workers [s].
        lost: steps whose gradients nobody used [1].
        sent, received: by exchanges with others [B].
    """

    time: Seconds
    steps: int
    computing: Seconds
    waiting: Seconds
    lost: int
    sent: Bytes
    received: Bytes


class Worker:
    """A group of devices that steps together.

    Fields:
        number: from 0.
        steps: begun so far [1].
        staleness: how often a gradient of it was applied so many updates after its
            parameters were read.
        sent, received: by exchanges with others so far [B].
    """

    def __init__(
        self, clock: simpy.Environment, number: int, times: Iterator[Seconds], warm_up: int
    ) -> None:
        """Begin with nothing done.

        Args:
            clock: of the run.
            number: from 0.
            times: of its steps, without end [s].
            warm_up: steps that no rate is taken from [1].
        """
        self.number = number
        self.steps = 0
        self.staleness: Counter[int] = Counter()
        self.sent = self.received = 0.0
        self._clock = clock
        self._times = times
        self._warm_up = warm_up
        self._moment = self._latest = 0.0
        self._computing = self._waiting = 0.0
        self._lost = 0
        self._idle = self._lapped = 0  # periods without a step; steps at the last one
        self._until = 0.0  # when its last steps end
        self._each = 1.0  # time of one of them
        self._first: Mark | None = None
        self._last: Mark | None = None

    def compute(self, steps: int = 1) -> simpy.Event:
        """Some steps of its own: an event at their end."""
        time = next(self._times) if steps == 1 else self._time_of(steps)
        self.steps += steps
        self._computing += time
        self._until = self._clock.now + time
        self._each = time / steps
        return self._clock.timeout(time)

    def _time_of(self, steps: int) -> Seconds:
        """Time of its next steps [s]."""
        if isinstance(self._times, repeat):
            time: Seconds = next(self._times)
            return steps * time
        return fsum(islice(self._times, steps))

    @property
    def current(self) -> tuple[Seconds, Seconds]:
        """When the steps of the last `compute` end, and the time of each [s]."""
        return self._until, self._each

    def give_up(self) -> None:
        """Note that it stops before the end of its last step, whose work is lost."""
        self._computing -= self._until - self._clock.now
        self.drop()

    @property
    def finished(self) -> int:
        """Steps that are over, if those that were begun together are alike [1]."""
        left = max(self._until - self._clock.now, 0) / self._each
        return self.steps - ceil(left - _ROUNDING)

    def compute_to(self, moment: Count) -> simpy.Event:
        """Steps of its own up to a moment, which may lie within one: an event at it.

        Args:
            moment: steps done by then, from the first [1].
        """
        begun = ceil(moment)
        time = (min(moment, self.steps) - self._moment) * self._latest
        if begun > self.steps:
            whole = self._time_of(begun - self.steps - 1)
            self._latest = next(self._times)
            time += whole + (1 - (begun - moment)) * self._latest
        self.steps, self._moment = begun, moment
        self._computing += time
        return self._clock.timeout(time)

    def exchanged(self, size: Bytes) -> None:
        """Note that it has sent and received some bytes."""
        self.sent += size
        self.received += size

    def waited(self, since: Seconds) -> None:
        """Note that it has waited for others since some moment."""
        self._waiting += self._clock.now - since

    @property
    def is_known(self) -> bool:
        """Whether a rate can be taken from it."""
        return self._last is not None

    def applied(self, staleness: int) -> None:
        """Note that a gradient of it was applied so many updates late."""
        if self._first is not None:
            self.staleness[staleness] += 1

    def drop(self) -> None:
        """Note that nobody used its last gradient."""
        self._lost += 1

    def lap(self) -> None:
        """Note the end of a period of steps and exchanges."""
        mark = Mark(
            self._clock.now,
            self.steps,
            self._computing,
            self._waiting,
            self._lost,
            self.sent,
            self.received,
        )
        self._idle = self._idle + 1 if self.steps == self._lapped else 0
        self._lapped = self.steps
        if self._first is not None:
            self._last = mark
        elif self.steps >= self._warm_up or self._idle >= _STARVED:
            self._first = mark

    def pace(self) -> Pace:
        """What the worker did between its first and last mark, a second."""
        assert self._first is not None
        assert self._last is not None
        first, last = self._first, self._last
        time = last.time - first.time
        return Pace(*((b - a) / time for a, b in zip(first[1:], last[1:], strict=True)))


class Pace(NamedTuple):
    """What a worker does in a second.

    Fields:
        steps: of its own [1/s].
        computing: share of its time in these steps [1].
        waiting: share in which it waits for other workers; the rest are exchanges [1].
        lost: of its steps, those whose gradients nobody used [1/s].
        sent, received: by exchanges [B/s].
    """

    steps: PerSecond
    computing: Ratio
    waiting: Ratio
    lost: PerSecond
    sent: BytesPerSecond
    received: BytesPerSecond


def after(first: Pace, then: Pace, share: Ratio) -> Pace:
    """Pace of a worker over a run that begins with another one.

    Args:
        first, then: its two paces.
        share: of its steps that it does at the first [1].
    """
    early, late = share / first.steps, (1 - share) / then.steps
    pairs = zip(first, then, strict=True)
    return Pace(*((early * a + late * b) / (early + late) for a, b in pairs))
