"""Spatial sharding of sliding-window operators, and their halo exchanges.

The TP ranks form a 2-D grid. Each holds a patch of the output and its weights, and receives from
its neighbours the inputs that its windows read beyond its own patch.

Limits: every feature map is split evenly: of n positions on g ranks, rank i starts at i n // g.
Positions that the stride skips count as read.
"""

from __future__ import annotations

from itertools import product
from math import isqrt
from typing import NamedTuple


class Window(NamedTuple):
    """The size and stride of a sliding window along one dimension."""

    size: int
    stride: int = 1

    def input_extent(self, num_outputs: float) -> float:
        """Return the number of input positions that `num_outputs` consecutive outputs read."""
        return (num_outputs - 1) * self.stride + self.size


class RankGrid(NamedTuple):
    """The 2-D grid of TP ranks over which a feature map's height and width are split."""

    rows: int
    columns: int

    def rank_by_cell(self) -> dict[tuple[int, int], int]:
        """Return the rank of each `(row, column)` cell.

        While both sides are even, ranks follow a Z-order curve, so that the ranks of a node are
        neighbours in both dimensions. Otherwise the order is row-major.

        >>> ranks = RankGrid(2, 4).rank_by_cell()
        >>> sorted(ranks, key=ranks.get)[:5]
        [(0, 0), (0, 1), (1, 0), (1, 1), (0, 2)]
        """
        if self.rows % 2 or self.columns % 2:
            cells = product(range(self.rows), range(self.columns))
            return {cell: rank for rank, cell in enumerate(cells)}
        block_ranks = RankGrid(self.rows // 2, self.columns // 2).rank_by_cell()
        return {
            (2 * row + down, 2 * column + right): 4 * rank + 2 * down + right
            for (row, column), rank in block_ranks.items()
            for down, right in product((0, 1), (0, 1))
        }


def build_rank_grid(num_ranks: float) -> RankGrid:
    """Arrange `num_ranks` in the 2-D grid closest to a square, with rows <= columns.

    >>> build_rank_grid(8)
    RankGrid(rows=2, columns=4)
    """
    grid_size = int(num_ranks)
    rows = next(n for n in range(isqrt(grid_size), 0, -1) if grid_size % n == 0)
    return RankGrid(rows, grid_size // rows)


def shard_ranges(length: int, num_ranks: int) -> list[range]:
    """Return the positions that each rank owns along one dimension.

    >>> shard_ranges(7, 3)
    [range(0, 2), range(2, 4), range(4, 7)]
    """
    return [range(i * length // num_ranks, (i + 1) * length // num_ranks) for i in range(num_ranks)]


class SlidingWindow(NamedTuple):
    """A window that slides over a feature map.

    Fields:
        channels: Values read at each input position.
        num_passes: Times the window slides over the map in sequence, each time reading an equal
            share of `channels`.
    """

    window: Window
    channels: int
    input_size: tuple[int, int]
    output_size: tuple[int, int]
    num_passes: int = 1

    def max_patch_size(self, num_ranks: float) -> tuple[int, int]:
        """Return the height and width of the largest part of the output that one rank holds."""
        rows, columns = build_rank_grid(num_ranks)
        return -(-self.output_size[0] // rows), -(-self.output_size[1] // columns)

    def max_patch_fraction(self, num_ranks: float) -> float:
        """Return the largest fraction of the output feature map that one rank holds."""
        height, width = self.max_patch_size(num_ranks)
        return height * width / (self.output_size[0] * self.output_size[1])

    def patch_input_elements(self, num_ranks: float) -> float:
        """Return the number of input elements that the rank with the largest output reads."""
        sides = zip(self.max_patch_size(num_ranks), self.input_size, strict=True)
        height, width = (
            min(self.window.input_extent(patch_side), input_side)
            for patch_side, input_side in sides
        )
        return self.channels * height * width

    def halo_transfers(self, num_ranks: int) -> tuple[tuple[int, int, int], ...]:
        """Return `(owner, reader, elements per sample)` for each halo transfer."""
        grid = build_rank_grid(num_ranks)
        rank_by_cell = grid.rank_by_cell()
        overlaps = (
            (rank_by_cell[owner_row, owner_column], rank_by_cell[row, column], height * width)
            for (owner_row, row), height in self._count_overlapping_positions(0, grid.rows).items()
            for (owner_column, column), width in self._count_overlapping_positions(
                1, grid.columns
            ).items()
        )
        return tuple(
            (owner, reader, self.channels * num_positions)
            for owner, reader, num_positions in overlaps
            if owner != reader
        )

    def input_range(self, dimension: int, outputs: range) -> range:
        """Return the input positions, including padding, that `outputs` read."""
        size, stride = self.window
        extent = (self.output_size[dimension] - 1) * stride + size
        # The padding is not stored, so infer it from the extent of all windows.
        padding = max(0, extent - self.input_size[dimension]) // 2
        stop = (outputs.stop - 1) * stride - padding + size
        return range(outputs.start * stride - padding, stop)

    def _count_overlapping_positions(
        self, dimension: int, num_ranks: int
    ) -> dict[tuple[int, int], int]:
        """Count the input positions along a dimension that each rank reads from each owner."""
        overlaps: dict[tuple[int, int], int] = {}
        for reader, outputs in enumerate(shard_ranges(self.output_size[dimension], num_ranks)):
            read = self.input_range(dimension, outputs)
            for owner, owned in enumerate(shard_ranges(self.input_size[dimension], num_ranks)):
                overlap = min(read.stop, owned.stop) - max(read.start, owned.start)
                if outputs and overlap > 0:
                    overlaps[owner, reader] = overlap
        return overlaps
