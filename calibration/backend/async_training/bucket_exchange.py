"""Push gradient buckets to asynchronous servers during the backward pass, and pull each back."""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate

import torch

from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.calibration.backend.async_training.server_sharding import list_bucket_ranges
from rehearsal.calibration.backend.async_training.worker_exchanges import ServerWorker
from rehearsal.calibration.backend.async_training.worker_plans import count_workers
from rehearsal.calibration.backend.parallelism.gradient_buckets import BucketHooks
from rehearsal.calibration.backend.timed.clock import sleep_until
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.units import Seconds


class BucketExchange:
    """Does what `DownpourExchange` or `StaleSynchronousExchange` does, one bucket at a time."""

    def __init__(
        self, worker: ServerWorker, task: TrainingTask, get_step_end: Callable[[], Seconds]
    ) -> None:
        """Register the gradient hooks; `get_step_end` returns when a timed step should end."""
        global_plan, _, self._parameters, self._client = worker
        self._sync = global_plan.synchronization
        self._num_workers = count_workers(global_plan)
        self._buckets = task.push_buckets
        self._get_step_end = get_step_end
        self._weights = flatten_parameters(self._parameters)
        self._grad_sum = torch.zeros(len(self._weights), dtype=self._weights.dtype, device="cpu")
        self._step = 1
        self._min_worker_step = 0
        self._pulled_steps: list[torch.Tensor] = []
        sizes = [parameter.numel() for parameter in self._parameters]
        entries = list(
            zip(self._parameters, self._grad_sum.split(sizes), accumulate(sizes), strict=True)
        )
        self._entries_by_bucket = [
            [(parameter, grad_sum) for parameter, grad_sum, end in entries if low < end <= high]
            for low, high in list_bucket_ranges(self._buckets, sum(sizes))
        ]
        hooked = [[parameter for parameter, _ in bucket] for bucket in self._entries_by_bucket]
        BucketHooks(hooked, task.plan.num_microbatches, self._send)

    @property
    def _needed_step(self) -> int | None:
        """The steps of all workers that this step's pull must include; None if it has no pull."""
        if "bound" not in self._sync.spec.keys:
            return None if self._step % self._sync.n_fetch else 0
        needed_step = self._step - self._sync.bound
        return needed_step if self._min_worker_step < needed_step else None

    def _send(self, bucket: int) -> None:
        for parameter, grad_sum in self._entries_by_bucket[bucket]:
            assert parameter.grad is not None, "its hook has run"
            grad_sum.add_(parameter.grad.flatten().cpu())
        if self._step % self._sync.n_push == 0:
            sleep_until(self._get_step_end() - self._buckets[bucket].lead_time)
            self._pulled_steps += self._client.exchange_bucket(
                bucket, self._grad_sum, self._needed_step
            )

    def __call__(self, steps: int) -> None:
        """Wait for the step's push and pull as far as the scheme does, and load the parameters."""
        if steps % self._sync.n_push == 0:
            self._grad_sum.zero_()
        if self._pulled_steps:
            self._weights = self._client.finish_pull().to(self._weights)
            self._min_worker_step = min(map(int, self._pulled_steps))
        elif self._needed_step is not None:
            self._weights = self._client.pull(self._weights)
        elif self._sync.spec.averages_updates:
            self._weights.lerp_(flatten_parameters(self._parameters), 1 / self._num_workers)
        else:
            self._client.wait_pending()
            self._weights = flatten_parameters(self._parameters)
        load_flat_parameters(self._parameters, self._weights)
        self._step = steps + 1
        self._pulled_steps = []
