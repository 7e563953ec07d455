"""When an asynchronous parameter server accepts pushes, updates and answers pulls.

A server never waits for a worker that has finished or is at the barrier.
"""

from __future__ import annotations

import time

from typing_extensions import override

from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.units import Seconds


class UpdatePolicy:
    """The fully asynchronous server policy: every push is accepted, and no worker waits.

    Fields:
        active_workers: Workers that may still push.
    """

    def __init__(self, num_workers: int, pushes_per_update: int = 1) -> None:
        self.active_workers = set(range(num_workers))
        self._pushes_per_update = pushes_per_update
        self._num_updates = 0

    def accept_push(self, worker: int) -> bool:
        """Register a worker's gradient push; return whether it is used rather than dropped."""
        del worker
        return True

    def is_update_due(self, num_pushes: int) -> bool:
        """Return whether `num_pushes` accepted pushes trigger an update."""
        return num_pushes >= self._pushes_per_update

    def on_update(self) -> None:
        """Record that the server has updated its parameters."""
        self._num_updates += 1

    def version_at_pull(self, worker: int) -> int:
        """Return the version of the parameters that a worker pulls now."""
        del worker
        return self._num_updates

    def version_at_push(self, worker: int) -> int:
        """Return the parameter version to which a worker's next pushed gradient is applied."""
        return self.version_at_pull(worker)

    def allow_pull(self, worker: int, min_updates: int) -> bool:
        """Return whether a worker may pull the current parameters."""
        del worker, min_updates
        return True

    def time_until_update(self) -> Seconds | None:
        """Return the time after which an update is due without a push, if any [s]."""
        return None

    def min_worker_step(self) -> int:
        """Return the slowest worker's number of pushed steps; 0 if steps are not tracked."""
        return 0


class StaleSynchronousPolicy(UpdatePolicy):
    """Counts each worker's steps, so that workers can wait for the slowest."""

    def __init__(self, num_workers: int) -> None:
        super().__init__(num_workers)
        self._steps_by_worker = [0] * num_workers

    @override
    def accept_push(self, worker: int) -> bool:
        """Accept the push, and add one to the worker's step count."""
        self._steps_by_worker[worker] += 1
        return True

    @override
    def min_worker_step(self) -> int:
        """Return the step count of the slowest active worker."""
        return min(self._steps_by_worker[worker] for worker in self.active_workers)

    @override
    def version_at_pull(self, worker: int) -> int:
        """Return the step count of the slowest active worker."""
        return self.min_worker_step()

    @override
    def version_at_push(self, worker: int) -> int:
        """Return the worker's own step count."""
        return self._steps_by_worker[worker]


class QuorumPolicy(UpdatePolicy):
    """A server policy that updates once `pushes_per_update` workers (a quorum) pushed.

    A worker that has pushed cannot pull until that update. Workers that have finished or are at the
    barrier count towards the quorum, or servers could deadlock at the end of a run.
    """

    def __init__(
        self,
        num_workers: int,
        pushes_per_update: int,
        *,
        grace_period: Seconds = 0.0,
        drops_stale: bool = False,
    ) -> None:
        """Set the number of pushes that an update needs, and how late pushes are treated.

        Args:
            grace_period: Time after the quorum in which others can still join [s].
            drops_stale: Drop pushes that were computed on outdated parameters.
        """
        super().__init__(num_workers, pushes_per_update)
        self._grace_period = grace_period
        self._drops_stale = drops_stale
        self._num_workers = num_workers
        self._participants: set[int] = set()
        self._pulled_versions = [0] * num_workers
        self._quorum_time: Seconds | None = None

    @override
    def accept_push(self, worker: int) -> bool:
        """Add the worker to the next update, unless its push is dropped as stale."""
        if self._drops_stale and self._pulled_versions[worker] != self._num_updates:
            return False
        self._participants.add(worker)
        return True

    @override
    def is_update_due(self, num_pushes: int) -> bool:
        """Return whether all workers have pushed, or the grace period has expired."""
        del num_pushes
        return self.active_workers <= self._participants or self.time_until_update() == 0

    @override
    def on_update(self) -> None:
        """Let the workers that contributed to this update pull again."""
        super().on_update()
        self._participants.clear()
        self._quorum_time = None

    @override
    def allow_pull(self, worker: int, min_updates: int) -> bool:
        """Return whether the worker has no push that awaits an update."""
        del min_updates
        if worker in self._participants:
            return False
        self._pulled_versions[worker] = self._num_updates
        return True

    @override
    def time_until_update(self) -> Seconds | None:
        """Return the seconds left for late workers to push; None until enough have pushed."""
        num_inactive = self._num_workers - len(self.active_workers)
        if len(self._participants) + num_inactive < self._pushes_per_update:
            return None
        if self._quorum_time is None:
            self._quorum_time = time.monotonic()
        return max(self._quorum_time + self._grace_period - time.monotonic(), 0.0)


class FullBatchPolicy(UpdatePolicy):
    """A server policy that updates once a whole batch is pushed; all workers wait for it."""

    @override
    def allow_pull(self, worker: int, min_updates: int) -> bool:
        """Return whether the server has applied at least `min_updates` updates."""
        del worker
        return self._num_updates >= min_updates


def build_async_policy(sync: SynchronizationSection, num_workers: int) -> UpdatePolicy:
    """Build the policy that updates after a fixed number of pushes."""
    return UpdatePolicy(num_workers, sync.spec.pushes_per_update(sync, num_workers))


def build_stale_synchronous_policy(_: SynchronizationSection, num_workers: int) -> UpdatePolicy:
    """Build the policy that updates after every push and counts workers' steps."""
    return StaleSynchronousPolicy(num_workers)


def build_backup_worker_policy(sync: SynchronizationSection, num_workers: int) -> UpdatePolicy:
    """Build the policy that updates with the first pushes and drops later ones."""
    return QuorumPolicy(
        num_workers, sync.spec.pushes_per_update(sync, num_workers), drops_stale=True
    )


def build_quorum_policy(sync: SynchronizationSection, num_workers: int) -> UpdatePolicy:
    """Build the policy that waits for a quorum and then for a grace period."""
    return QuorumPolicy(num_workers, sync.quorum, grace_period=sync.grace)


def build_full_batch_policy(sync: SynchronizationSection, num_workers: int) -> UpdatePolicy:
    """Build the policy that updates once the gradients of a whole batch have arrived."""
    return FullBatchPolicy(num_workers, sync.spec.pushes_per_update(sync, num_workers))
