"""What happens to parameters in a run, in order of time, for those who ask.

Parameters never change times, so a run can first take place, and its history then be
replayed with real gradients (`simulator/analyses/learning`).
"""

from __future__ import annotations

from bisect import bisect_left
from math import isclose
from typing import Literal, NamedTuple

from rehearsal.topologies.units import Seconds

_COMPARED = 4  # equal cycles that establish a steady state
_SIMULATED = 2  # cycles at the end, which are never copied

What = Literal["pull", "show", "push", "add", "drop", "join", "take", "merge", "mix", "swap"]
"""What may happen:

pull: a worker asks for parameters, and gets them as they are at this moment
show: others see a worker's parameters as they are
push: a worker hands over what it has learnt, and goes on
add: servers add a worker's oldest push, or else what it has learnt by now
drop: servers refuse what a worker has learnt
join: a worker gives its part to a mean
take: a worker takes a mean that is there
merge: servers take an outer step with all that have joined
mix: a worker moves towards what it has pulled, or what others have sent
swap: two workers take their mean
"""


class Happening(NamedTuple):
    """One thing that changes somebody's parameters.

    Fields:
        time: of the clock [s].
        what: happens.
        worker: to whom, or by whom.
        steps: that this worker has done by then [1].
        other: number of what else takes part: a worker, or a piece of the parameters.
    """

    time: Seconds
    what: What
    worker: int
    steps: int
    other: int = 0


class History:
    """Happenings of a run, which ends once its workers have done enough steps.

    Fields:
        happenings: in order.
        totals: steps of all workers by each happening [1].
        steps: of all workers, after which the run may end [1].
    """

    def __init__(self, workers: int, steps: int) -> None:
        """Begin with nothing.

        Args:
            workers: of the run [1].
            steps: of all workers, after which it may end [1].
        """
        self.happenings: list[Happening] = []
        self.totals: list[int] = []
        self.steps = steps
        self._done = [0] * workers
        self._total = 0
        self._checked = 0  # the total at the last search for a steady state
        self._skipped: tuple[Seconds, int] | None = None  # time, and steps per worker

    def add(self, happening: Happening) -> None:
        """Note what happens."""
        if self._skipped:
            happening = _later(happening, *self._skipped)
        self.happenings.append(happening)
        before = self._done[happening.worker]
        if happening.steps > before:
            self._done[happening.worker] = happening.steps
            self._total += happening.steps - before
        self.totals.append(self._total)

    @property
    def is_full(self) -> bool:
        """Whether workers have done enough steps."""
        return self._total >= self.steps

    def extrapolate(self, cycle: int) -> None:
        """Copy the steady state, if the run has reached it, until almost full.

        What the run adds afterwards is shifted behind the copies.

        Args:
            cycle: steps after which a worker's code and step times repeat [1].
        """
        steps, total = cycle * len(self._done), self._total
        if total < max(2 * self._checked, (_COMPARED + 2) * steps) or self._skipped:
            return
        self._checked = total
        count = bisect_left(self.totals, total) - bisect_left(self.totals, total - steps)
        last = self.happenings[-_COMPARED * count :]
        if len(last) <= count or count == 0:
            return
        time = last[count].time - last[0].time
        if not all(
            isclose(after.time - before.time, time)
            and after == _later(before, 0.0, cycle)._replace(time=after.time)
            for before, after in zip(last, last[count:], strict=False)
        ):
            return
        copies = max((self.steps - total) // steps - _SIMULATED, 0)
        for copy in range(1, copies + 1):
            for happening in last[-count:]:
                self.add(_later(happening, copy * time, copy * cycle))
        self._skipped = copies * time, copies * cycle


def _later(happening: Happening, delay: Seconds, more: int) -> Happening:
    """The same happening after some more time and steps."""
    time, what, worker, steps, other = happening
    return Happening(time + delay, what, worker, steps + more, other)
