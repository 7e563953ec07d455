"""Make a library's training code on fake CPU tensors allocate and save what it would on a GPU."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import prod
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch.distributed.tensor import DTensor, Partial
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from rehearsal.calibration.backend.private_api.torch_api import (
    FakeTensor,
    allow_fake_parameter_copies,
    register_ddp_hook,
    run_backward,
    tree_map_only,
)
from rehearsal.calibration.backend.validating.fake_ranks import FakeAllocationMode
from rehearsal.calibration.capture.cuda_emulation import CudaEmulationMode

aten = torch.ops.aten
_FUSED_FUNCTIONS = (functional.scaled_dot_product_attention, functional.rms_norm, torch.rms_norm)
_ALIASING_OPS = {
    "_c10d_functional.wait_tensor.default",
    "_c10d_functional._wrap_tensor_autograd.default",
}
"""They return a collective's output, but their fake kernels allocate."""
_MAX_REAL_ELEMENTS = 2**22
_INIT_DDP = DistributedDataParallel.__init__


class _LibraryAllocationMode(FakeAllocationMode):
    """Also keeps attention masks fake, and runs integer kernels that only CUDA has."""

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if str(func) in _ALIASING_OPS and isinstance(args[0], FakeTensor):
            return aten.alias(args[0])
        if func is aten.histc.default and not types:
            return func(args[0].double(), *args[1:], **(kwargs or {})).to(args[0].dtype)
        # A mask is a broadcast comparison of positions, and grows with their square.
        if not types and torch.Tag.pointwise in getattr(func, "tags", ()):
            shapes = [arg.shape for arg in args if isinstance(arg, torch.Tensor) and arg.is_cpu]
            if shapes and prod(torch.broadcast_shapes(*shapes)) > _MAX_REAL_ELEMENTS:
                args = tree_map_only(torch.Tensor, self.fake_mode.from_tensor, args)
        return super().__torch_dispatch__(func, types, args, kwargs)


class _TrainingEmulationMode(CudaEmulationMode):
    """CUDA's kernels for a whole training step: also on DTensors, and during recomputation."""

    @override
    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        emulate = super().__torch_function__
        if function in _FUSED_FUNCTIONS and isinstance(args[0], DTensor):
            return _run_on_shards(lambda *a, **k: emulate(function, (), a, k), args, kwargs or {})
        return emulate(function, types, args, kwargs)

    @override
    @contextmanager
    def activate(self) -> Iterator[None]:
        # torch leaves a function mode while it handles `backward`, which recomputes activations.
        def run_backward_in_mode(*args: Any, **kwargs: Any) -> Any:
            with self:
                return run_backward(*args, **kwargs)

        with (
            super().activate(),
            patch.object(torch.autograd, run_backward.__name__, run_backward_in_mode),
        ):
            yield


def _run_on_shards(kernel: Callable[..., torch.Tensor], args: Any, kwargs: Any) -> DTensor:
    """Run a kernel that treats tokens or heads independently on each rank's shard of them."""
    first = args[0]

    def to_local(tensor: DTensor) -> torch.Tensor:
        # A replicated weight gets only the gradient of this rank's tokens.
        gradient_placements = [
            Partial() if own.is_replicate() and of_input.is_shard() else own
            for own, of_input in zip(tensor.placements, first.placements, strict=True)
        ]
        return tensor.to_local(grad_placements=gradient_placements)

    args, kwargs = tree_map_only(DTensor, to_local, (args, kwargs))
    return DTensor.from_local(kernel(*args, **kwargs), first.device_mesh, first.placements)


def _init_ddp_with_hook(ddp: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
    """Initialize DDP with its usual all-reduce as a hook, since a fake one returns no tensor."""

    def all_reduce(group: Any, bucket: Any) -> Any:
        torch.distributed.all_reduce(bucket.buffer(), group=group)
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    _INIT_DDP(ddp, *args, **{**kwargs, "init_sync": False})
    # The public method rejects a hook with postponed annotations.
    register_ddp_hook(ddp.reducer, ddp.process_group, all_reduce)


@contextmanager
def fake_gpu() -> Iterator[None]:
    """Make new tensors fake, and give them the fused kernels and autocast rules of CUDA."""
    # `Module.to` swaps fake parameters, which the fake mode's weak references would prevent.
    no_references = SimpleNamespace(getweakrefs=lambda _: [])
    with (
        patch.object(torch.utils, "weakref", no_references),
        patch.object(DistributedDataParallel, "__init__", _init_ddp_with_hook),
        allow_fake_parameter_copies(),
        _LibraryAllocationMode(),
        _TrainingEmulationMode().activate(),
    ):
        yield
