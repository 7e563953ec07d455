"""Encode what ranks send each other as JSON, which unlike a pickle cannot name code to run.

Anyone who reaches a job's ports can write to its store, or pose as a rank. A message therefore
holds only numbers, text, containers, arrays and the fields of known records. Decoding a record sets
its fields, and calls no code of its class.

>>> decode(encode({(0, "data"): [1.5, None]}))
{(0, 'data'): [1.5, None]}
"""

from __future__ import annotations

import json
import sys
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from fractions import Fraction
from importlib import import_module
from typing import Any

import numpy as np

from rehearsal.simulator.errors import RehearsalError

# Not all of Rehearsal: the records of plans can hold a user's function.
_RECORD_MODULES = (
    "rehearsal.calibration.backend.",
    "rehearsal.simulator.engines.",
    "rehearsal.simulator.errors.",
    "rehearsal.simulator.planning.work_split.",
    "rehearsal.simulator.prediction.results.",
    "rehearsal.simulator.prediction.rollout.record.",
    "rehearsal.simulator.primitives.workload.",
    "torch.distributed.pipelining._utils.",
)
_MALFORMED = (ArithmeticError, AttributeError, ImportError, LookupError, TypeError, ValueError)
_COLLECTIONS = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


def encode(value: object) -> bytes:
    """Return the message for a value.

    Raises:
        TypeError: The value holds something other than plain data.
    """
    return json.dumps(_flatten(value), separators=(",", ":")).encode()


def decode(message: bytes) -> Any:
    """Return the value of a message.

    Raises:
        ValueError: The message is not one that `encode` writes.
    """
    try:
        return _restore(json.loads(message))
    except _MALFORMED as error:
        raise ValueError(f"a message from another rank is not plain data: {error}") from None


def _flatten(value: Any) -> Any:
    """Return a JSON scalar, or a list that begins with the kind of value."""
    kind = type(value)
    if value is None or kind in {bool, int, float, str}:
        return value
    if kind in _COLLECTIONS.values():
        return [kind.__name__, *map(_flatten, value)]
    if isinstance(value, Mapping):
        tag = "counter" if kind is Counter else "dict"
        return [tag, *([_flatten(key), _flatten(item)] for key, item in value.items())]
    if kind is Fraction:
        return ["fraction", value.numerator, value.denominator]
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return ["array", value.dtype.str, value.shape, b64encode(value.tobytes()).decode()]
    return _flatten_torch(value) or _flatten_record(value)


def _flatten_torch(value: Any) -> list[Any] | None:
    """Flatten the description of a tensor, as pipeline stages exchange it."""
    torch = sys.modules.get("torch")  # only ranks load it
    if torch and isinstance(value, torch.Size):
        return ["size", *value]
    if torch and isinstance(value, torch.dtype):
        return ["dtype", str(value)]
    if torch and isinstance(value, torch.Tensor) and value.is_meta:
        return ["meta", value.shape, value.stride(), str(value.dtype), value.requires_grad]
    return None


def _flatten_record(value: Any) -> list[Any]:
    kind = type(value)
    name = f"{kind.__module__}.{kind.__qualname__}"
    if not _is_record(kind):
        raise TypeError(f"{name} is not plain data, so ranks cannot send it")
    if isinstance(value, Enum):
        content: Any = value.name
    elif isinstance(value, tuple):
        content = tuple(value)
    elif isinstance(value, RehearsalError):
        content = {**vars(value), "args": value.args}
    else:
        content = {field.name: getattr(value, field.name) for field in fields(value)}
    return ["record", name, _flatten(content)]


def _is_record(kind: type) -> bool:
    has_only_fields = is_dataclass(kind) or issubclass(kind, tuple | Enum | RehearsalError)
    return has_only_fields and f"{kind.__module__}.".startswith(_RECORD_MODULES)


def _restore(node: Any) -> Any:
    if not isinstance(node, list):
        return node
    tag, *content = node
    if tag in _COLLECTIONS:
        return _COLLECTIONS[tag](map(_restore, content))
    if tag in {"dict", "counter"}:
        items = {_restore(key): _restore(item) for key, item in content}
        return items if tag == "dict" else Counter(items)
    if tag == "fraction":
        return Fraction(*map(int, content))
    if tag == "array":
        dtype, shape, text = content
        return np.frombuffer(b64decode(text), dtype).reshape(shape).copy()
    if tag == "record":
        name, fields_node = content
        return _restore_record(name, _restore(fields_node))
    return _restore_torch(tag, content)


def _restore_torch(tag: str, content: list[Any]) -> Any:
    torch = sys.modules["torch"]
    if tag == "size":
        return torch.Size(content)
    dtypes = {str(each): each for each in vars(torch).values() if type(each) is torch.dtype}
    if tag == "dtype":
        return dtypes[content[0]]
    if tag == "meta":
        shape, strides, dtype, requires_grad = content
        tensor = torch.empty_strided(shape, strides, dtype=dtypes[dtype], device="meta")
        return tensor.requires_grad_(requires_grad)
    raise ValueError(f"{tag!r} is no kind of value")


def _restore_record(name: str, content: Any) -> Any:
    module, _, class_name = name.rpartition(".")
    kind: Any = None
    if f"{module}.".startswith(_RECORD_MODULES):
        kind = vars(import_module(module)).get(class_name)
    if not (isinstance(kind, type) and _is_record(kind)):
        raise ValueError(f"{name} is no known record")
    if issubclass(kind, Enum):
        return kind[content]
    if issubclass(kind, tuple):
        return tuple.__new__(kind, content)
    record = kind.__new__(kind)
    for field_name, value in content.items():
        if field_name.startswith("__"):
            raise ValueError(f"{field_name} is no field of {name}")
        object.__setattr__(record, field_name, value)  # it may be frozen
    return record
