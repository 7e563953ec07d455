"""Track whether each CPU tensor would be in host or in GPU memory.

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
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from tests.paths import TESTS_DIR

GPU = "cpu:0"
HOST, DEVICE = "host", "device"

_TESTS_DIR = str(TESTS_DIR)
_CHECKER_DIR = str(Path(__file__).parent)
_TORCH_DIR = str(Path(torch.__file__).parent)
_CROSS_DEVICE_OPS = {"aten.copy_", "aten._foreach_copy_"}
# A GPU tensor takes indices from the host, but not the other way round.
_INDEXING_OPS = {"aten.index", "aten.index_put", "aten.index_put_", "aten._index_put_impl_"}
_SEQUENCE_TYPES, _PLAIN_TYPES = (list, tuple), (Tensor, torch.nn.Parameter)
_BACKWARD_FUNCTIONS = {Tensor.backward, torch.autograd.backward, torch.autograd.grad}


def _collect_tensors(values, tensors):
    """Append the tensors in nested containers, many times faster than torch's `tree_leaves`."""
    for value in values:
        if isinstance(value, _SEQUENCE_TYPES):
            _collect_tensors(value, tensors)
        elif isinstance(value, dict):
            _collect_tensors(value.values(), tensors)
        elif isinstance(value, Tensor):
            tensors.append(value._local_tensor if type(value) is DTensor else value)
    return tensors


def tensors_in(values):
    """Return the tensors with real storage; for a DTensor, its local tensor."""
    return [
        tensor
        for tensor in _collect_tensors((values,), [])
        if type(tensor) in _PLAIN_TYPES and not tensor.is_meta and tensor.layout == torch.strided
    ]


def get_placement(values):
    """Return DEVICE if any tensor would be on the GPU, HOST if any on the CPU, else None."""
    with torch._C.DisableTorchFunction():
        placements = {_get_mark(tensor) for tensor in tensors_in(values)}
    return next((placement for placement in (DEVICE, HOST) if placement in placements), None)


def source_line():
    """Return the innermost line of our own code on the stack."""
    frame = sys._getframe(1)
    while frame and (not _is_project_frame(frame) or frame.f_code.co_name.startswith("__torch")):
        frame = frame.f_back
    if frame is None:
        return "torch"
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def _is_project_frame(frame):
    path = frame.f_code.co_filename
    is_test = path.startswith(_TESTS_DIR) and not path.startswith(_CHECKER_DIR)
    return is_test or ("/calibration/" in path and not path.startswith(_TORCH_DIR))


def _get_mark(tensor):
    return getattr(tensor.untyped_storage(), "place", None)


def _set_mark(values, placement):
    for tensor in tensors_in(values):
        tensor.untyped_storage().place = placement
    return values


def _device_placement(device):
    """Return the placement that a `device=` argument means; None for `meta`."""
    device = torch.device(device or "cpu")
    if device.type != "cpu":
        return None
    return HOST if device.index is None else DEVICE


class _MarkingFunctionMode(TorchFunctionMode):
    """Labels the tensors that our code creates or moves as being in host or GPU memory."""

    def __init__(self, violations):
        super().__init__()
        self.violations = violations

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func in _BACKWARD_FUNCTIONS:
            with self:  # else custom backward functions would run outside this mode
                return torch.overrides.redispatch_function(func, types, args, kwargs)
        if not _is_project_frame(sys._getframe(1)):
            return func(*args, **kwargs)
        if func in (Tensor.to, Tensor.cpu) and tensors_in(args[0]):
            return self._emulate_move(func, args, kwargs)
        result = func(*args, **kwargs)
        if isinstance(result, torch.device) and result.type == "cpu":
            return result if get_placement(args) == HOST else torch.device(GPU)
        if func is Tensor.numpy and get_placement(args) == DEVICE:
            self.violations.add(f"{source_line()}: numpy() of a GPU tensor")
        if func is torch.nn.functional.scaled_dot_product_attention:
            # The CPU kernel converts the mask first, which hides its origin.
            _check_same_device("attention", tensors_in((args, kwargs)), self.violations)
        if isinstance(result, Tensor) and not _collect_tensors((args, kwargs), []):
            return _set_mark(result, _device_placement(kwargs.get("device")))
        return result

    def _emulate_move(self, func, args, kwargs):
        """Run `to` or `cpu`, copying if and only if it would with a GPU."""
        tensor, *rest = args
        target_args = [*rest[:1], kwargs.get("device")] if func is Tensor.to else ["cpu"]
        devices = [argument for argument in target_args if isinstance(argument, str | torch.device)]
        target = _device_placement(devices[0]) if devices else get_placement(target_args)
        result = func(*args, **kwargs)
        if target is None:
            return result
        if target == get_placement(tensor):
            is_noop = result.dtype == tensor.dtype and not kwargs.get("copy")
            return tensor if is_noop else result
        return _set_mark(result.clone() if result is tensor else result, target)


def _check_same_device(name, tensors, violations):
    """Report host tensors that meet GPU tensors, unless they are zero-dimensional."""
    is_on_host = any(_get_mark(tensor) == HOST and tensor.dim() for tensor in tensors)
    if is_on_host and any(_get_mark(tensor) == DEVICE for tensor in tensors):
        violations.add(f"{source_line()}: {name} mixes host and GPU tensors")


class _PropagationDispatchMode(TorchDispatchMode):
    """Passes host/GPU labels from an op's inputs to its outputs; reports ops that mix them."""

    def __init__(self, violations, on_collective):
        super().__init__()
        self.violations, self.on_collective = violations, on_collective

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # nothing is compiled, and torch's guard against that slows every op

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if any(issubclass(tensor_type, DTensor) for tensor_type in types):
            return NotImplemented  # DTensor redispatches on the local tensors
        with torch._C.DisableTorchFunction():
            return self._run(func, args, kwargs or {})

    def _run(self, func, args, kwargs):
        name, inputs = str(func._overloadpacket), tensors_in((args, kwargs))
        marks = {_get_mark(tensor) for tensor in inputs}
        if name.startswith(("c10d.", "_c10d_functional.")):
            names = (argument.name for argument in func._schema.arguments)
            self.on_collective(name, dict(zip(names, args, strict=False)) | kwargs)
        is_indexed = name in _INDEXING_OPS and get_placement(args[0]) != HOST
        if HOST in marks and name not in _CROSS_DEVICE_OPS and not is_indexed:
            _check_same_device(name, inputs, self.violations)
        result = func(*args, **kwargs)
        if DEVICE in marks or _device_placement(kwargs.get("device")) == DEVICE:
            placement = DEVICE
        elif marks == {HOST}:
            placement = HOST
        else:
            return result
        # A result that aliases an input keeps that input's mark, or its lack of one.
        input_storages = {tensor.untyped_storage()._cdata for tensor in inputs}
        for tensor in tensors_in(result):
            if tensor.untyped_storage()._cdata not in input_storages:
                tensor.untyped_storage().place = placement
        return result


@contextmanager
def track_placement(violations, on_collective):
    """Track which tensors would be on the host or the GPU, in this and in new threads."""
    import_module("torch.distributed.optim")  # TorchScript cannot compile the patches
    from_numpy, thread_run = torch.from_numpy, threading.Thread.run

    @contextmanager
    def modes():
        with _MarkingFunctionMode(violations), _PropagationDispatchMode(violations, on_collective):
            yield

    patches = (
        (torch, "from_numpy", lambda array: _set_mark(from_numpy(array), HOST)),
        (threading.Thread, "run", modes()(thread_run)),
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
