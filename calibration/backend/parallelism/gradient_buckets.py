"""All-reduce a stage's gradient buckets as DDP would, where DDP cannot be used.

A bucket is sent as soon as it is full. But if the schedule computes weight gradients in a separate
pass, torch calls no gradient hooks. Buckets are then sent after the stage's last pass, and overlap
only with other stages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from rehearsal.calibration.backend.compression.reductions import PendingReduction, Reduction
from rehearsal.calibration.backend.models import StageModule
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup, start_all_reduce
from rehearsal.calibration.backend.parallelism.gradient_reduction import PendingGradientSum
from rehearsal.units import Bytes


class BucketHooks:
    """Counts gradients as they arrive, and calls back when a bucket is full.

    A bucket waits for all earlier ones, so that every rank sends in the same order.
    """

    def __init__(
        self,
        buckets: Sequence[Sequence[nn.Parameter]],
        num_passes: int,
        send: Callable[[int], None],
    ) -> None:
        """Register a gradient hook on every parameter.

        Args:
            buckets: Parameters in the order in which their gradients become ready.
            num_passes: Backward passes that accumulate before a gradient is sent.
            send: Called with the index of each full bucket.
        """
        self._send = send
        self._expected_counts = [len(bucket) * num_passes for bucket in buckets]
        self._missing_counts = list(self._expected_counts)
        self._next_bucket = 0
        for index, bucket in enumerate(buckets):
            for parameter in bucket:
                parameter.register_post_accumulate_grad_hook(partial(self._on_grad_ready, index))

    def _on_grad_ready(self, bucket_index: int, _: nn.Parameter) -> None:
        self._missing_counts[bucket_index] -= 1
        while (
            self._next_bucket < len(self._missing_counts)
            and not self._missing_counts[self._next_bucket]
        ):
            self._send(self._next_bucket)
            self._next_bucket += 1
        if self._next_bucket == len(self._missing_counts):
            self._missing_counts = list(self._expected_counts)
            self._next_bucket = 0


def split_into_buckets(
    parameters: Sequence[nn.Parameter], bucket_bytes: Bytes
) -> list[list[nn.Parameter]]:
    """Group parameters as DDP does, closing a bucket with the tensor that fills it."""
    buckets: list[list[nn.Parameter]] = [[]]
    filled_bytes = 0
    for parameter in parameters:
        buckets[-1].append(parameter)
        filled_bytes += parameter.numel() * parameter.element_size()
        if filled_bytes >= bucket_bytes:
            buckets.append([])
            filled_bytes = 0
    return buckets if buckets[-1] else buckets[:-1]


class GradientBuckets:
    """The gradient buckets of one pipeline stage, and their all-reduces in flight."""

    def __init__(
        self,
        buckets: Sequence[Sequence[nn.Parameter]],
        replica_group: ReplicaGroup,
        dtype: torch.dtype,
        reductions: Sequence[Reduction] = (),
    ) -> None:
        """Allocate the bucket buffers.

        Args:
            dtype: The dtype in which gradients are sent.
            reductions: One per bucket, to replace the all-reduce.
        """
        self.buckets = buckets
        self.replica_group = replica_group
        self.dtype = dtype
        self._reductions = reductions
        self._pending: list[PendingGradientSum] = []
        self.buffers = [
            bucket[0].new_empty(sum(parameter.numel() for parameter in bucket), dtype=dtype)
            for bucket in buckets
        ]

    def send_when_full(self, num_passes: int) -> None:
        """All-reduce each bucket once its gradients have accumulated over `num_passes` passes."""
        # The parameters' hooks keep this object alive.
        BucketHooks(self.buckets, num_passes, self._send)

    def launch(self) -> None:
        """Start averaging the gradients of all buckets that have not been sent."""
        for index in range(len(self._pending), len(self.buckets)):
            self._send(index)

    @torch.no_grad()
    def _send(self, bucket_index: int) -> None:
        gradients = [parameter.grad for parameter in self.buckets[bucket_index]]
        flat_grads = self.buffers[bucket_index]
        torch.cat([gradient.flatten() for gradient in gradients], out=flat_grads)
        flat_grads.div_(self.replica_group.group.size())
        work: Any = (
            PendingReduction(self._reductions[bucket_index](flat_grads))
            if self._reductions
            else start_all_reduce(flat_grads, self.replica_group)
        )
        self._pending.append(PendingGradientSum(gradients, flat_grads, work))

    def finish(self) -> None:
        """Wait for all bucket all-reduces, and copy the averages back into the gradients."""
        self.launch()
        for pending in self._pending:
            pending.finish()
        self._pending.clear()


def build_stage_buckets(
    chunk: StageModule, bucket_bytes: Bytes, excluded_ids: set[int]
) -> list[list[nn.Parameter]]:
    """Group a stage's trainable parameters into buckets, as DDP would."""
    parameters = [
        parameter
        for parameter in _parameters_in_backward_order(chunk)
        if id(parameter) not in excluded_ids and parameter.requires_grad
    ]
    return split_into_buckets(parameters, bucket_bytes)


def _parameters_in_backward_order(chunk: StageModule) -> Iterator[nn.Parameter]:
    """Yield parameters in the order in which their gradients are complete.

    A linear layer's bias precedes its weight, and a tied weight counts at its first use.
    """
    forward_order: dict[nn.Parameter, None] = {}
    for layer in chunk.layers.values():
        for module in layer.children():
            parameters = list(module.parameters())
            is_linear = isinstance(module, nn.Linear)
            forward_order |= dict.fromkeys(parameters if is_linear else reversed(parameters))
    yield from reversed(forward_order)
