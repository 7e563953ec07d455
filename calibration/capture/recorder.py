"""Record a module's forward and backward pass as a `ModuleTrace`."""

from __future__ import annotations

import warnings
import weakref
from bisect import bisect_right
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any, Literal

import torch
from torch import nn
from typing_extensions import override

from rehearsal.calibration.backend.private_api.torch_api import (
    get_autograd_node,
    get_buffer_dict,
    get_node_number,
    get_parameter_dict,
    get_schema,
    get_sequence_number,
    get_storage_id,
    run_backward,
    tree_leaves,
    tree_map_only,
)
from rehearsal.calibration.capture.blocks import find_blocks
from rehearsal.calibration.capture.cuda_emulation import CudaEmulationMode
from rehearsal.calibration.capture.errors import CaptureError, DataDependentError
from rehearsal.calibration.capture.shape_only_tensors import (
    ShapeOnly,
    ShapeOnlyMode,
    is_data_dependent,
    is_view,
    iter_tensors,
    to_shape_only,
)
from rehearsal.calibration.capture.trace import (
    ModuleTrace,
    TracedCall,
    TracedOperand,
    TracedParameter,
    TracedStorage,
    TraceSegment,
)
from rehearsal.calibration.capture.user_module import BuildFunction, call_build, compute_loss
from rehearsal.models.captured.file_format import Precision

CaptureDevice = Literal["cuda", "cpu"]
_RECORDED_OPTIONS = frozenset({"is_causal", "stride", "transposed", "groups", "output_mask"})
_RANDOM_OPS = frozenset({"rand", "uniform_"})


def build_without_data(
    build: BuildFunction, batch_size: int, seq_len: int | None = None
) -> tuple[nn.Module, Any]:
    """Call the user's `build` function so that its large tensors have shapes but no data."""
    try:
        with (
            torch.random.fork_rng(devices=[]),
            CudaEmulationMode().activate(),
            ShapeOnlyMode(is_building=True),
        ):
            torch.manual_seed(0)
            return call_build(build, batch_size, seq_len)
    except CaptureError:
        raise
    except Exception as error:
        raise CaptureError(f"build raised {type(error).__name__}: {error}") from error


def record_trace(
    module: nn.Module,
    inputs: Any,
    precision: Precision = "bf16",
    *,
    device: CaptureDevice = "cuda",
    blocks: Collection[str] = (),
) -> ModuleTrace:
    """Trace one forward and backward pass, leaving the module unchanged.

    Args:
        precision: `bf16` and `fp32` convert parameters and inputs; `autocast` runs fp32 parameters
            under bf16 autocast.
        device: Selects the kernels and autocast rules.
        blocks: Class names of the blocks. By default they are detected.

    Raises:
        CaptureError: The module raised, or a shape depends on data.
    """
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    inputs = tree_map_only(torch.Tensor, partial(_convert_input, dtype=dtype), inputs)
    recorder = _TraceRecorder()
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.enter_context(torch.random.fork_rng(devices=[]))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(_parameters_without_data(module, dtype))
        recorder.attach(module, find_blocks(module, blocks), inputs, stack)
        if device == "cuda":
            stack.enter_context(CudaEmulationMode().activate())
        try:
            with recorder:
                with torch.autocast("cpu", enabled=precision == "autocast"):
                    loss, recorder.trace.has_own_loss = compute_loss(module, inputs)
                recorder.backward(loss)
        except DataDependentError as error:
            raise DataDependentError(error.operator, recorder.location) from error
        except Exception as error:
            error_type = "" if isinstance(error, CaptureError) else f"{type(error).__name__}: "
            raise CaptureError(f"{recorder.location}: {error_type}{error}") from error
        return recorder.finish()


def _convert_input(tensor: torch.Tensor, dtype: Any) -> torch.Tensor:
    """Convert an input tensor. Only indices and masks keep their values."""
    dtype = dtype if tensor.is_floating_point() else tensor.dtype
    has_data = not isinstance(tensor, ShapeOnly) and not tensor.is_meta
    if has_data and not tensor.requires_grad and not tensor.is_complex():
        is_integral = not tensor.is_floating_point() or tensor.equal(tensor.round())
        if is_integral:
            return tensor.to("cpu", dtype, copy=True)
    return to_shape_only(tensor, dtype).requires_grad_(tensor.requires_grad)


@contextmanager
def _parameters_without_data(root: nn.Module, dtype: Any) -> Iterator[None]:
    """Temporarily replace parameters and buffers, keeping tied weights tied."""
    replacements: dict[int, torch.Tensor] = {}
    originals = []
    for module in root.modules():
        for tensors in (get_parameter_dict(module), get_buffer_dict(module)):
            originals.append((tensors, dict(tensors)))
            for name, tensor in tensors.items():
                if tensor is not None:
                    if id(tensor) not in replacements:
                        is_parameter = tensors is get_parameter_dict(module)
                        new_tensor = _make_replacement(tensor, dtype, is_parameter=is_parameter)
                        replacements[id(tensor)] = new_tensor
                    tensors[name] = replacements[id(tensor)]
    try:
        yield
    finally:
        for tensors, original in originals:
            tensors.update(original)


def _make_replacement(tensor: torch.Tensor, dtype: Any, *, is_parameter: bool) -> torch.Tensor:
    dtype = dtype if tensor.is_floating_point() else tensor.dtype
    if is_parameter:
        return nn.Parameter(to_shape_only(tensor, dtype), tensor.requires_grad)
    if isinstance(tensor, ShapeOnly) or tensor.is_meta:
        return to_shape_only(tensor, dtype)
    return tensor.detach().to("cpu", dtype, copy=True)


@cache
def _describe_op(op: Any) -> tuple[str, Any, tuple[tuple[int, str], ...], int | None]:
    """Return an operator's name, kind, and the positions of its options and `sparse` flag."""
    name = op.overloadpacket.__name__
    kinds = {
        "view": is_view(op),
        "dynamic": is_data_dependent(op),
        "pointwise": torch.Tag.pointwise in op.tags,
        "reduction": torch.Tag.reduction in op.tags,
    }
    names = [argument.name for argument in get_schema(op).arguments]
    has_options = "conv" in name or "attention" in name
    return (
        name if op.namespace in {"aten", "rehearsal"} else f"{op.namespace}::{name}",
        next((kind for kind, applies in kinds.items() if applies), "other"),
        tuple((i, key) for i, key in enumerate(names) if has_options and key in _RECORDED_OPTIONS),
        names.index("sparse") if "sparse" in names else None,
    )


class _TraceRecorder(ShapeOnlyMode):
    """Records every call, and when each storage is allocated and freed."""

    def __init__(self) -> None:
        super().__init__()
        self.trace = ModuleTrace(segments=[TraceSegment("")])
        self._module_stack: list[tuple[str, str]] = []
        self._block_depth = 0
        self._live_storages: dict[int, tuple[TracedStorage, Any]] = {}
        self._sequence_numbers: list[int] = []  # autograd's sequence numbers, ascending
        self._forward_calls: list[TracedCall] = []  # one per sequence number
        self._current_forward_call: TracedCall | None = None  # set only in backward

    @property
    def location(self) -> str:
        """The running module, for error messages."""
        if self._current_forward_call is not None:
            return f"backward of {self._current_forward_call.module or self.trace.name}"
        path, class_name = self._module_stack[-1] if self._module_stack else ("", self.trace.name)
        return f"{path} ({class_name})" if path else class_name

    def attach(
        self, root: nn.Module, blocks: Collection[str], inputs: Any, stack: ExitStack
    ) -> None:
        """Register the existing tensors, and hooks that last as long as `stack`."""
        self.trace.name = type(root).__name__
        paths: dict[int, list[str]] = {}
        for name, parameter in root.named_parameters(remove_duplicate=False):
            paths.setdefault(id(parameter), []).append(name)
        for name, parameter in root.named_parameters():
            self._track_storage(parameter, -1, "parameter").name = name
            self.trace.parameters[name] = TracedParameter(
                tuple(parameter.shape), parameter.requires_grad, tuple(paths[id(parameter)])
            )
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(partial(self._on_gradient_ready, name))
        for buffer in root.buffers():
            self._track_storage(buffer, -1, "buffer")
        for tensor in iter_tensors(tree_leaves(inputs)):
            self._track_storage(tensor, -1, "input")
        for path, module in root.named_modules():
            enter = partial(self._on_module_enter, path, path in blocks)
            leave = partial(self._on_module_exit, path in blocks)
            stack.enter_context(module.register_forward_pre_hook(enter, prepend=True))
            stack.enter_context(module.register_forward_hook(leave))

    def backward(self, loss: torch.Tensor) -> None:
        """Run the backward pass directly on the autograd engine, keeping CUDA emulation active."""
        gradient = torch.ones_like(loss)
        self.trace.num_forward_calls = len(self.trace.calls)
        self._current_forward_call = self.trace.calls[-1]
        run_backward(
            (loss,), (gradient,), False, False, (), allow_unreachable=True, accumulate_grad=True
        )

    def finish(self) -> ModuleTrace:
        """Return the recorded trace, and stop tracking when tensor storages are freed."""
        self._live_storages.clear()
        return self.trace

    def _on_module_enter(self, path: str, is_block: bool, module: nn.Module, _: Any) -> None:
        if self._current_forward_call is None:
            self._module_stack.append((path, type(module).__name__))
            if is_block:
                if not self._block_depth:
                    self.trace.segments.append(TraceSegment(path))
                self._block_depth += 1

    def _on_module_exit(self, is_block: bool, *_: Any) -> None:
        if self._current_forward_call is None:
            self._module_stack.pop()
            if is_block:
                self._block_depth -= 1
                if not self._block_depth:
                    self.trace.segments.append(TraceSegment(""))

    def _on_gradient_ready(self, name: str, parameter: nn.Parameter) -> None:
        self.trace.gradient_ready_at[name] = len(self.trace.calls)
        gradient = self._track_storage(parameter.grad, len(self.trace.calls) - 1)
        gradient.origin = "gradient"
        gradient.name = name

    def _track_storage(
        self, tensor: torch.Tensor, allocated_at: int, origin: Any = "call"
    ) -> TracedStorage:
        untyped_storage = tensor.untyped_storage()
        # Views have distinct tensor objects but share the storage's C++ object.
        storage_id = get_storage_id(untyped_storage)
        if storage_id not in self._live_storages:
            shape = tuple(tensor.shape)
            dtype = _dtype_name(tensor.dtype)
            storage = TracedStorage(
                shape, dtype, untyped_storage.nbytes(), allocated_at, origin=origin
            )
            self.trace.storages.append(storage)
            finalizer = weakref.ref(untyped_storage, partial(self._on_storage_freed, storage_id))
            self._live_storages[storage_id] = storage, finalizer
        return self._live_storages[storage_id][0]

    def _on_storage_freed(self, key: int, _: Any) -> None:
        self._live_storages.pop(key)[0].freed_at = len(self.trace.calls)

    def _operands(self, values: Any) -> tuple[TracedOperand, ...]:
        allocated_at = len(self.trace.calls)
        return tuple(
            TracedOperand(
                self._track_storage(tensor, allocated_at),
                tuple(tensor.shape),
                _dtype_name(tensor.dtype),
                _broadcast_dims(tensor.stride()),
                tensor.requires_grad,
                tensor.stride(),
            )
            for tensor in iter_tensors(values)
        )

    @override
    def run(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operator and record it."""
        name, kind, options, sparse_position = _describe_op(op)
        is_sparse = (
            sparse_position is not None and sparse_position < len(args) and args[sparse_position]
        )
        if is_sparse and args[0].requires_grad:
            raise CaptureError("sparse gradients are not supported; set sparse=False")
        result = super().run(op, args, kwargs)
        if name in _RANDOM_OPS and not isinstance(result, ShapeOnly) and result.numel() == 1:
            result.fill_(1.0)  # LayerDrop then keeps every layer
        sequence_number = get_sequence_number() - 1
        is_new_node = not self._sequence_numbers or sequence_number > self._sequence_numbers[-1]
        # A view is recorded only if it creates an autograd node that backward calls can refer to.
        if kind == "view" and (self._current_forward_call is not None or not is_new_node):
            return result
        forward_call = self._find_forward_call()
        module_path = self._module_stack[-1][0] if self._module_stack else ""
        call = TracedCall(
            name,
            self._operands((args, [*kwargs.values()])),
            self._operands(result),
            forward_call.module if forward_call else module_path,
            forward_call.segment if forward_call else len(self.trace.segments) - 1,
            forward_call,
            kind,
            {key: args[position] for position, key in options if position < len(args)},
        )
        self.trace.calls.append(call)
        # A cast of a parameter inherits its name, so GEMMs under autocast still find their weight.
        if name == "_to_copy" and call.inputs[0].storage.origin == "parameter":
            call.outputs[0].storage.name = call.inputs[0].storage.name
        # Grad mode is on during backward only while a checkpoint recomputes its forward pass.
        if forward_call is not None and torch.is_grad_enabled():
            self.trace.recomputes = True
        if forward_call is None and is_new_node:
            self._sequence_numbers.append(sequence_number)
            self._forward_calls.append(call)
        return result

    def _find_forward_call(self) -> TracedCall | None:
        """Return the forward call whose backward is running; None in forward."""
        node = self._current_forward_call and get_autograd_node()
        # AccumulateGrad and the nodes of a reentrant checkpoint are newer than all.
        if node and get_node_number(node) <= self._sequence_numbers[-1]:
            position = bisect_right(self._sequence_numbers, get_node_number(node)) - 1
            self._current_forward_call = self._forward_calls[position]
        return self._current_forward_call


def _dtype_name(dtype: Any) -> str:
    return str(dtype).removeprefix("torch.")


def _broadcast_dims(stride: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(dim for dim, dim_stride in enumerate(stride) if not dim_stride)
