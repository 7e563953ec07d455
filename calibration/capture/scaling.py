"""How each dimension grows, from traces at a second batch size and a second length.

Calls are paired by module and operator. A dimension is taken to be affine in the batch
size times affine in the sequence length, or quadratic where it quadruples. Where a
module makes another number of calls at the second size (a Python loop over samples,
chunks or time steps), its calls keep their shapes and their count grows in proportion.
"""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from math import prod

from rehearsal.calibration.capture.errors import DataDependentError
from rehearsal.calibration.capture.trace import Call, Operand, Storage, Trace
from rehearsal.models.captured.sizes import BATCH, LENGTH, ONE, Size, product


class Axis:
    """A second trace, paired with the first.

    Args:
        first: trace at the captured size.
        second: trace at another.
        variable: `BATCH` or `LENGTH`.
        sizes: the variable's value in each.
    """

    def __init__(self, first: Trace, second: Trace, variable: Size, sizes: tuple[int, int]) -> None:
        self.line = variable, *sizes
        self.proportion = variable * (1 / sizes[0])
        self.calls: dict[Call, Call] = {}
        self.storages = dict(zip(_inputs(first), _inputs(second), strict=False))
        others = _by_place(second)
        for place, calls in _by_place(first).items():
            if len(calls) == len(others[place]):
                self.calls.update(zip(calls, others[place], strict=True))
        for call, other in self.calls.items():
            for one, two in zip(_operands(call), _operands(other), strict=True):
                if len(one.storage.shape) == len(two.storage.shape):
                    self.storages.setdefault(one.storage, two.storage)


class Scaling:
    """Sizes of a trace's tensors as functions of batch size and sequence length.

    Raises:
        DataDependentError: a shape follows the values of the example inputs.
    """

    def __init__(self, trace: Trace, batch: Axis, length: Axis | None) -> None:
        self._axes = (batch, length) if length else (batch,)
        shapes = (each.shape for each in trace.parameters.values())
        self._weights = {tuple(sorted(shape)) for shape in shapes}
        for call, other in batch.calls.items():
            if call.kind == "dynamic":
                _check_regular(call, other)
        unpaired = [
            [c for c in trace.calls if c.kind != "view" and c not in axis.calls]
            for axis in self._axes
        ]
        self.looping = list(
            dict.fromkeys(
                call.module
                for calls in unpaired
                for call in calls
                if any("float" in each.dtype for each in call.outputs)
            )
        )
        self.has_length_branches = any(
            "attention" in call.op for calls in unpaired[1:] for call in calls
        )

    def count(self, call: Call) -> Size:
        """How often a call runs [1]."""
        return product(a.proportion for a in self._axes if call not in a.calls)

    def shapes(self, call: Call) -> list[tuple[Size, ...]]:
        """Shapes of a call's inputs, then of its outputs."""
        twins = [_operands(axis.calls.get(call, call)) for axis in self._axes]
        lines = tuple(axis.line for axis in self._axes)
        return [
            _shape(lines, tuple(each.shape for each in same))
            for same in zip(_operands(call), *twins, strict=True)
        ]

    def shape(self, storage: Storage) -> tuple[Size, ...]:
        """Shape of the tensor that allocated a storage."""
        twins = (axis.storages.get(storage, storage) for axis in self._axes)
        lines = tuple(axis.line for axis in self._axes)
        return _shape(lines, (storage.shape, *(each.shape for each in twins)))

    def size(self, storage: Storage) -> Size:
        """Bytes of a storage [B]."""
        size = _bytes(self.shape(storage), storage.size / (prod(storage.shape) or 1))
        for axis in self._axes:
            if storage not in axis.storages and not self._is_weight_sized(storage):
                size = size * axis.proportion
        return size

    def is_weight_gradient(self, storage: Storage) -> bool:
        """Whether a storage of the backward pass is a weight's gradient."""
        return self._is_weight_sized(storage) and self.size(storage).is_constant

    def _is_weight_sized(self, storage: Storage) -> bool:
        is_state = storage.origin in {"buffer", "parameter", "gradient"}
        return is_state or tuple(sorted(storage.shape)) in self._weights


def _operands(call: Call) -> tuple[Operand, ...]:
    return call.inputs + call.outputs


def _inputs(trace: Trace) -> list[Storage]:
    return [each for each in trace.storages if each.origin == "input"]


def _by_place(trace: Trace) -> dict[object, list[Call]]:
    calls: dict[object, list[Call]] = defaultdict(list)
    for call in trace.calls:
        ranks = tuple(len(each.shape) for each in _operands(call))
        calls[call.module, call.op, call.forward is None, ranks].append(call)
    return calls


def _check_regular(call: Call, doubled: Call) -> None:
    """Raise unless a value-dependent shape is constant or follows the batch size."""
    is_masked = any(each.dtype == "bool" for each in call.inputs)
    if call.op == "index" and not is_masked:
        return
    for one, two in zip(call.outputs, doubled.outputs, strict=True):
        if prod(two.shape) not in {prod(one.shape) * each for each in (1, 2, 4)}:
            raise DataDependentError(call.op, call.module or "the top-level module")


_Line = tuple[Size, int, int]


@lru_cache(maxsize=4096)
def _shape(lines: tuple[_Line, ...], shapes: tuple[tuple[int, ...], ...]) -> tuple[Size, ...]:
    return tuple(
        product(_growth(line, first, n) for line, n in zip(lines, others, strict=True)) * first
        for first, *others in zip(*shapes, strict=True)
    )


def _growth(line: _Line, first: int, second: int) -> Size:
    """A dimension over its value in the first trace."""
    variable, one, two = line
    if first in {second, 0}:
        return ONE
    if second * one == first * two:
        return variable * (1 / one)
    if second * one**2 == first * two**2:
        return variable * variable * (1 / one**2)
    slope = (second - first) / (two - one)
    return (variable * slope + ONE * (first - slope * one)) * (1 / first)


@lru_cache(maxsize=4096)
def _bytes(shape: tuple[Size, ...], element: float) -> Size:
    return product(shape) * element


def batch_axis(first: Trace, second: Trace, batch_size: int) -> Axis:
    """Pairing with a trace at twice the batch size."""
    return Axis(first, second, BATCH, (batch_size, 2 * batch_size))


def length_axis(first: Trace, second: Trace, lengths: tuple[int, int]) -> Axis:
    """Pairing with a trace at another sequence length."""
    return Axis(first, second, LENGTH, lengths)
