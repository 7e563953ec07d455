"""A convolution without tensor cores, as a product of the numbers themselves."""

from __future__ import annotations

from rehearsal.models.work import Filtering, Work
from rehearsal.simulator.cost_models.convolutions.rates import Rates, taps
from rehearsal.simulator.cost_models.formulas.compute import matrix_time, memory_time, tiled_time
from rehearsal.simulator.cost_models.formulas.elementwise import ceil, maximum, minimum, where
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds

_ROWS: Count = 128

_WIDTHS = ((128, 0.0), (64, 0.5), (32, 1.0))
"""Columns of tiles of 128 rows, and the power of `small_tiles` that they reach.

The widths are in the names of cuDNN's kernels (from memory).
"""

_SPLITS = (1, 2, 4, 8, 16, 32, 64, 128)  # of the inner dimension, for weights

_FEW: Ratio = 0.45
"""Of a device's units: cuDNN 5 and 6 halve tiles only if less than so many have one.

Chosen among 0.30, 0.45 and 0.60, on the rows that `Shared` is fitted on: on a P100, 26
tiles of 128 x 128 take as long as 50, and 16 less.
"""


def vector_time(work: Work, shape: Filtering, rates: Rates) -> Seconds:
    """Time of the product, whose inner dimension is cut for weights alone."""
    moving = memory_time(work.size, rates.gathering)
    if shape.direction == "forward":
        dimensions = (work.rows, work.columns, work.inner, work.batch)
        return maximum(whole_time(*dimensions, rates), moving)
    if shape.direction == "input":
        time = maximum(_of_inputs(work, shape, rates), moving)
        zeros = shape.element * shape.samples * shape.inputs * (shape.stride > 1)
        return time + memory_time(zeros, rates.gathering)
    written: Bytes = shape.element * work.batch * work.rows * work.columns
    product = matrix_time(
        work.rows,
        work.columns,
        work.inner,
        work.batch,
        size=0.0 * work.size,
        num_units=rates.places,
        rate=rates.shared.of_weights * rates.product,
        bandwidth=rates.gathering,
        small_tiles=rates.shared.small_tiles,
        written=written,
        splits=_SPLITS,
    )
    return rates.kernel_time + maximum(product, moving)  # sums begin at zero


def _of_inputs(work: Work, shape: Filtering, rates: Rates) -> Seconds:
    """Products for gradients of inputs: summed over taps, or each tap by itself."""
    if shape.stride > 1:
        rates = rates._replace(product=rates.shared.of_strides * rates.product)
    single = whole_time(work.rows, work.columns, work.inner, work.batch, rates)
    if taps(shape) == 1:
        return single
    single += memory_time(shape.element * work.batch * work.rows * work.columns, rates.gathering)
    columns, inner = work.columns / taps(shape), work.inner * taps(shape)
    return minimum(single, whole_time(work.rows, columns, inner, work.batch, rates))


def whole_time(rows: Count, columns: Count, inner: Count, batch: Count, rates: Rates) -> Seconds:
    """Time of a product in tiles whose inner dimension is not cut."""
    wide, half, narrow = (
        tiled_time(
            rows,
            columns,
            inner,
            batch,
            tile_rows=_ROWS,
            tile_columns=width,
            num_units=rates.places,
            rate=rates.product * rates.shared.small_tiles**power,
        )
        for width, power in _WIDTHS
    )
    if rates.tiles > 1:  # kernels in fp16 have none of 32 columns
        narrow = half
    if not rates.is_old:
        return minimum(minimum(wide, half), narrow)
    (widest, _), (halved, _), (narrowest, _) = _WIDTHS
    fitting = where(columns > halved, wide, where(columns > narrowest, half, narrow))
    smaller = where(columns > halved, half, narrow)
    width = where(columns > halved, widest, where(columns > narrowest, halved, narrowest))
    tiles = batch * ceil(rows / _ROWS) * ceil(columns / width)
    is_few = tiles < _FEW * rates.num_units
    return where(is_few, minimum(fitting, smaller), fitting)
