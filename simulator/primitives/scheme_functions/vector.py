"""The values of a scheme function: whole, sliced and compressed vectors."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from numbers import Real
from typing import Any, NoReturn

from rehearsal.simulator.primitives.compression import arrays
from rehearsal.simulator.primitives.compression.codecs import Codec, build_codec
from rehearsal.simulator.primitives.compression.compressed_sizes import Encoding
from rehearsal.simulator.primitives.scheme_functions import extents
from rehearsal.simulator.primitives.scheme_functions.usage import PLAIN, Form, Storage, VectorUsage


def _elementwise(function: Callable[..., Any]) -> Callable[..., Vector]:
    """Return an operator of `Vector` that reads its operands and writes a new plain vector."""

    def apply(self: Vector, *others: Any) -> Any:
        if not all(isinstance(other, Vector | Real) for other in others):
            return NotImplemented
        first = decode(self)
        extent = first.extent
        operands = [first.data]
        num_passes = 2
        for other in others:
            if isinstance(other, Vector):
                second = decode(other)
                extent = extents.match(extent, second.extent)
                operands.append(second.data)
                num_passes += 1
            else:
                operands.append(float(other))
        self.usage.charge_passes(num_passes, extent)
        data = None if first.data is None else function(*operands)
        return Vector(self.usage, data, Form(extent))

    return apply


class Vector:
    """An immutable value with one element per parameter of its extent, and elementwise arithmetic.

    Fields:
        data: A NumPy array in `learn`, a tensor in a real run, and None in a prediction. A
            compressed vector holds only its encoded bytes, which every operator decodes.
    """

    __slots__ = ("data", "storage", "usage")
    __array_ufunc__ = None  # NumPy scalars then defer to the operators below

    def __init__(self, usage: VectorUsage, data: Any = None, form: Form = PLAIN) -> None:
        self.usage = usage
        self.data = data
        self.storage = Storage(form)
        usage.live += 1
        usage.num_created += 1
        usage.record("allocate", self.storage)

    def __del__(self) -> None:
        """Free the memory, at the same moment as torch would."""
        self.usage.live -= 1
        self.usage.record("free", self.storage)

    def __bool__(self) -> NoReturn:
        """Refuse a branch on values, which a prediction does not have."""
        raise TypeError("a Vector has no truth value")

    __add__ = __radd__ = _elementwise(operator.add)
    __mul__ = __rmul__ = _elementwise(operator.mul)
    __sub__ = _elementwise(operator.sub)
    __rsub__ = _elementwise(lambda data, other: other - data)
    __truediv__ = _elementwise(operator.truediv)
    __rtruediv__ = _elementwise(lambda data, other: other / data)
    __pow__ = _elementwise(operator.pow)
    __neg__ = _elementwise(operator.neg)
    __abs__ = _elementwise(operator.abs)

    @property
    def extent(self) -> extents.Extent:
        """The parameters that it covers."""
        return self.storage.form.extent

    @property
    def encoding(self) -> Encoding | None:
        """How it is compressed, if at all."""
        return self.storage.form.encoding

    def split(self, n: int) -> list[Vector]:
        """Return `n` plain slices, with the lengths of `torch.tensor_split`."""
        whole = decode(self)
        parts = extents.split(whole.extent, operator.index(n))
        slices = [Vector(self.usage, None, Form(extent)) for extent in parts]
        self.usage.charge_passes(2, whole.extent)
        if whole.data is not None:
            start = 0
            for each in slices:
                end = start + count_elements(each)
                # This copies, because a view would keep the memory of the whole vector.
                each.data = arrays.concat(whole.data[start:end])
                start = end
        return slices


Value = Vector | float


def count_elements(vector: Vector) -> int:
    """Return the length of a vector that has values."""
    return extents.count_elements(vector.extent, vector.usage.num_parameters)


def get_codec(vector: Vector) -> Codec:
    """Return the codec of a compressed vector that has values."""
    assert vector.encoding is not None
    return build_codec(vector.encoding, vector.usage.dtype, vector.storage.seed)


def encode(vector: Vector, encoding: Encoding, seed: int) -> Vector:
    """Return a vector in compressed form."""
    plain = decode(vector)
    encoded = Vector(plain.usage, None, Form(plain.extent, encoding))
    encoded.storage.seed = seed
    plain.usage.charge_codec("encode", encoded.storage)
    if plain.data is not None:
        encoded.data = get_codec(encoded).encode(plain.data)
    return encoded


def decode(vector: Vector) -> Vector:
    """Return a vector in plain form."""
    if vector.encoding is None:
        return vector
    vector.usage.charge_codec("decode", vector.storage)
    if vector.data is None:
        return _wrap_decoded(vector, None)
    return _wrap_decoded(vector, get_codec(vector).decode(vector.data, count_elements(vector)))


def prepare_average(vector: Vector, num_workers: int) -> Vector:
    """Return the buffer of a compressed vector's all-reduce."""
    assert vector.encoding is not None
    buffer = Vector(vector.usage, vector.data, vector.storage.form)
    buffer.storage.seed = vector.storage.seed
    if vector.encoding.averaging == "gathered":
        buffer.storage.copies = num_workers
    return buffer


def finish_average(sent: Vector, buffer: Vector) -> Vector:
    """Return the mean, which the all-reduce of `sent` has left as the data of its buffer."""
    sent.usage.charge_codec("average", sent.storage)
    return _wrap_decoded(sent, buffer.data)


def _wrap_decoded(encoded: Vector, values: Any) -> Vector:
    data = None if values is None else arrays.cast(values, encoded.usage.dtype)
    return Vector(encoded.usage, data, Form(encoded.extent))


def concat(parts: Sequence[Vector]) -> Vector:
    """Join vectors into one plain vector."""
    parts = [*map(decode, parts)]
    extent = extents.join([each.extent for each in parts])
    joined = Vector(parts[0].usage, None, Form(extent))
    joined.usage.charge_passes(2, extent)
    if parts[0].data is not None:
        joined.data = arrays.concat(*(each.data for each in parts))
    return joined


def mix(weights: list[float], own: Vector, received: list[Vector]) -> Vector:
    """Return the weighted sum of `own` and `received`, with one decoded vector at a time."""
    total = weights[0] * own
    for weight, vector in zip(weights[1:], received, strict=True):
        _accumulate(total, weight, decode(vector))
    return total


def _accumulate(total: Vector, weight: float, vector: Vector) -> None:
    total.usage.charge_passes(3, extents.match(total.extent, vector.extent))
    if hasattr(total.data, "add_"):
        total.data.add_(vector.data, alpha=weight)
    elif total.data is not None:
        total.data += weight * vector.data
