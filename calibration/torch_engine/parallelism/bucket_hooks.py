"""Send gradient buckets in order as they fill during the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import nn

from rehearsal.topologies.units import Bytes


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
            self._missing_counts, self._next_bucket = list(self._expected_counts), 0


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
