"""Helpers for ragged arrays, stored as flat values with CSR-style offsets."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

IntArray = NDArray[np.int64]
FloatArray = NDArray[np.float64]
BoolArray = NDArray[np.bool_]


def segment_sum(keys: IntArray, values: FloatArray, num_groups: int) -> FloatArray:
    """Sum `values` by group, where `keys` holds the group index of each value."""
    # NumPy's type stub declares an integer result even with float weights.
    return np.bincount(keys, values, num_groups).astype(np.float64, copy=False)


def expand_groups(offsets: IntArray, groups: IntArray) -> tuple[IntArray, IntArray]:
    """Return the indices of all elements in the selected rows of a CSR-style ragged array.

    Args:
        offsets: Start of each group, followed by the end of the last.
        groups: Groups to expand, in any order.

    Returns:
        For each member, its index into `groups` and its position in the flat array.
    """
    counts = offsets[groups + 1] - offsets[groups]
    group_index = np.repeat(np.arange(len(groups)), counts)
    position = np.repeat(offsets[groups] - (np.cumsum(counts) - counts), counts)
    position += np.arange(len(group_index))
    return group_index, position


def factorize(keys: IntArray) -> tuple[IntArray, IntArray]:
    """Return the distinct keys in order of appearance, and each key's index in them.

    This takes linear time, unlike `np.unique`.

    >>> [array.tolist() for array in factorize(np.array([7, 3, 7, 5]))]
    [[7, 3, 5], [0, 1, 0, 2]]
    """
    position = np.arange(len(keys))
    lookup = np.empty(keys.max(initial=-1) + 1, np.int64)
    # The last write wins, so writing in reverse stores each key's first position.
    lookup[keys[::-1]] = position[::-1]
    distinct = keys[lookup[keys] == position]
    lookup[distinct] = position[: len(distinct)]
    return distinct, lookup[keys]


def group_by_key(keys: IntArray, num_groups: int) -> tuple[IntArray, IntArray]:
    """Return the indices sorted by key, and the CSR offsets of the groups."""
    order = np.argsort(keys, kind="stable")
    offsets = np.zeros(num_groups + 1, np.int64)
    np.cumsum(np.bincount(keys, minlength=num_groups), out=offsets[1:])
    return order, offsets
