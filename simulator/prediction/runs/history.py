"""What happens to parameters in a run, in order of time, for those who ask.

Parameters never change times, so a run can first take place, and its history then be
replayed with real gradients (`simulator/analyses/learning`).
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from rehearsal.topologies.units import Seconds

What = Literal[
    "pull",
    "show",
    "push",
    "add",
    "drop",
    "join",
    "take",
    "merge",
    "mix",
    "swap",
]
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
        steps: of all workers, after which the run may end [1].
    """

    def __init__(self, workers: int, steps: int) -> None:
        """Begin with nothing.

        Args:
            workers: of the run [1].
            steps: of all workers, after which it may end [1].
        """
        self.happenings: list[Happening] = []
        self._done = [0] * workers
        self.steps = self._left = steps

    def add(self, happening: Happening) -> None:
        """Note what happens."""
        self.happenings.append(happening)
        before = self._done[happening.worker]
        if happening.steps > before:
            self._done[happening.worker] = happening.steps
            self._left -= happening.steps - before

    @property
    def is_full(self) -> bool:
        """Whether workers have done enough steps."""
        return self._left <= 0
