"""A convolution on the first tensor cores, those of V100 and T4.

Their kernels bring numbers through registers, and hide that behind products only in
part; later devices copy beside them. The form, and how many channels are multiplied at
once, were read off DeepBench's convolutions in fp16 on a V100, with channels last
(cuDNN 7.6.2).
"""

from __future__ import annotations

from rehearsal.models.work import Filtering, Work
from rehearsal.simulator.cost_models.convolutions.rates import Rates, taps
from rehearsal.simulator.cost_models.formulas.compute import matrix_time, memory_time
from rehearsal.simulator.cost_models.formulas.elementwise import ceil
from rehearsal.topologies.units import Bytes, Count, Seconds

_AT_ONCE: Bytes = 64.0
"""Channels of one place are multiplied so many bytes at a time.

In fp16, maps of 8 and 16 channels take as long as if they had 32.
"""

_SUM: Bytes = 4.0  # of a number of a part, when weights' gradients are added


def early_time(work: Work, shape: Filtering, rates: Rates) -> Seconds:
    """Time of the product and of its bytes, T = √(P² + M²)."""
    if shape.direction == "input":
        product = _of_inputs(work, shape, rates)
    else:
        product = _cut(work, shape, rates)
    moving = memory_time(work.size, rates.bandwidth)
    time: Seconds = (product**2 + moving**2) ** 0.5
    return time


def _cut(work: Work, shape: Filtering, rates: Rates) -> Seconds:
    """Product for outputs or weights, whose inner dimension may be cut."""
    channels = taps(shape) * _padded(shape.channels_in, shape)
    is_forward = shape.direction == "forward"
    return matrix_time(
        work.rows if is_forward else channels,
        work.columns,
        channels if is_forward else work.inner,
        1,
        size=0.0 * work.size,
        num_units=rates.num_units,
        rate=rates.product,
        bandwidth=rates.bandwidth,
        written=(shape.element if is_forward else _SUM) * work.rows * work.columns,
    )


def _of_inputs(work: Work, shape: Filtering, rates: Rates) -> Seconds:
    """Product for inputs, after a kernel that turns the filters around.

    Inputs that a stride tells apart meet different taps of a filter: each kind is a
    product by itself. None is cut.
    """
    kinds = min(shape.stride, shape.kernel[0]) * min(shape.stride, shape.kernel[1])
    places = shape.samples * shape.inputs / shape.channels_in
    product = matrix_time(
        places / shape.stride**2,
        shape.channels_in,
        taps(shape) / kinds * _padded(shape.channels_out, shape),
        kinds,
        size=0.0 * work.size,
        num_units=rates.num_units,
        rate=rates.product,
        bandwidth=rates.bandwidth,
        splits=(1,),
    )
    filters = shape.element * taps(shape) * shape.channels_in * shape.channels_out
    turning = rates.kernel_time + memory_time(2 * filters, rates.bandwidth)
    return product + turning


def _padded(channels: Count, shape: Filtering) -> Count:
    """Channels of a place, as many as are multiplied."""
    step = _AT_ONCE / shape.element
    return step * ceil(channels / step)
