"""What servers decide: which pushes count, when they update, and who has to wait.

`prediction/runs/schemes/` has the schemes. Nobody is waited for who has ended, or who
waits for all others between two periods.
"""

from __future__ import annotations

import time

from typing_extensions import override

from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.topologies.units import Seconds


class Rule:
    """Every push counts, and nobody waits.

    Fields:
        busy: numbers of the workers that may still push something.
    """

    def __init__(self, workers: int, needed: int = 1) -> None:
        """Begin with all workers.

        Args:
            workers: in all [1].
            needed: pushes that make an update [1].
        """
        self.busy = set(range(workers))
        self._needed = needed
        self._updates = 0

    def takes(self, worker: int) -> bool:
        """Whether what a worker has pushed counts."""
        del worker
        return True

    def is_due(self, added: int) -> bool:
        """Whether so many pushes that count are an update."""
        return added >= self._needed

    def updated(self) -> None:
        """Note an update."""
        self._updates += 1

    def age(self, worker: int) -> int:
        """Updates that the parameters contain, as a worker reads them [1]."""
        del worker
        return self._updates

    def applied(self, worker: int) -> int:
        """Updates before the one that a worker's next push is for [1]."""
        return self.age(worker)

    def lets(self, worker: int, updates: int) -> bool:
        """Whether a worker gets the parameters as they are.

        Args:
            worker: its number.
            updates: that it asks for [1].
        """
        del worker, updates
        return True

    def left(self) -> Seconds | None:
        """Time after which an update may be due without a push; None for never [s]."""
        return None

    def common(self) -> int:
        """Steps of all workers that the parameters contain [1]."""
        return 0


class Bounded(Rule):
    """Workers know how far all others are, and wait for them if they like."""

    def __init__(self, workers: int) -> None:
        """Begin with no step done."""
        super().__init__(workers)
        self._done = [0] * workers

    @override
    def takes(self, worker: int) -> bool:
        """Count a step."""
        self._done[worker] += 1
        return True

    @override
    def common(self) -> int:
        """Steps of the slowest."""
        return min(self._done[worker] for worker in self.busy)

    @override
    def age(self, worker: int) -> int:
        """Steps of all workers."""
        return self.common()

    @override
    def applied(self, worker: int) -> int:
        """Steps of its own."""
        return self._done[worker]


class Quorum(Rule):
    """An update waits for some workers, and these for the update.

    Those with nothing left to push count as there. Otherwise two servers that had
    another worker come last could wait for each other's at the end of a run.
    """

    def __init__(
        self, workers: int, needed: int, *, grace: Seconds = 0.0, drops: bool = False
    ) -> None:
        """Begin with nobody there.

        Args:
            workers: in all [1].
            needed: that an update waits for [1].
            grace: time in which others still take part [s].
            drops: whether a push counts only for the parameters that it was made with.
        """
        super().__init__(workers, needed)
        self._grace, self._drops, self._count = grace, drops, workers
        self._joined: set[int] = set()
        self._read = [0] * workers
        self._enough_since: Seconds | None = None

    @override
    def takes(self, worker: int) -> bool:
        """Let a worker take part, unless it comes too late."""
        if self._drops and self._read[worker] != self._updates:
            return False
        self._joined.add(worker)
        return True

    @override
    def is_due(self, added: int) -> bool:
        """Whether all are there, or enough for long enough."""
        del added
        return self.busy <= self._joined or self.left() == 0

    @override
    def updated(self) -> None:
        """Let those go on who took part."""
        super().updated()
        self._joined.clear()
        self._enough_since = None

    @override
    def lets(self, worker: int, updates: int) -> bool:
        """Whether a worker takes part in no update that is still to come."""
        del updates
        if worker in self._joined:
            return False
        self._read[worker] = self._updates
        return True

    @override
    def left(self) -> Seconds | None:
        """What is left of the grace period."""
        if len(self._joined) + self._count - len(self.busy) < self._needed:
            return None
        if self._enough_since is None:
            self._enough_since = time.monotonic()
        return max(self._enough_since + self._grace - time.monotonic(), 0.0)


class Batches(Rule):
    """An update waits for all portions of a batch, and everybody for the update."""

    @override
    def lets(self, worker: int, updates: int) -> bool:
        """Whether the batch is over."""
        del worker
        return self._updates >= updates


def counting(keys: SynchronizationSection, workers: int) -> Rule:
    """An update after every so many pushes."""
    return Rule(workers, keys.spec.pushes_per_update(keys, workers))


def bounded(_: SynchronizationSection, workers: int) -> Rule:
    """An update after every push, and a count of each worker's steps."""
    return Bounded(workers)


def fastest(keys: SynchronizationSection, workers: int) -> Rule:
    """An update with the first pushes; later ones are dropped."""
    return Quorum(workers, keys.spec.pushes_per_update(keys, workers), drops=True)


def quorum(keys: SynchronizationSection, workers: int) -> Rule:
    """An update with a quorum, and all that come within the grace period."""
    return Quorum(workers, keys.quorum, grace=keys.grace)


def batches(keys: SynchronizationSection, workers: int) -> Rule:
    """An update with all portions of a batch."""
    return Batches(workers, keys.spec.pushes_per_update(keys, workers))
