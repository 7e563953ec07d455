"""Sandblaster's coordinator, which assigns the work items of a batch to replicas.

A work item is reassigned if its replica dies before its gradients arrive.

Limits: a replica that dies while pushing to several servers leaves them inconsistent.
"""

from __future__ import annotations

from collections import defaultdict


class SandblasterCoordinator:
    """Tracks the assigned and the finished work items of the current batch.

    Fields:
        batch: Index of the current batch.
    """

    def __init__(self, num_items: int, num_backups: int) -> None:
        """Start the first batch; `num_backups` extra replicas may compute each item."""
        self.batch = 0
        self._num_items, self._max_assignments = num_items, num_items * (1 + num_backups)
        self._num_assignments = 0
        self._finished_items: set[int] = set()
        self._retry_items: list[int] = []
        self._items_by_worker: defaultdict[int, set[int]] = defaultdict(set)

    def start_next_batch(self) -> None:
        """Start the next batch."""
        self.batch += 1
        self._num_assignments = 0
        self._finished_items.clear()
        self._retry_items.clear()
        self._items_by_worker.clear()

    def assign_work_item(self, batch: int, worker: int) -> int | None:
        """Assign the next unfinished work item to `worker`; None if there is none."""
        while batch == self.batch and (
            self._retry_items or self._num_assignments < self._max_assignments
        ):
            if self._retry_items:
                work_item = self._retry_items.pop()
            else:
                work_item = self._num_assignments % self._num_items
                self._num_assignments += 1
            if work_item not in self._finished_items:
                self._items_by_worker[worker].add(work_item)
                return work_item
        return None

    def claim_result(self, batch: int, work_item: int, worker: int) -> bool:
        """Mark a work item as finished; return whether `worker` was the first."""
        if batch != self.batch:
            return False
        if work_item in self._finished_items:
            self._items_by_worker[worker].discard(work_item)
            return False
        self._finished_items.add(work_item)
        return True

    def confirm_push(self, worker: int) -> None:
        """Record that the gradients of all of a worker's items have arrived."""
        self._items_by_worker[worker].clear()

    def remove_worker(self, worker: int) -> None:
        """Reassign the items whose gradients a departed worker has not pushed."""
        lost_items = self._items_by_worker.pop(worker, set())
        self._finished_items -= lost_items
        self._retry_items += sorted(lost_items)
