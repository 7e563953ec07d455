"""Infer how each dimension scales, from traces at other batch sizes and lengths.

The traces' calls are paired by module and operator. A dimension is fitted as a factor for the batch
size times one for the sequence length. Each factor is linear plus a constant, or quadratic if that
fits exactly. If the number of calls changes (a Python loop over samples, chunks or time steps),
they keep their shapes and their count grows in proportion.
"""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from math import prod

from rehearsal.calibration.capture.errors import DataDependentError
from rehearsal.calibration.capture.trace import (
    ModuleTrace,
    TracedCall,
    TracedOperand,
    TracedStorage,
)
from rehearsal.models.captured.symbolic_size import ONE, SymbolicSize, size_product


class ScalingAxis:
    """Pairs the calls of two traces that differ only in batch size or in sequence length.

    Args:
        variable: The symbolic batch size or sequence length.
        sizes: The variable's value in each trace.
    """

    def __init__(
        self,
        first_trace: ModuleTrace,
        second_trace: ModuleTrace,
        variable: SymbolicSize,
        sizes: tuple[int, int],
    ) -> None:
        self.points = variable, *sizes
        self.relative_size = variable * (1 / sizes[0])
        self.calls: dict[TracedCall, TracedCall] = {}
        self.storages = dict(
            zip(_input_storages(first_trace), _input_storages(second_trace), strict=False)
        )
        second_calls = _group_by_call_site(second_trace)
        for call_site, calls in _group_by_call_site(first_trace).items():
            if len(calls) == len(second_calls[call_site]):
                self.calls.update(zip(calls, second_calls[call_site], strict=True))
        for call, second_call in self.calls.items():
            for left, right in zip(_operands(call), _operands(second_call), strict=True):
                if len(left.storage.shape) == len(right.storage.shape):
                    self.storages.setdefault(left.storage, right.storage)


class TraceScaling:
    """Sizes of a trace's tensors as functions of batch size and sequence length.

    Raises:
        DataDependentError: a shape follows the values of the example inputs.
    """

    def __init__(
        self, trace: ModuleTrace, batch_scaling: ScalingAxis, length_scaling: ScalingAxis | None
    ) -> None:
        self._axes = (batch_scaling, length_scaling) if length_scaling else (batch_scaling,)
        shapes = (parameter.shape for parameter in trace.parameters.values())
        # Sorted dimensions also match transposed weights and their gradients.
        self._weight_shapes = {tuple(sorted(shape)) for shape in shapes}
        for call, second_call in batch_scaling.calls.items():
            if call.kind == "dynamic":
                _check_shape_is_predictable(call, second_call)
        unpaired = [
            [call for call in trace.calls if call.kind != "view" and call not in axis.calls]
            for axis in self._axes
        ]
        unpaired_calls = (call for calls in unpaired for call in calls)
        looping = (c for c in unpaired_calls if any("float" in out.dtype for out in c.outputs))
        self.looping_modules = list(dict.fromkeys(call.module for call in looping))
        self.has_length_branches = any(
            "attention" in call.op for calls in unpaired[1:] for call in calls
        )

    def call_count(self, call: TracedCall) -> SymbolicSize:
        """Return how often a traced call runs, as a function of batch size and sequence length."""
        return size_product(axis.relative_size for axis in self._axes if call not in axis.calls)

    def operand_shapes(self, call: TracedCall) -> list[tuple[SymbolicSize, ...]]:
        """Return the shapes of a call's inputs, followed by those of its outputs."""
        counterparts = [_operands(axis.calls.get(call, call)) for axis in self._axes]
        axis_points = tuple(axis.points for axis in self._axes)
        return [
            _infer_shape(axis_points, tuple(operand.shape for operand in paired_operands))
            for paired_operands in zip(_operands(call), *counterparts, strict=True)
        ]

    def storage_shape(self, storage: TracedStorage) -> tuple[SymbolicSize, ...]:
        """Return the shape of the tensor that allocated a storage."""
        counterparts = (axis.storages.get(storage, storage) for axis in self._axes)
        axis_points = tuple(axis.points for axis in self._axes)
        return _infer_shape(axis_points, (storage.shape, *(other.shape for other in counterparts)))

    def storage_bytes(self, storage: TracedStorage) -> SymbolicSize:
        """Return a tensor storage's bytes as a function of batch size and sequence length."""
        dtype_bytes = storage.num_bytes / (prod(storage.shape) or 1)
        size = _shape_bytes(self.storage_shape(storage), dtype_bytes)
        for axis in self._axes:
            if storage not in axis.storages and not self._is_weight_sized(storage):
                size = size * axis.relative_size
        return size

    def is_weight_gradient(self, storage: TracedStorage) -> bool:
        """Return whether a storage of the backward pass is a weight gradient."""
        return self._is_weight_sized(storage) and self.storage_bytes(storage).is_constant

    def _is_weight_sized(self, storage: TracedStorage) -> bool:
        is_state = storage.origin in {"buffer", "parameter", "gradient"}
        return is_state or tuple(sorted(storage.shape)) in self._weight_shapes


def _operands(call: TracedCall) -> tuple[TracedOperand, ...]:
    return call.inputs + call.outputs


def _input_storages(trace: ModuleTrace) -> list[TracedStorage]:
    return [storage for storage in trace.storages if storage.origin == "input"]


def _group_by_call_site(trace: ModuleTrace) -> dict[object, list[TracedCall]]:
    calls: dict[object, list[TracedCall]] = defaultdict(list)
    for call in trace.calls:
        num_dims = tuple(len(operand.shape) for operand in _operands(call))
        calls[call.module, call.op, call.forward_call is None, num_dims].append(call)
    return calls


def _check_shape_is_predictable(call: TracedCall, doubled: TracedCall) -> None:
    """Raise unless a value-dependent shape is constant or follows the batch size."""
    is_masked = any(operand.dtype == "bool" for operand in call.inputs)
    if call.op == "index" and not is_masked:
        return
    for first, second in zip(call.outputs, doubled.outputs, strict=True):
        if prod(second.shape) not in {prod(first.shape) * factor for factor in (1, 2, 4)}:
            raise DataDependentError(call.op, call.module or "the top-level module")


_AxisPoints = tuple[SymbolicSize, int, int]


@lru_cache(maxsize=4096)
def _infer_shape(
    axis_points: tuple[_AxisPoints, ...], shapes: tuple[tuple[int, ...], ...]
) -> tuple[SymbolicSize, ...]:
    return tuple(
        size_product(
            _relative_growth(points, first_dim, second_dim)
            for points, second_dim in zip(axis_points, other_dims, strict=True)
        )
        * first_dim
        for first_dim, *other_dims in zip(*shapes, strict=True)
    )


def _relative_growth(points: _AxisPoints, first_dim: int, second_dim: int) -> SymbolicSize:
    """Return the symbolic factor by which a dimension grows from its first traced value."""
    variable, first_size, second_size = points
    if first_dim in {second_dim, 0}:
        return ONE
    if second_dim * first_size == first_dim * second_size:
        return variable * (1 / first_size)
    if second_dim * first_size**2 == first_dim * second_size**2:
        return variable * variable * (1 / first_size**2)
    slope = (second_dim - first_dim) / (second_size - first_size)
    return (variable * slope + ONE * (first_dim - slope * first_size)) * (1 / first_dim)


@lru_cache(maxsize=4096)
def _shape_bytes(shape: tuple[SymbolicSize, ...], dtype_bytes: float) -> SymbolicSize:
    return size_product(shape) * dtype_bytes
