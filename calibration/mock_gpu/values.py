"""Give a training library on the mock GPU the values that its control flow depends on.

Masks, labels and expert counts decide the shapes of later tensors. The mock's memory is ordinary
RAM, so the CPU computes such small integer and boolean tensors in place, after the CUDA kernel has
allocated them. Floating-point values read as zero. The operators' kernels are replaced, because a
dispatch mode would change which tensors autograd reuses. The patches last until the process ends.

Limits: an integer from an operator that is not listed here is arbitrary. That suffices for the
exported jobs, but other code can silently take a wrong branch.
"""

from __future__ import annotations

import ctypes
import mmap
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from math import prod
from typing import Any
from unittest.mock import MagicMock

import torch
from torch import Tensor

from rehearsal.calibration.backend.private_api.torch_api import (
    get_schema,
    tree_leaves,
    tree_map_only,
)

_MAX_INTEGERS = 2**22  # elements: more than the tokens of a micro-batch, fewer than a 4-D mask
_MAX_HOST_FLOATS = 4096  # elements: more than any list of norms or losses
_MIN_MAPPED_ELEMENTS = 2**29
_MIN_MAPPED_TABLE_ELEMENTS = 2**32  # such as n-gram embeddings; a mapping cannot be resized
_MAP_NORESERVE = 0x4000  # on Linux; `mmap` has it from Python 3.13
_COMPUTED_OPS = """
    arange fill zero add sub mul div floor_divide remainder eq ne lt le gt ge bitwise_and bitwise_or
    bitwise_not logical_and logical_or logical_not sum cumsum all any max min maximum minimum argmax
    clamp clamp_min where masked_fill cat flip roll index index_select _index_put_impl gather
    scatter scatter_add sort searchsorted histc
""".split()  # noqa: SIM905 - a list would take a line for each
_VALUE_SHAPED_OPS = ("nonzero", "bincount", "_unique2", "unique_consecutive", "repeat_interleave")
_SKIPPED_HOST_OPS = (
    *("copy_", "fill_", "zero_", "normal_", "uniform_", "add_", "mul_", "div_"),
    *("_foreach_mul_", "_fused_adamw_"),
)
"""Initialization and offloaded optimizers, which would fill the RAM with pages of no interest."""

_KERNELS = torch.library.Library("aten", "IMPL")  # its kernels last as long as it does


def install_values(*, has_deepspeed: bool) -> None:
    """Replace torch's kernels, and skip those that Triton and DeepSpeed would have to compile."""
    computed = (*_COMPUTED_OPS, *(f"{name}_" for name in _COMPUTED_OPS))
    with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
        for names, key, kernel in (
            (computed, "CUDA", _compute_integers),
            (_VALUE_SHAPED_OPS, "CUDA", _compute_on_host),
            (("_local_scalar_dense",), "CUDA", _read_scalar),
            (("copy_",), "CUDA", _copy),
            (_SKIPPED_HOST_OPS, "CPU", _skip_large_floats),
            (("mm", "addmm", "addmm_"), "CPU", _skip_large_gemm),
            (("empty", "empty_strided"), "CPU", _allocate_lazily),
        ):
            for op in (op for name in names for op in _iter_overloads(name, key)):
                _replace_kernel(op, key, kernel)
    if find_spec("triton"):
        runtime = import_module("triton.runtime")
        runtime.JITFunction.run = runtime.Autotuner.run = _do_nothing
    if has_deepspeed:
        # Unlike a mock's own methods, these keep no reference to the tensors that they are given.
        extension = MagicMock(multi_tensor_adam=_do_nothing, adam_update=_do_nothing)
        import_module("deepspeed.ops.op_builder.builder").OpBuilder.load = lambda *_: extension


def _do_nothing(*_: Any, **__: Any) -> None:
    """Stand in for a kernel."""


def _iter_overloads(name: str, key: str) -> Iterator[Any]:
    """Yield an operator's overloads with a kernel of their own. The others call those."""
    packet = getattr(torch.ops.aten, name, None)
    if name == "copy_":  # all devices share its kernel
        yield torch.ops.aten.copy_.default
    elif packet is not None:
        for op in (getattr(packet, overload) for overload in packet.overloads()):
            with suppress(RuntimeError):  # an overload of TorchScript
                if op.has_kernel_for_dispatch_key(getattr(torch.DispatchKey, key)):
                    yield op


def _replace_kernel(op: Any, key: str, replacement: Callable[..., Any]) -> None:
    """Make an operator call `replacement` with itself, its former kernel and its arguments."""
    former = torch.library.get_kernel(op, key)
    is_binary = [str(each.type) for each in get_schema(op).arguments[:2]] == ["Tensor"] * 2

    def kernel(keys: Any, *args: Any, **kwargs: Any) -> Any:
        # In `x + 1`, the number reaches Python unwrapped, but kernels take only tensors.
        if is_binary and not all(map(torch.is_tensor, args[:2])):
            wrap = partial(torch.as_tensor, dtype=torch.result_type(*args[:2]), device="cpu")
            args = (*(x if torch.is_tensor(x) else wrap(x) for x in args[:2]), *args[2:])
        return replacement(op, partial(former.call_boxed, keys), *args, **kwargs)

    _KERNELS.impl(op, kernel, key, with_keyset=True)


def _has_values(tensor: Any) -> bool:
    is_integer = isinstance(tensor, Tensor) and not tensor.is_floating_point()
    return is_integer and 0 < tensor.numel() <= _MAX_INTEGERS


def _view_on_host(tensor: Tensor) -> Tensor:
    """Return a CPU tensor in the memory of a GPU tensor that has values, and otherwise zeros."""
    if not tensor.is_cuda:
        return tensor
    if not _has_values(tensor):
        return torch.zeros((), dtype=tensor.dtype, device="cpu").expand(tensor.shape)
    storage = tensor.untyped_storage()
    memory = (ctypes.c_byte * storage.nbytes()).from_address(storage.data_ptr())
    elements = torch.frombuffer(memory, dtype=tensor.dtype, count=len(memory) // tensor.itemsize)
    return elements.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


def _run_on_host(op: Any, args: Any, kwargs: Any) -> Any:
    host_args, host_kwargs = tree_map_only(Tensor, _view_on_host, (args, kwargs))
    if op is torch.ops.aten.histc.default:  # the CPU counts only floats
        host_args = (host_args[0].double(), *host_args[1:])
    return op(*host_args, **host_kwargs)


def _compute_integers(op: Any, kernel: Any, *args: Any, **kwargs: Any) -> Any:
    result = kernel(*args, **kwargs)
    outputs = result if isinstance(result, tuple) else (result,)
    if not any(map(_has_values, outputs)):
        return result
    inputs = filter(torch.is_tensor, tree_leaves((args, kwargs)))
    values: Any = [0] * len(outputs)
    if all(tensor.numel() <= _MAX_INTEGERS for tensor in inputs):
        values = tree_leaves(_run_on_host(op, args, kwargs))
    for output, value in zip(outputs, values, strict=True):
        if _has_values(output):
            _view_on_host(output)[...] = value
    return result


def _compute_on_host(op: Any, _kernel: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operator whose CUDA kernel would read the size of its output from the GPU."""
    return tree_map_only(Tensor, Tensor.cuda, _run_on_host(op, args, kwargs))


def _read_scalar(_op: Any, kernel: Any, tensor: Tensor) -> Any:
    kernel(tensor)  # the host waits for the GPU
    return _view_on_host(tensor).item()


def _copy(_op: Any, kernel: Any, target: Tensor, source: Tensor, *options: Any) -> Any:
    kernel(target, source, *options)
    if _has_values(target) or not target.is_cuda:
        _view_on_host(target).copy_(_view_on_host(source))
    return target


def _skip_large_floats(_op: Any, kernel: Any, *args: Any, **kwargs: Any) -> Any:
    target = args[0]
    if isinstance(target, list):
        return None
    is_skipped = target.is_floating_point() and target.numel() > _MAX_HOST_FLOATS
    return target if is_skipped else kernel(*args, **kwargs)


def _skip_large_gemm(op: Any, kernel: Any, *args: Any, **kwargs: Any) -> Any:
    """Skip a GEMM on the host, where TRL computes its loss if FSDP2 has offloaded the LM head."""
    *_, left, right = filter(torch.is_tensor, args)
    if right.numel() <= _MAX_HOST_FLOATS:
        return kernel(*args, **kwargs)
    if op is torch.ops.aten.addmm_.default:
        return args[0]
    if "out" in kwargs:
        return kwargs["out"]
    return left.new_empty(left.shape[0], right.shape[1])


def _allocate_lazily(_op: Any, kernel: Any, size: list[int], *args: Any, **options: Any) -> Any:
    """Map a large host tensor without reserving RAM, since `malloc` refuses more than there is."""
    num_elements = prod(size)
    if num_elements < (_MIN_MAPPED_ELEMENTS if len(size) == 1 else _MIN_MAPPED_TABLE_ELEMENTS):
        return kernel(size, *args, **options)
    dtype = options.get("dtype") or torch.get_default_dtype()
    memory = mmap.mmap(-1, num_elements * dtype.itemsize, mmap.MAP_PRIVATE | _MAP_NORESERVE)
    flat = torch.frombuffer(memory, dtype=dtype)
    return flat if len(size) == 1 else flat.view(size).detach()
