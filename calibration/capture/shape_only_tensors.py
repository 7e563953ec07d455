"""CPU tensors that have shapes and no data, and the mode that computes with them.

Small tensors that depend on no parameter keep their values: token ids, masks and
position indices. Model code therefore takes the branches that it takes in a real run,
which it does not under `FakeTensorMode`, where transformers builds a dense mask. Output
shapes come from PyTorch's meta kernels, once per distinct call.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

import torch
from typing_extensions import override

from rehearsal.calibration.backend.private_api.torch_api import (
    GROUPED_MM_OP,
    ITEM_OP,
    UNSAFE_VIEW_OP,
    DisableTorchDispatch,
    DisableTorchFunction,
    TorchDispatchMode,
    disabled_torch_function,
    get_schema,
    make_subclass,
    make_wrapper_subclass,
    tree_map_only,
)
from rehearsal.calibration.capture.errors import CaptureError, DataDependentError

aten = torch.ops.aten
_CHANNELS_LAST_BY_DIM = {4: torch.channels_last, 5: torch.channels_last_3d}
_MAX_FLOAT_ELEMENTS = 2**16
_MAX_INT_ELEMENTS = 2**24
"""Elements of the largest tensors whose values are computed."""
_MAX_MASK_SIZE = 512
"""Sequence length of the largest attention mask whose values are computed."""
_LAYOUT_CACHE: dict[tuple[Any, ...], Any] = {}


class ShapeOnly(torch.Tensor):
    """A CPU tensor whose storage has a size and no memory."""

    __torch_function__ = disabled_torch_function

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Compute shapes even outside a `ShapeOnlyMode`."""
        return ShapeOnlyMode().run(op, args, kwargs or {})

    @override
    def __repr__(self) -> str:
        """Show the shape and dtype."""
        return f"ShapeOnly({list(self.shape)}, {self.dtype})"

    def tolist(self) -> NoReturn:
        """Raise `DataDependentError`, because there are no values."""
        raise DataDependentError("tolist")

    def numpy(self, **_: Any) -> NoReturn:
        """Raise `DataDependentError`, because there are no values."""
        raise DataDependentError("numpy")


class _TensorLayout(NamedTuple):
    """The tensor metadata that a meta kernel reads."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: Any

    def empty(self) -> ShapeOnly:
        tensor: ShapeOnly = make_wrapper_subclass(
            ShapeOnly, self.shape, strides=self.stride, dtype=self.dtype, device="cpu"
        )
        return tensor


def to_shape_only(tensor: torch.Tensor, dtype: Any = None) -> ShapeOnly:
    """Return a dense tensor of the same shape and memory format, without data."""
    memory_format = _select_memory_format(tensor)
    with DisableTorchDispatch():
        meta_tensor = torch.empty(tensor.shape, device="meta", memory_format=memory_format)
    return _TensorLayout(meta_tensor.shape, meta_tensor.stride(), dtype or tensor.dtype).empty()


def _select_memory_format(*tensors: torch.Tensor) -> torch.memory_format:
    """Return channels-last if any of the tensors is, as cuDNN does for a convolution's output."""
    for tensor in tensors:
        if tensor.dim() in _CHANNELS_LAST_BY_DIM and tensor.stride(1) == 1 < tensor.stride(-1):
            return _CHANNELS_LAST_BY_DIM[tensor.dim()]
    return torch.contiguous_format


def iter_tensors(values: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors among an operator's arguments or results."""
    if isinstance(values, torch.Tensor):
        yield values
    elif isinstance(values, list | tuple):
        for value in values:
            if isinstance(value, torch.Tensor):
                yield value
            elif isinstance(value, list | tuple):
                yield from iter_tensors(value)


def is_view(op: Any) -> bool:
    """Return whether an operator only changes metadata and launches no kernel."""
    return bool(
        op.is_view
        or torch.Tag.inplace_view in op.tags
        or op in {UNSAFE_VIEW_OP, aten.unsafe_split.Tensor}
    )


def is_data_dependent(op: Any) -> bool:
    """Return whether an operator's output shape or scalar result depends on data."""
    tags = (torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output)
    return any(tag in op.tags for tag in tags)


class ShapeOnlyMode(TorchDispatchMode):
    """Computes output shapes, and also values if the tensors are small and known.

    With `is_building`, set while the module is constructed, `.item()` of an unknown value returns
    0.
    """

    def __init__(self, *, is_building: bool = False) -> None:
        super().__init__()
        self._is_building = is_building
        self._overwritten: WeakSet[Any] = WeakSet()

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Intercept a PyTorch operator and compute its result, or only its shapes, in `run`."""
        with DisableTorchFunction():
            return self.run(op, args, kwargs or {})

    def run(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operator: on real values if they are small and known, else on shapes only."""
        inputs = [*iter_tensors(args), *iter_tensors([*kwargs.values()])]
        if is_view(op):
            return _run_view_op(op, args, kwargs)
        # The stand-ins for fused kernels have no CPU implementation.
        has_values = op.namespace != "rehearsal" and all(map(self._has_values, inputs))
        if is_data_dependent(op):
            if has_values:
                return op(*args, **kwargs)
            if op is ITEM_OP and self._is_building:
                return torch.zeros((), dtype=inputs[0].dtype).item()
            if op is aten.index.Tensor:
                args = (args[0], self._masks_to_indices(args[1]))
        try:
            layouts = _result_layouts(op, args, kwargs, inputs)
        except (NotImplementedError, RuntimeError) as error:
            if has_values:
                return op(*args, **kwargs)
            _raise_shape_error(op, error)
        if has_values and _is_small(layouts):
            return op(*args, **kwargs)
        return self._allocate_outputs(layouts, inputs)

    def _has_values(self, tensor: torch.Tensor) -> bool:
        if isinstance(tensor, ShapeOnly) or tensor.is_meta:
            return False
        overwritten = self._overwritten
        return not overwritten or tensor.untyped_storage() not in overwritten

    def _masks_to_indices(self, indices: list[Any]) -> list[Any]:
        """Replace known boolean masks by the indices of their true elements."""
        integer_indices: list[Any] = []
        for index in indices:
            if index is None or index.dtype not in {torch.bool, torch.uint8}:
                integer_indices.append(index)
            elif self._has_values(index):
                integer_indices += index.nonzero().unbind(1)
            else:
                raise DataDependentError("indexing with a boolean mask")
        return integer_indices

    def _allocate_outputs(self, layouts: Any, inputs: list[torch.Tensor]) -> Any:
        if isinstance(layouts, _TensorLayout):
            return layouts.empty()
        if isinstance(layouts, _InPlaceResult):
            mutated = inputs[layouts.position]
            if not isinstance(mutated, ShapeOnly):
                # The write was skipped, so the values of this real tensor are now stale.
                self._overwritten.add(mutated.untyped_storage())
            return mutated
        if isinstance(layouts, list | tuple):
            return type(layouts)(self._allocate_outputs(layout, inputs) for layout in layouts)
        return layouts


class _InPlaceResult(NamedTuple):
    """The result of an in-place operator, as the position of that input."""

    position: int


def _run_view_op(op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run a view operator. CPU view kernels read no data and keep the storage."""
    if not isinstance(args[0], ShapeOnly):
        return op(*args, **kwargs)
    with DisableTorchDispatch():
        result = op(*args, **kwargs)
        if result is args[0]:
            return result
        if isinstance(result, torch.Tensor):
            return make_subclass(ShapeOnly, result)
        return [make_subclass(ShapeOnly, tensor) for tensor in result]


def _raise_shape_error(op: Any, error: Exception) -> NoReturn:
    """Raise the reason why an operator's shapes are unknown."""
    name = op.overloadpacket.__name__
    if is_data_dependent(op):
        operation = ".item() or bool()" if name == "_local_scalar_dense" else name
        raise DataDependentError(operation) from None
    if isinstance(error, NotImplementedError) or "register_fake" in str(error):
        raise CaptureError(
            f"{op.name()} has no meta kernel that gives its output shapes; add one with"
            " torch.library.register_fake"
        ) from None
    raise error


def _cache_key(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_cache_key, value))
    return type(value), value  # 1 == 1.0 == True, but they promote differently


def _result_layouts(op: Any, args: Any, kwargs: dict[str, Any], inputs: list[torch.Tensor]) -> Any:
    """Return an operator's result with each tensor replaced by its shape, stride and dtype."""
    cache_key = op, _cache_key(args), _cache_key([*kwargs.items()]), torch.get_default_dtype()
    if cache_key not in _LAYOUT_CACHE:
        _LAYOUT_CACHE[cache_key] = _run_meta_kernel(op, args, kwargs, inputs)
    return _LAYOUT_CACHE[cache_key]


def _run_meta_kernel(op: Any, args: Any, kwargs: dict[str, Any], inputs: list[torch.Tensor]) -> Any:
    """Run an operator on meta tensors, and return its results with layouts in place of tensors."""
    positions = {id(tensor): position for position, tensor in enumerate(inputs)}
    # An in-place operator returns one of its meta arguments, which its id gives away.
    in_place_results: dict[int, _InPlaceResult] = {}

    def to_meta(tensor: torch.Tensor) -> torch.Tensor:
        dtype = tensor.dtype
        meta_tensor = torch.empty_strided(tensor.shape, tensor.stride(), dtype=dtype, device="meta")
        if id(tensor) in positions:
            in_place_results[id(meta_tensor)] = _InPlaceResult(positions[id(tensor)])
        return meta_tensor

    def to_layouts(result: Any) -> Any:
        if isinstance(result, torch.Tensor):
            layout = _TensorLayout(tuple(result.shape), result.stride(), result.dtype)
            return in_place_results.get(id(result), layout)
        if isinstance(result, list):
            return [*map(to_layouts, result)]
        return tuple(map(to_layouts, result)) if isinstance(result, tuple) else result

    args, kwargs = tree_map_only(torch.Tensor, to_meta, (args, kwargs))
    # An operator that takes a device must create its result on the meta device too.
    if any(argument.name == "device" for argument in get_schema(op).arguments):
        kwargs = {**kwargs, "device": torch.device("meta")}
    if op is GROUPED_MM_OP:
        offsets = args[2] if len(args) > 2 else kwargs.get("offs")
        return to_layouts(_grouped_mm_meta(args[0], args[1], offsets))
    result = op(*args, **kwargs)
    if op is aten.convolution.default:  # its meta kernel does not know the device
        result = result.contiguous(memory_format=_select_memory_format(*args[:2]))
    return to_layouts(result)


def _grouped_mm_meta(left: Any, right: Any, offsets: Any) -> torch.Tensor:
    """Return the result of `_grouped_mm`, whose own meta kernel accepts only bf16."""
    shapes = {
        (2, 3): (left.shape[0], right.shape[-1]),
        (3, 2): (left.shape[1], right.shape[-1]),
        (3, 3): (*left.shape[:2], right.shape[-1]),
    }
    shape = shapes.get((left.dim(), right.dim()))
    return left.new_empty(shape or (len(offsets), left.shape[0], right.shape[1]))


def _is_small(layouts: Any) -> bool:
    if isinstance(layouts, _TensorLayout):
        limit = _MAX_FLOAT_ELEMENTS if layouts.dtype.is_floating_point else _MAX_INT_ELEMENTS
        is_large_mask = len(layouts.shape) > 1 and min(layouts.shape[-2:]) > _MAX_MASK_SIZE
        return prod(layouts.shape) <= limit and not is_large_mask
    if isinstance(layouts, _InPlaceResult):
        return True
    return not isinstance(layouts, list | tuple) or all(map(_is_small, layouts))
