"""Reduce a gradient bucket as `synchronization.compression` specifies.

16-bit casts and PowerSGD run PyTorch's own DDP communication hooks on this backend's buckets. The
hooks average, whereas buckets are already divided by the number of replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.compression import reductions
from rehearsal.calibration.backend.compression.codecs import build_gradient_encoder
from rehearsal.calibration.backend.compression.reductions import Reduction, ReductionSteps
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import (
    FutureWork,
    GradientTransport,
    TransportedGroup,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection

_CAST_HOOKS: dict[str, Any] = {
    "fp16": default_hooks.fp16_compress_hook,
    "bf16": default_hooks.bf16_compress_hook,
}
_EPSILON = 1e-8  # torch's advice for gradients that can be zero


class _HookBucket(NamedTuple):
    """The interface of `dist.GradBucket`, which Python cannot construct."""

    flat: Tensor
    shapes: Sequence[torch.Size] = ()

    def buffer(self) -> Tensor:
        return self.flat

    def gradients(self) -> list[Tensor]:
        chunks = self.flat.split([shape.numel() for shape in self.shapes])
        return list(map(Tensor.view, chunks, self.shapes))

    def index(self) -> int:  # type: ignore[override]  # shadows `tuple.index`
        return 0

    def is_last(self) -> bool:
        return True


def sum_by_cast_hook(method: str, group: dist.ProcessGroup, values: Tensor) -> ReductionSteps:
    """All-reduce in fp16 or bf16 with torch's compression hook."""
    is_dry_run = dist.get_backend() == "fake"  # its futures hold no tensors
    bucket = _HookBucket(values.mul_(group.size()))
    yield _CAST_HOOKS[method](_BlockingGroup(group) if is_dry_run else group, bucket)


class PowerSgdReduction:
    """PowerSGD: all-reduces low-rank factors, with error feedback and warm start."""

    def __init__(self, rank: int, shapes: Sequence[torch.Size], group: dist.ProcessGroup) -> None:
        self._group = group
        self._shapes = shapes
        self._state = powerSGD_hook.PowerSGDState(
            _BlockingGroup(group), rank, orthogonalization_epsilon=_EPSILON
        )
        # Torch starts late because DDP rebuilds its buckets; these never change.
        self._state.iter = self._state.start_powerSGD_iter
        self._fallback_q: Tensor | None = None

    def __call__(self, values: Tensor) -> ReductionSteps:
        """Sum a gradient bucket across ranks in place, using PowerSGD's low-rank approximation."""
        bucket: Any = _HookBucket(values.mul_(self._group.size()), self._shapes)
        yield powerSGD_hook.powerSGD_hook(self._state, bucket)
        self._clear_overflow()

    def _clear_overflow(self) -> None:
        """Replace inf and NaN in PowerSGD's error and Q, so an overflow affects only one step."""
        self._state.error_dict[0].nan_to_num_(0.0, 0.0, 0.0)
        q_factors = self._state.q_memory_dict[0]
        if self._fallback_q is None:  # the same on all ranks
            generator = torch.Generator().manual_seed(0)
            self._fallback_q = torch.randn(len(q_factors), generator=generator).to(q_factors)
        q_factors.copy_(q_factors.where(q_factors.isfinite(), self._fallback_q))


class _BlockingGroup:
    """A process group whose all-reduces are complete when they return.

    The callbacks of DDP's communication hooks then run on the calling thread, as under NCCL.
    `Recorder` would miss them on Gloo's threads.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def allreduce(self, tensors: list[Tensor], options: Any) -> Any:
        if tensors[0].numel():  # a bucket may lack matrices or vectors
            self._group.allreduce(tensors, options).wait()
        future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
        future.set_result(tensors)
        return FutureWork(future)


def build_compressed_reduction(
    plan: ResolvedPlan,
    groups: ProcessGroups,
    transport: GradientTransport | None,
    dtype: torch.dtype,
    bucket: Sequence[nn.Parameter],
) -> Reduction:
    """Build the compressed all-reduce of one gradient bucket, with its own error feedback."""
    sync = plan.synchronization
    is_flat = sync.compression == "power-sgd" or plan.data_parallel.uncompressed_group_size == 1
    group: Any = groups.group("data" if is_flat else "replicate")
    if transport is not None and transport.handles(group):
        group = TransportedGroup(group, transport)
    if sync.compression == "power-sgd":
        shapes = [parameter.shape for parameter in bucket]
        return PowerSgdReduction(sync.compression_rank, shapes, group)
    reduction = _build_group_reduction(group, sync, dtype)
    if is_flat:
        return reduction
    return partial(reductions.sum_hierarchically, reduction, groups.group("shard"))


def _build_group_reduction(
    group: dist.ProcessGroup, sync: SynchronizationSection, dtype: torch.dtype
) -> Reduction:
    make_encoder = partial(build_gradient_encoder, sync, dtype)
    match sync.compression:
        case "fp16" | "bf16":
            return partial(sum_by_cast_hook, sync.compression, group)
        case "random-k":
            return partial(reductions.sum_by_all_reduce, make_encoder(), dtype, group)
        case "one-bit":
            return partial(reductions.sum_signs, make_encoder(), make_encoder(), group)
    return partial(reductions.sum_by_all_gather, make_encoder(), group)
