"""CPU tensors that have shapes and no data, and the mode that computes with them.

Small tensors that depend on no parameter keep their values: token ids, masks and
position indices. Model code therefore takes the branches that it takes in a real run,
which it does not under `FakeTensorMode`, where transformers builds a dense mask. Output
shapes come from PyTorch's meta kernels, once per distinct call.
"""

# ruff: noqa: SLF001 - PyTorch has no public names for these

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from math import prod
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only
from typing_extensions import override

from rehearsal.calibration.capture.errors import CaptureError, DataDependentError

aten = torch.ops.aten
_MAX_FLOATS = 2**16
_MAX_INTEGERS = 2**24
"""Elements of the largest tensors whose values are computed."""
_MAX_SIDE = 512
"""Of the largest attention mask whose values are computed."""
_LAYOUTS: dict[tuple[Any, ...], Any] = {}


class ShapeOnly(torch.Tensor):
    """A CPU tensor whose storage has a size and no memory."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Compute shapes outside a `Shapes` mode too."""
        return Shapes().run(op, args, kwargs or {})

    @override
    def __repr__(self) -> str:
        """Shape and dtype."""
        return f"ShapeOnly({list(self.shape)}, {self.dtype})"

    def tolist(self) -> NoReturn:
        """Raise: there are no values."""
        raise DataDependentError("tolist")

    def numpy(self, **_: Any) -> NoReturn:
        """Raise: there are no values."""
        raise DataDependentError("numpy")


class _Layout(NamedTuple):
    """All that a meta kernel reads of a tensor."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: Any

    def empty(self) -> ShapeOnly:
        tensor: ShapeOnly = torch.Tensor._make_wrapper_subclass(
            ShapeOnly, self.shape, strides=self.stride, dtype=self.dtype, device="cpu"
        )
        return tensor


def shape_only(tensor: torch.Tensor, dtype: Any = None) -> ShapeOnly:
    """A dense tensor of the same shape, without data."""
    with torch._C._DisableTorchDispatch():
        like = torch.empty(tensor.shape, device="meta")
    return _Layout(like.shape, like.stride(), dtype or tensor.dtype).empty()


def tensors_in(values: Any) -> Iterator[torch.Tensor]:
    """Tensors among an operator's arguments or results."""
    if isinstance(values, torch.Tensor):
        yield values
    elif isinstance(values, list | tuple):
        for value in values:
            if isinstance(value, torch.Tensor):
                yield value
            elif isinstance(value, list | tuple):
                yield from tensors_in(value)


@cache
def is_view(op: Any) -> bool:
    """Whether an operator changes metadata only, and launches no kernel."""
    return bool(
        op.is_view
        or torch.Tag.inplace_view in op.tags
        or op in {aten._unsafe_view.default, aten.unsafe_split.Tensor}
    )


@cache
def reads_values(op: Any) -> bool:
    """Whether an operator's result, or its shape, can depend on tensor values."""
    tags = (torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output)
    return any(tag in op.tags for tag in tags)


class Shapes(TorchDispatchMode):
    """Runs operators for their shapes, and for values where these are small and known.

    Args:
        is_building: whether the module is being constructed. Initializers may then
            read values that are not known, and get zeros.
    """

    def __init__(self, *, is_building: bool = False) -> None:
        super().__init__()
        self._is_building = is_building
        self._overwritten: WeakSet[Any] = WeakSet()

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run one operator."""
        with torch._C.DisableTorchFunction():
            return self.run(op, args, kwargs or {})

    def run(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Result of an operator."""
        inputs = [*tensors_in(args), *tensors_in([*kwargs.values()])]
        if is_view(op):
            return _view(op, args, kwargs)
        is_known = op.namespace != "rehearsal" and all(map(self._is_known, inputs))
        if reads_values(op):
            if is_known:
                return op(*args, **kwargs)
            if op is aten._local_scalar_dense.default and self._is_building:
                return torch.zeros((), dtype=inputs[0].dtype).item()
            if op is aten.index.Tensor:
                args = (args[0], self._without_masks(args[1]))
        try:
            layouts = _result_layouts(op, args, kwargs, inputs)
        except (NotImplementedError, RuntimeError) as error:
            if is_known:
                return op(*args, **kwargs)
            _explain(op, error)
        if is_known and _is_small(layouts):
            return op(*args, **kwargs)
        return self._allocated(layouts, inputs)

    def _is_known(self, tensor: torch.Tensor) -> bool:
        if isinstance(tensor, ShapeOnly) or tensor.is_meta:
            return False
        overwritten = self._overwritten
        return not overwritten or tensor.untyped_storage() not in overwritten

    def _without_masks(self, indices: list[Any]) -> list[Any]:
        """Indices in which known boolean masks are replaced by their positions."""
        plain: list[Any] = []
        for index in indices:
            if index is None or index.dtype not in {torch.bool, torch.uint8}:
                plain.append(index)
            elif self._is_known(index):
                plain += index.nonzero().unbind(1)
            else:
                raise DataDependentError("indexing with a boolean mask")
        return plain

    def _allocated(self, layouts: Any, inputs: list[torch.Tensor]) -> Any:
        if isinstance(layouts, _Layout):
            return layouts.empty()
        if isinstance(layouts, _Written):
            written = inputs[layouts.position]
            if not isinstance(written, ShapeOnly):
                self._overwritten.add(written.untyped_storage())
            return written
        if isinstance(layouts, list | tuple):
            return type(layouts)(self._allocated(each, inputs) for each in layouts)
        return layouts


class _Written(NamedTuple):
    """The result of an in-place operator: one of its inputs."""

    position: int


def _view(op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """CPU view kernels read no data, and keep the storage."""
    if not isinstance(args[0], ShapeOnly):
        return op(*args, **kwargs)
    with torch._C._DisableTorchDispatch():
        result = op(*args, **kwargs)
        if result is args[0]:
            return result
        if isinstance(result, torch.Tensor):
            return torch.Tensor._make_subclass(ShapeOnly, result)
        return [torch.Tensor._make_subclass(ShapeOnly, each) for each in result]


def _explain(op: Any, error: Exception) -> NoReturn:
    """Raise the reason why an operator's shapes are unknown."""
    name = op.overloadpacket.__name__
    if reads_values(op):
        what = ".item() or bool()" if name == "_local_scalar_dense" else name
        raise DataDependentError(what) from None
    if isinstance(error, NotImplementedError) or "register_fake" in str(error):
        raise CaptureError(
            f"{op.name()} has no meta kernel that gives its output shapes; add one with"
            " torch.library.register_fake"
        ) from None
    raise error


def _key(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_key, value))
    return type(value), value  # 1 == 1.0 == True, but they promote differently


def _result_layouts(op: Any, args: Any, kwargs: dict[str, Any], inputs: list[torch.Tensor]) -> Any:
    """An operator's result with layouts in place of tensors."""
    key = op, _key(args), _key([*kwargs.items()]), torch.get_default_dtype()
    if key not in _LAYOUTS:
        _LAYOUTS[key] = _from_meta_kernel(op, args, kwargs, inputs)
    return _LAYOUTS[key]


def _from_meta_kernel(
    op: Any, args: Any, kwargs: dict[str, Any], inputs: list[torch.Tensor]
) -> Any:
    positions = {id(tensor): place for place, tensor in enumerate(inputs)}
    written: dict[int, _Written] = {}

    def on_meta(tensor: torch.Tensor) -> torch.Tensor:
        dtype = tensor.dtype
        twin = torch.empty_strided(tensor.shape, tensor.stride(), dtype=dtype, device="meta")
        if id(tensor) in positions:
            written[id(twin)] = _Written(positions[id(tensor)])
        return twin

    def described(result: Any) -> Any:
        if isinstance(result, torch.Tensor):
            layout = _Layout(tuple(result.shape), result.stride(), result.dtype)
            return written.get(id(result), layout)
        if isinstance(result, list):
            return [*map(described, result)]
        return tuple(map(described, result)) if isinstance(result, tuple) else result

    args, kwargs = tree_map_only(torch.Tensor, on_meta, (args, kwargs))
    if any(argument.name == "device" for argument in op._schema.arguments):
        kwargs = {**kwargs, "device": torch.device("meta")}
    if op is aten._grouped_mm.default:
        return described(_grouped_product(*args[:2], *args[2:3] or [kwargs.get("offs")]))
    return described(op(*args, **kwargs))


def _grouped_product(left: Any, right: Any, offsets: Any) -> torch.Tensor:
    """Result of `_grouped_mm`, whose own meta kernel accepts only bf16."""
    shapes = {
        (2, 3): (left.shape[0], right.shape[-1]),
        (3, 2): (left.shape[1], right.shape[-1]),
        (3, 3): (*left.shape[:2], right.shape[-1]),
    }
    shape = shapes.get((left.dim(), right.dim()))
    return left.new_empty(shape or (len(offsets), left.shape[0], right.shape[1]))


def _is_small(layouts: Any) -> bool:
    if isinstance(layouts, _Layout):
        limit = _MAX_FLOATS if layouts.dtype.is_floating_point else _MAX_INTEGERS
        is_square = len(layouts.shape) > 1 and min(layouts.shape[-2:]) > _MAX_SIDE
        return prod(layouts.shape) <= limit and not is_square
    if isinstance(layouts, _Written):
        return True
    return not isinstance(layouts, list | tuple) or all(map(_is_small, layouts))
