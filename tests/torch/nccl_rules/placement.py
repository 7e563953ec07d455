"""Tracks whether each CPU tensor would be in host or in GPU memory.

The mark is kept on the storage, so views share it. Our code marks a tensor by creating
or moving it, and operators pass marks on. What torch allocates internally stays
unmarked and is compatible with both.
"""

import sys
import threading
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from unittest import mock

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode, redispatch_function
from torch.utils._python_dispatch import TorchDispatchMode

GPU = "cpu:0"
HOST, DEVICE = "host", "device"

_TESTS = str(Path(__file__).parents[1])
_CHECK = str(Path(__file__).parent)
_TORCH = str(Path(torch.__file__).parent)
_MAY_MIX = {"aten.copy_", "aten._foreach_copy_"}
# A GPU tensor takes indices from the host, but not the other way round.
_INDEXING = {"aten.index", "aten.index_put", "aten.index_put_", "aten._index_put_impl_"}
_BACKWARD = {Tensor.backward, torch.autograd.backward, torch.autograd.grad}


def leaves(values):
    """Items of nested containers; several times faster than torch's `tree_leaves`."""
    if isinstance(values, dict):
        values = list(values.values())
    if not isinstance(values, list | tuple):
        return [values]
    return [leaf for value in values for leaf in leaves(value)]


def tensors_in(values):
    """Tensors with real storage; of a DTensor, the local one."""
    found = (
        value._local_tensor if isinstance(value, DTensor) else value for value in leaves(values)
    )
    return [
        tensor
        for tensor in found
        if type(tensor) in (Tensor, torch.nn.Parameter)
        and not tensor.is_meta
        and tensor.layout == torch.strided
    ]


def place_of(values):
    """DEVICE if any tensor is on the GPU, else HOST if any is on the host, or None."""
    with torch._C.DisableTorchFunction():
        places = {_mark_of(tensor) for tensor in tensors_in(values)}
    return next((place for place in (DEVICE, HOST) if place in places), None)


def source_line():
    """The innermost line of our own code on the stack."""
    frame = sys._getframe(1)
    while frame and (not _is_ours(frame) or frame.f_code.co_name.startswith("__torch")):
        frame = frame.f_back
    if frame is None:
        return "torch"
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def _is_ours(frame):
    path = frame.f_code.co_filename
    is_test = path.startswith(_TESTS) and not path.startswith(_CHECK)
    return is_test or ("/calibration/" in path and not path.startswith(_TORCH))


def _mark_of(tensor):
    return getattr(tensor.untyped_storage(), "place", None)


def _marked(values, place):
    for tensor in tensors_in(values):
        tensor.untyped_storage().place = place
    return values


def _named(device):
    """The place that a `device=` argument means; None for `meta`."""
    device = torch.device(device or "cpu")
    if device.type != "cpu":
        return None
    return HOST if device.index is None else DEVICE


class _Calls(TorchFunctionMode):
    """Marks what our code creates or moves, which the dispatcher cannot tell."""

    def __init__(self, violations):
        super().__init__()
        self.violations = violations

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func in _BACKWARD:
            with self:  # else custom backward functions would run outside this mode
                return redispatch_function(func, types, args, kwargs)
        if not _is_ours(sys._getframe(1)):
            return func(*args, **kwargs)
        if func in (Tensor.to, Tensor.cpu) and tensors_in(args[0]):
            return self._moved(func, args, kwargs)
        result = func(*args, **kwargs)
        if isinstance(result, torch.device) and result.type == "cpu":
            return result if place_of(args) == HOST else torch.device(GPU)
        if func is Tensor.numpy and place_of(args) == DEVICE:
            self.violations.add(f"{source_line()}: numpy() of a GPU tensor")
        if func is torch.nn.functional.scaled_dot_product_attention:
            # The CPU kernel converts the mask first, which hides its origin.
            _refuse_mixed("attention", tensors_in((args, kwargs)), self.violations)
        has_inputs = any(isinstance(x, Tensor) for x in leaves((args, kwargs)))
        if not has_inputs and isinstance(result, Tensor):
            return _marked(result, _named(kwargs.get("device")))
        return result

    def _moved(self, func, args, kwargs):
        """`to` and `cpu`, which copy if and only if they would with a GPU."""
        tensor, *rest = args
        given = [*rest[:1], kwargs.get("device")] if func is Tensor.to else ["cpu"]
        devices = [x for x in given if isinstance(x, str | torch.device)]
        target = _named(devices[0]) if devices else place_of(given)
        result = func(*args, **kwargs)
        if target is None:
            return result
        if target == place_of(tensor):
            is_same = result.dtype == tensor.dtype and not kwargs.get("copy")
            return tensor if is_same else result
        return _marked(result.clone() if result is tensor else result, target)


def _refuse_mixed(name, tensors, violations):
    """Only zero-dimensional host tensors may meet GPU tensors."""
    is_on_host = any(_mark_of(each) == HOST and each.dim() for each in tensors)
    if is_on_host and any(_mark_of(each) == DEVICE for each in tensors):
        violations.add(f"{source_line()}: {name} mixes host and GPU tensors")


class _Operators(TorchDispatchMode):
    """Passes marks from inputs to outputs, and reports operators that mix them."""

    def __init__(self, violations, on_collective):
        super().__init__()
        self.violations, self.on_collective = violations, on_collective

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented  # it returns here with local tensors
        with torch._C.DisableTorchFunction():
            return self._run(func, args, kwargs or {})

    def _run(self, func, args, kwargs):
        name, inputs = str(func._overloadpacket), tensors_in((args, kwargs))
        marks = {_mark_of(tensor) for tensor in inputs}
        if name.startswith(("c10d.", "_c10d_functional.")):
            names = (argument.name for argument in func._schema.arguments)
            self.on_collective(name, dict(zip(names, args, strict=False)) | kwargs)
        is_indexed = name in _INDEXING and place_of(args[0]) != HOST
        if name not in _MAY_MIX and not is_indexed:
            _refuse_mixed(name, inputs, self.violations)
        result = func(*args, **kwargs)
        if DEVICE in marks or _named(kwargs.get("device")) == DEVICE:
            place = DEVICE
        elif marks == {HOST}:
            place = HOST
        else:
            return result
        # A result that aliases an input keeps that input's mark, or its lack of one.
        aliased = {tensor.untyped_storage()._cdata for tensor in inputs}
        for tensor in tensors_in(result):
            if tensor.untyped_storage()._cdata not in aliased:
                _marked(tensor, place)
        return result


@contextmanager
def tracked(violations, on_collective):
    """Track placement in this thread and in those it starts."""
    import_module("torch.distributed.optim")  # TorchScript cannot compile the patches
    from_numpy, run = torch.from_numpy, threading.Thread.run

    @contextmanager
    def modes():
        with _Calls(violations), _Operators(violations, on_collective):
            yield

    patches = (
        (torch, "from_numpy", lambda array: _marked(from_numpy(array), HOST)),
        (threading.Thread, "run", modes()(run)),
        # On CUDA, optimizers default to foreach kernels, which take one tensor type.
        (
            sys.modules["torch.optim.optimizer"],
            "_get_foreach_kernels_supported_devices",
            lambda: ["cpu"],
        ),
    )
    with ExitStack() as stack:
        for patch in patches:
            stack.enter_context(mock.patch.object(*patch))
        stack.enter_context(modes())
        yield
