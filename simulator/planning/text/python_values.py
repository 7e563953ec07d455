"""Converts the values that Python callers pass to those that TOML has."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

_DEEPEST = 8  # levels of nesting; no valid plan has more


def builtin(value: Any, depth: int = _DEEPEST) -> Any:
    """A value with NumPy scalars, arrays and paths replaced by built-in types.

    Anything with a `tolist` method counts as an array, so NumPy is not imported.

    >>> import numpy as np, pathlib
    >>> builtin({"nodes": 2 ** np.arange(3), "file": pathlib.Path("a.json")})
    {'nodes': [1, 2, 4], 'file': 'a.json'}
    """
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        value = value.tolist()
    if not depth:
        return value
    if isinstance(value, Mapping):
        return {builtin(k, 1): builtin(v, depth - 1) for k, v in value.items()}
    if type(value) in {list, tuple}:
        return type(value)(builtin(item, depth - 1) for item in value)
    return value
