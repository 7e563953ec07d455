"""Convert the values that Python callers pass to the types that TOML has."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

_MAX_DEPTH = 8  # levels of nesting; no valid plan has more
_PLAIN_TYPES = frozenset({str, int, float, bool, type(None)})


def to_builtin_types(value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Replace NumPy scalars, arrays and paths with built-in types, recursively.

    Anything with a `tolist` method counts as an array, so NumPy is not imported.

    >>> import numpy as np, pathlib
    >>> to_builtin_types({"nodes": 2 ** np.arange(3), "file": pathlib.Path("a.json")})
    {'nodes': [1, 2, 4], 'file': 'a.json'}
    """
    if type(value) in _PLAIN_TYPES:  # the checks of abstract types below are slow
        return value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        value = value.tolist()
    if not depth:
        return value
    if isinstance(value, Mapping):
        return {to_builtin_types(k, 1): to_builtin_types(v, depth - 1) for k, v in value.items()}
    if type(value) in {list, tuple}:
        return type(value)(to_builtin_types(item, depth - 1) for item in value)
    return value
