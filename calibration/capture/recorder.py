"""Records a module's forward and backward pass as a `Trace`."""

# ruff: noqa: SLF001 - PyTorch has no public names for these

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
from torch.utils._pytree import tree_leaves, tree_map_only
from typing_extensions import override

from rehearsal.calibration.capture.blocks import find_blocks
from rehearsal.calibration.capture.cuda_rules import CudaRules
from rehearsal.calibration.capture.errors import CaptureError, DataDependentError
from rehearsal.calibration.capture.job import Build, built, loss_of
from rehearsal.calibration.capture.shapes import (
    ShapeOnly,
    Shapes,
    is_view,
    reads_values,
    shape_only,
    tensors_in,
)
from rehearsal.calibration.capture.trace import Call, Operand, Parameter, Segment, Storage, Trace
from rehearsal.models.captured.file import Precision

Device = Literal["cuda", "cpu"]
_OPTIONS = frozenset({"is_causal", "stride", "transposed", "groups", "output_mask"})
_RANDOM = frozenset({"rand", "uniform_"})


def build_without_data(
    build: Build, batch_size: int, length: int | None = None
) -> tuple[nn.Module, Any]:
    """Call `build` so that its large tensors take no memory."""
    try:
        with torch.random.fork_rng(devices=[]), CudaRules().applied(), Shapes(is_building=True):
            torch.manual_seed(0)
            return built(build, batch_size, length)
    except CaptureError:
        raise
    except Exception as error:
        raise CaptureError(f"build raised {type(error).__name__}: {error}") from error


def record(
    module: nn.Module,
    inputs: Any,
    precision: Precision = "bf16",
    *,
    device: Device = "cuda",
    blocks: Collection[str] = (),
) -> Trace:
    """Trace one training pass. The module is left as it was.

    Args:
        module: with or without data.
        inputs: tuple or dict of its arguments.
        precision: `bf16` and `fp32` convert parameters and inputs; `autocast` runs
            fp32 parameters under bf16 autocast.
        device: whose kernels and autocast rules apply.
        blocks: class names of the blocks; default: found by structure.

    Raises:
        CaptureError: the module raised, or a shape depends on data.
    """
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    inputs = tree_map_only(torch.Tensor, partial(_example, dtype=dtype), inputs)
    recorder = _Recorder()
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.enter_context(torch.random.fork_rng(devices=[]))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(_without_data(module, dtype))
        recorder.watch(module, find_blocks(module, blocks), inputs, stack)
        if device == "cuda":
            stack.enter_context(CudaRules().applied())
        try:
            with recorder:
                with torch.autocast("cpu", enabled=precision == "autocast"):
                    loss, recorder.trace.has_own_loss = loss_of(module, inputs)
                recorder.backward(loss)
        except DataDependentError as error:
            raise DataDependentError(error.operator, recorder.place) from error
        except Exception as error:
            kind = "" if isinstance(error, CaptureError) else f"{type(error).__name__}: "
            raise CaptureError(f"{recorder.place}: {kind}{error}") from error
        return recorder.finish()


def _example(tensor: torch.Tensor, dtype: Any) -> torch.Tensor:
    """An input. Only indices and masks keep their values."""
    dtype = dtype if tensor.is_floating_point() else tensor.dtype
    has_data = not isinstance(tensor, ShapeOnly) and not tensor.is_meta
    if has_data and not tensor.requires_grad and not tensor.is_complex():
        is_whole = not tensor.is_floating_point() or tensor.equal(tensor.round())
        if is_whole:
            return tensor.to("cpu", dtype, copy=True)
    return shape_only(tensor, dtype).requires_grad_(tensor.requires_grad)


@contextmanager
def _without_data(root: nn.Module, dtype: Any) -> Iterator[None]:
    """Replace parameters and buffers by twins, which keeps tied weights tied."""
    twins: dict[int, torch.Tensor] = {}
    originals = []
    for module in root.modules():
        for table in (module._parameters, module._buffers):
            originals.append((table, dict(table)))
            for name, old in table.items():
                if old is not None:
                    if id(old) not in twins:
                        is_parameter = table is module._parameters
                        twins[id(old)] = _twin(old, dtype, is_parameter=is_parameter)
                    table[name] = twins[id(old)]
    try:
        yield
    finally:
        for table, original in originals:
            table.update(original)


def _twin(old: torch.Tensor, dtype: Any, *, is_parameter: bool) -> torch.Tensor:
    dtype = dtype if old.is_floating_point() else old.dtype
    if is_parameter:
        return nn.Parameter(shape_only(old, dtype), old.requires_grad)
    if isinstance(old, ShapeOnly) or old.is_meta:
        return shape_only(old, dtype)
    return old.detach().to("cpu", dtype, copy=True)


@cache
def _described(op: Any) -> tuple[str, Any, tuple[tuple[int, str], ...]]:
    """An operator's name and kind, and the positions of the options to keep."""
    name = op.overloadpacket.__name__
    kinds = {
        "view": is_view(op),
        "dynamic": reads_values(op),
        "pointwise": torch.Tag.pointwise in op.tags,
        "reduction": torch.Tag.reduction in op.tags,
    }
    arguments = enumerate(each.name for each in op._schema.arguments)
    has_options = "conv" in name or "attention" in name
    return (
        name if op.namespace in {"aten", "rehearsal"} else f"{op.namespace}::{name}",
        next((kind for kind, holds in kinds.items() if holds), "other"),
        tuple(each for each in arguments if has_options and each[1] in _OPTIONS),
    )


class _Recorder(Shapes):
    """Notes every call, and when each storage is allocated and freed."""

    def __init__(self) -> None:
        super().__init__()
        self.trace = Trace(segments=[Segment("")])
        self._modules: list[tuple[str, str]] = []
        self._depth = 0  # of nested blocks
        self._live: dict[int, tuple[Storage, Any]] = {}
        self._nodes: list[int] = []  # autograd's sequence numbers, ascending
        self._owners: list[Call] = []  # the forward call of each
        self._owner: Call | None = None  # of the node that is running

    @property
    def place(self) -> str:
        """The module that is running."""
        if self._owner is not None:
            return f"backward of {self._owner.module or self.trace.name}"
        path, kind = self._modules[-1] if self._modules else ("", self.trace.name)
        return f"{path} ({kind})" if path else kind

    def watch(
        self, root: nn.Module, blocks: Collection[str], inputs: Any, stack: ExitStack
    ) -> None:
        """Register the tensors that exist, and hooks that last as long as `stack`."""
        self.trace.name = type(root).__name__
        paths: dict[int, list[str]] = {}
        for name, parameter in root.named_parameters(remove_duplicate=False):
            paths.setdefault(id(parameter), []).append(name)
        for name, parameter in root.named_parameters():
            self._storage(parameter, -1, "parameter").name = name
            self.trace.parameters[name] = Parameter(
                tuple(parameter.shape), parameter.requires_grad, tuple(paths[id(parameter)])
            )
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(partial(self._ready, name))
        for buffer in root.buffers():
            self._storage(buffer, -1, "buffer")
        for tensor in tensors_in(tree_leaves(inputs)):
            self._storage(tensor, -1, "input")
        for path, module in root.named_modules():
            enter = partial(self._enter, path, path in blocks)
            leave = partial(self._leave, path in blocks)
            stack.enter_context(module.register_forward_pre_hook(enter, prepend=True))
            stack.enter_context(module.register_forward_hook(leave))

    def backward(self, loss: torch.Tensor) -> None:
        """Run backward; `Tensor.backward` would leave `CudaRules` for recomputation."""
        gradient = torch.ones_like(loss)
        self.trace.num_forward = len(self.trace.calls)
        self._owner = self.trace.calls[-1]
        torch.autograd.graph._engine_run_backward(
            (loss,), (gradient,), False, False, (), allow_unreachable=True, accumulate_grad=True
        )

    def finish(self) -> Trace:
        """The trace; what is freed from now on is not noted."""
        self._live.clear()
        return self.trace

    def _enter(self, path: str, is_block: bool, module: nn.Module, _: Any) -> None:
        if self._owner is None:
            self._modules.append((path, type(module).__name__))
            if is_block and not self._depth:
                self.trace.segments.append(Segment(path))
            self._depth += is_block

    def _leave(self, is_block: bool, *_: Any) -> None:
        if self._owner is None:
            self._modules.pop()
            self._depth -= is_block
            if is_block and not self._depth:
                self.trace.segments.append(Segment(""))

    def _ready(self, name: str, parameter: nn.Parameter) -> None:
        self.trace.ready[name] = len(self.trace.calls)
        gradient = self._storage(parameter.grad, len(self.trace.calls) - 1)
        gradient.origin, gradient.name = "gradient", name

    def _storage(self, tensor: torch.Tensor, born: int, origin: Any = "call") -> Storage:
        memory = tensor.untyped_storage()
        key = memory._cdata
        if key not in self._live:
            shape, dtype = tuple(tensor.shape), _dtype_name(tensor.dtype)
            storage = Storage(shape, dtype, memory.nbytes(), born, origin=origin)
            self.trace.storages.append(storage)
            self._live[key] = storage, weakref.ref(memory, partial(self._free, key))
        return self._live[key][0]

    def _free(self, key: int, _: Any) -> None:
        self._live.pop(key)[0].died = len(self.trace.calls)

    def _operands(self, values: Any) -> tuple[Operand, ...]:
        born = len(self.trace.calls)
        return tuple(
            Operand(
                self._storage(tensor, born),
                tuple(tensor.shape),
                _dtype_name(tensor.dtype),
                _repeated(tensor.stride()),
                tensor.requires_grad,
            )
            for tensor in tensors_in(values)
        )

    @override
    def run(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operator and note it."""
        if _has_sparse_gradient(op, args):
            raise CaptureError("sparse gradients are not supported; set sparse=False")
        result = super().run(op, args, kwargs)
        name, kind, options = _described(op)
        if name in _RANDOM and not isinstance(result, ShapeOnly) and result.numel() == 1:
            result.fill_(1.0)  # LayerDrop then keeps every layer
        node = torch.autograd._get_sequence_nr() - 1
        is_new_node = not self._nodes or node > self._nodes[-1]
        if kind == "view" and (self._owner is not None or not is_new_node):
            return result
        owner = self._running_node()
        call = Call(
            name,
            self._operands((args, [*kwargs.values()])),
            self._operands(result),
            owner.module if owner else self._modules[-1][0] if self._modules else "",
            owner.segment if owner else len(self.trace.segments) - 1,
            owner,
            kind,
            {key: args[place] for place, key in options if place < len(args)},
        )
        self.trace.calls.append(call)
        if name == "_to_copy" and call.inputs[0].storage.origin == "parameter":
            call.outputs[0].storage.name = call.inputs[0].storage.name
        if owner is not None and torch.is_grad_enabled():
            self.trace.recomputes = True
        if owner is None and is_new_node:
            self._nodes.append(node)
            self._owners.append(call)
        return result

    def _running_node(self) -> Call | None:
        """The forward call whose backward is running; None in forward."""
        node = self._owner and torch._C._current_autograd_node()
        # AccumulateGrad and the nodes of a reentrant checkpoint are newer than all.
        if node and node._sequence_nr() <= self._nodes[-1]:
            self._owner = self._owners[bisect_right(self._nodes, node._sequence_nr()) - 1]
        return self._owner


def _has_sparse_gradient(op: Any, args: Any) -> bool:
    position = _sparse_position(op)
    is_trained = position is not None and args[0].requires_grad
    return bool(is_trained and position < len(args) and args[position])  # type: ignore[operator]


@cache
def _sparse_position(op: Any) -> int | None:
    names = [each.name for each in op._schema.arguments]
    return names.index("sparse") if "sparse" in names else None


@cache
def _dtype_name(dtype: Any) -> str:
    return str(dtype).removeprefix("torch.")


@cache
def _repeated(stride: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(place for place, step in enumerate(stride) if not step)
