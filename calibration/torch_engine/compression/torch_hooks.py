"""PyTorch's own DDP communication hooks, run on this backend's gradient buckets.

The hooks average, whereas buckets are already divided by the number of replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from rehearsal.calibration.torch_engine.compression.reductions import Steps

_CASTS: dict[str, Any] = {
    "fp16": default_hooks.fp16_compress_hook,
    "bf16": default_hooks.bf16_compress_hook,
}
_EPSILON = 1e-8  # torch's advice for gradients that can be zero


class _Bucket(NamedTuple):
    """The interface of `dist.GradBucket`, which Python cannot construct."""

    flat: Tensor
    shapes: Sequence[torch.Size] = ()

    def buffer(self) -> Tensor:
        return self.flat

    def gradients(self) -> list[Tensor]:
        parts = self.flat.split([shape.numel() for shape in self.shapes])
        return list(map(Tensor.view, parts, self.shapes))

    def index(self) -> int:  # type: ignore[override]  # not the tuple's
        return 0

    def is_last(self) -> bool:
        return True


def cast_sum(method: str, group: dist.ProcessGroup, values: Tensor) -> Steps:
    """Sum in fp16 or bf16."""
    is_dry = dist.get_backend(group) == "fake"  # its futures hold no tensors
    bucket = _Bucket(values.mul_(group.size()))
    yield _CASTS[method](_Blocking(group) if is_dry else group, bucket)


class PowerSgd:
    """Sums of rank-r approximations, with error feedback and warm start.

    The bucket has its matrices first. Vectors follow, and are sent uncompressed.
    """

    def __init__(self, rank: int, shapes: Sequence[torch.Size], group: dist.ProcessGroup) -> None:
        """Prepare for a bucket with tensors of these shapes."""
        self._group = group
        self._matrices = [shape for shape in shapes if len(shape) > 1]
        self._state = powerSGD_hook.PowerSGDState(
            _Blocking(group), rank, min_compression_rate=0, orthogonalization_epsilon=_EPSILON
        )
        # Torch starts late because DDP rebuilds its buckets; these never change.
        self._state.iter = self._state.start_powerSGD_iter
        self._spare: Tensor | None = None

    def __call__(self, values: Tensor) -> Steps:
        """Replace a bucket by its approximate sum."""
        end = sum(shape.numel() for shape in self._matrices)
        matrices, vectors = values[:end], values[end:]
        if len(vectors):
            yield dist.all_reduce(vectors, group=self._group, async_op=True)
        if len(matrices):
            bucket: Any = _Bucket(matrices.mul_(self._group.size()), self._matrices)
            yield powerSGD_hook.powerSGD_hook(self._state, bucket)
            self._forget_overflow()

    def _forget_overflow(self) -> None:
        """An fp16 overflow skips one step, and must not stay in the error or in Q."""
        self._state.error_dict[0].nan_to_num_(0.0, 0.0, 0.0)
        factors = self._state.q_memory_dict[0]
        if self._spare is None:  # the same on all ranks
            generator = torch.Generator().manual_seed(0)
            self._spare = torch.randn(len(factors), generator=generator).to(factors)
        factors.copy_(factors.where(factors.isfinite(), self._spare))


class _Blocking:
    """A process group whose all-reduces are complete when they return.

    The hook's callbacks then run on the calling thread, as they do under NCCL. On
    Gloo's threads they would escape the ledger.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def allreduce(self, tensors: list[Tensor], options: Any) -> Any:
        if not tensors[0].numel():  # the hook's uncompressed tensors: there are none
            return _Done(tensors)
        self._group.allreduce(tensors, options).wait()
        return _Done(tensors)


class _Done(NamedTuple):
    """The `Work` of a finished collective."""

    tensors: list[Tensor]

    def get_future(self) -> torch.futures.Future[list[Tensor]]:
        future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
        future.set_result(self.tensors)
        return future
