"""A convolution as products of the numbers themselves: time, bytes, workspace."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from rehearsal.models.work import Filtering, Work
from rehearsal.simulator.cost_models.convolutions.early_tensor_cores import early_time
from rehearsal.simulator.cost_models.convolutions.rates import Rates, Way, pixels, taps
from rehearsal.simulator.cost_models.convolutions.vector_units import vector_time
from rehearsal.simulator.cost_models.formulas.compute import matrix_time, memory_time, tiled_time
from rehearsal.simulator.cost_models.formulas.convolution import column_bytes, direct_time
from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.topologies.units import Bytes, Seconds

NARROW_TILE = (128, 32, 0.6)
"""A tile of convolutions for few channels: rows, columns, relative efficiency.

Its shape is in the names of cuDNN's kernels (from memory); its efficiency is taken to
be that of the next larger tile.
"""

_LOADED: Bytes = 16.0  # by a thread at once
_Product = Callable[[Work, Filtering, Rates], Seconds]


def implicit(work: Work, shape: Filtering, rates: Rates) -> Iterator[Way]:
    """Product whose operand is gathered as it is read."""
    if not (rates.has_image_kernels or rates.is_early) and _is_misaligned(shape):
        rates = rates._replace(product=rates.vector, is_reordered=False)
    compute: _Product = vector_time if rates.is_timed else _as_product
    if rates.is_early and shape.groups == 1:
        compute = early_time
    time, size = rates.kernel_time + compute(work, shape, rates), work.size
    if rates.is_reordered:
        size = 3 * work.size  # read and written once more
        time += 2 * rates.kernel_time + memory_time(2 * work.size, rates.bandwidth)
    yield Way("implicit-gemm", "", time, work.flop, size, 0.0)


def _is_misaligned(shape: Filtering) -> bool:
    """Whether the input has too few channels for tensor cores, as images have.

    They load 16 B at once, which are channels of one pixel. That such maps are then
    convolved without them is inferred from steps of AlexNet on an A100, with channels
    first in tf32, and last in fp16 under XLA (lambda-tensorflow). PyTorch and NVIDIA's
    MXNet have kernels for images with channels last.
    """
    return shape.groups == 1 and shape.channels_in * shape.element < _LOADED


def _as_product(work: Work, _: Filtering, rates: Rates) -> Seconds:
    """Time of the product by any tile, or by a narrow one."""
    tile_rows, tile_columns, efficiency = NARROW_TILE
    product = matrix_time(
        work.rows,
        work.columns,
        work.inner,
        work.batch,
        size=work.size,
        num_units=rates.num_units,
        rate=rates.product,
        bandwidth=rates.bandwidth,
    )
    narrow = tiled_time(
        work.rows,
        work.columns,
        work.inner,
        work.batch,
        tile_rows=tile_rows,
        tile_columns=tile_columns,
        num_units=rates.num_units,
        rate=rates.product * efficiency,
    )
    return minimum(product, maximum(narrow, memory_time(work.size, rates.bandwidth)))


def explicit(work: Work, shape: Filtering, rates: Rates) -> Iterator[Way]:
    """Im2col and a product for each sample, or its reverse."""
    channels = shape.groups * shape.channels_in
    columns = column_bytes(pixels(shape), channels, taps(shape), shape.element)
    image = shape.element * shape.inputs
    rows, inner = work.rows, work.inner
    if shape.direction == "weight":
        inner = inner / shape.samples
    else:
        rows = rows / shape.samples
    product = columns + work.size / shape.samples - image
    sample = matrix_time(
        rows,
        work.columns,
        inner,
        work.batch,
        size=product,
        num_units=rates.num_units,
        rate=rates.product,
        bandwidth=rates.bandwidth,
    )
    copy = image + columns
    time = 2 * rates.kernel_time + memory_time(copy, rates.bandwidth) + sample
    size = shape.samples * (copy + product)
    yield Way("gemm", "", shape.samples * time, work.flop, size, columns)


def direct(work: Work, _: Filtering, rates: Rates) -> Iterator[Way]:
    """Sum tap by tap."""
    time = direct_time(work.flop, work.size, rate=rates.vector, bandwidth=rates.bandwidth)
    time += rates.kernel_time
    yield Way("direct", "", time, work.flop, work.size, 0.0)
