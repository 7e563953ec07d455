"""Which parameters a vector covers, whatever their number.

The same function runs on the plan's model, on the small problem of `learn` and on one GPU's shard,
so a slice is described by how it was cut. Its length follows as in `torch.tensor_split`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

from rehearsal.units import Ratio

MAX_SLICES = 2048
_MAX_DEPTH = 10


class Slice(NamedTuple):
    """One of the equal parts of a vector.

    Fields:
        fraction: Its share of the parameters.
        depth: The number of splits between the parameters and it.
    """

    parent: Extent
    position: int
    num_parts: int
    fraction: Ratio
    depth: int


Extent = tuple[Slice, ...]
"""The slices of which a vector consists, in order."""

UNKNOWN: Extent = ()
"""The extent of a message that no sender has matched. It fits any other, and counts as whole."""

WHOLE: Extent = (Slice(UNKNOWN, 0, 1, 1.0, 0),)


def get_fraction(extent: Extent) -> Ratio:
    """Return an extent's size relative to the parameters."""
    if extent is WHOLE or not extent:
        return 1.0
    return sum(each.fraction for each in extent)


def count_elements(extent: Extent, num_parameters: int) -> int:
    """Return the length of a vector.

    >>> [count_elements(each, 10) for each in split(WHOLE, 4)]
    [3, 3, 2, 2]
    """
    if not extent:
        return num_parameters
    total = 0
    for each in extent:
        length, remainder = divmod(count_elements(each.parent, num_parameters), each.num_parts)
        total += length + int(each.position < remainder)
    return total


def split(extent: Extent, count: int) -> list[Extent]:
    """Cut an extent into equal parts. One that joins `count` equal slices falls into those."""
    fraction = get_fraction(extent)
    max_count = min(max(int(MAX_SLICES * fraction), 1), MAX_SLICES)
    if not 1 <= count <= max_count:
        raise ValueError(f"split({count}) needs a count from 1 to {max_count:,}")
    if count == 1 or not extent:
        return [extent] * count
    if len(extent) == count and len({each.fraction for each in extent}) == 1:
        return [(each,) for each in extent]
    depth = 1 + max(each.depth for each in extent)
    if depth > _MAX_DEPTH:
        raise ValueError(f"slices can be nested at most {_MAX_DEPTH} deep")
    return [(Slice(extent, position, count, fraction / count, depth),) for position in range(count)]


def join(extents: Sequence[Extent]) -> Extent:
    """Concatenate extents. All parts of a split, in order, become what they were cut from.

    >>> first, second = split(WHOLE, 2)
    >>> join([first, *split(second, 3)]) == WHOLE, join([second, first]) == WHOLE
    (True, False)
    """
    if UNKNOWN in extents:
        return UNKNOWN
    joined: list[Slice] = []
    pending = [*chain(*extents)][::-1]
    while pending:
        last = pending.pop()
        joined.append(last)
        if _ends_with_all_parts(joined):
            del joined[-last.num_parts :]
            pending += reversed(last.parent)  # which may complete an outer split
    if len(joined) > MAX_SLICES:
        raise ValueError(f"a vector cannot grow beyond {MAX_SLICES:,} slices")
    return tuple(joined)


def _ends_with_all_parts(slices: list[Slice]) -> bool:
    parent, position, count, _, _ = slices[-1]
    if count == 1 or position != count - 1:
        return False
    cuts = [(each.parent, each.position, each.num_parts) for each in slices[-count:]]
    return cuts == [(parent, position, count) for position in range(count)]


def match(first: Extent, second: Extent) -> Extent:
    """Return the extent of two vectors that must cover the same parameters."""
    if first and second and first != second:
        raise ValueError(f"{describe(first)} and {describe(second)} cover different parameters")
    return first or second


def describe(extent: Extent) -> str:
    """Return an extent in words, such as `slice 0 of 4`."""
    if extent in {WHOLE, UNKNOWN}:
        return "a whole vector"
    if len(extent) > 1:
        return f"{len(extent)} joined slices"
    parent, position, count, _, _ = extent[0]
    text = f"slice {position} of {count}"
    return text if parent == WHOLE else f"{text} of {describe(parent)}"
