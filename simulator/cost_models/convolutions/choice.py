"""Which algorithm does a convolution run, how long does it take, what does it need?

The library is asked for the fastest (cuDNN's `Find`, PyTorch's `benchmark = True`), for
each layer and direction by itself; so the way is the one of least predicted time among
those that the shape allows and the platform offers.

Algorithms, and where each can be done:

    implicit-gemm  everywhere: the product, its operand gathered as it is read
    gemm           everywhere: the gathered operand written first, sample by sample
    direct         everywhere; of its own accord only where each channel is by itself
    winograd       filters of 3x3, stride 1, numbers of 2 or 4 bytes: F(2x2, 3x3) in
                   one kernel, not for weights; F(4x4, 3x3) in four
    fft            stride 1, numbers of 2 or 4 bytes, filters that fit a tile

The last three need a device that lists a rate in single precision. The last two are not
taken of their own accord where tensor cores multiply, which do not help with them.

Source of the conditions: cuDNN's developer guide, tables of supported algorithms, from
memory; that its tiled Fourier transform has tiles of 32x32: coaster-nn's documentation.

A workspace has 4 GiB at most, where another way needs less: TensorFlow's own limit
(`TF_CUDNN_WORKSPACE_LIMIT_IN_MB`, from memory), taken for all.

Limits: older libraries had fewer algorithms. `LIBRARIES` has one of them; a profile can
name others.
Sizes may be NumPy arrays in `fastest_time`, one entry a plan.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from math import inf

from rehearsal.models.work import Filtering, Work
from rehearsal.simulator.cost_models.convolutions.products import direct, explicit, implicit
from rehearsal.simulator.cost_models.convolutions.rates import Rates, Way
from rehearsal.simulator.cost_models.convolutions.transforms import (
    FOURIER_TILES,
    fourier,
    fused_winograd,
    winograd,
)
from rehearsal.simulator.cost_models.formulas.elementwise import is_number, minimum, where
from rehearsal.topologies.units import Bytes, Seconds, parse_quantity

_Ways = Callable[[Work, Filtering, Rates], Iterator[Way]]

WAYS: dict[str, _Ways] = {
    "implicit-gemm": implicit,
    "gemm": explicit,
    "direct": direct,
    "winograd": winograd,
    "fft": fourier,
}
"""The variants of each algorithm, by name."""

BEFORE_5_1 = ("implicit-gemm", "gemm", "direct", "winograd-fused", "fft")
"""What cuDNN had before 5.1, with which F(4x4, 3x3) came, by its release notes."""

LIBRARIES = {"cudnn-5.0": BEFORE_5_1}
"""Algorithms of older libraries that a plan can name."""

_FEWER = {"winograd-fused": fused_winograd}
"""Parts of algorithms, for profiles that name them."""

_LARGEST: Bytes = parse_quantity("4 GiB", "B")  # workspace

_IN_ANY_FORMAT = frozenset({"implicit-gemm", "gemm"})

_TRANSFORMS = frozenset({"winograd", "winograd-fused", "fft"})


def fastest(work: Work, rates: Rates, offered: Sequence[str] = ()) -> Way:
    """The fastest way to compute a convolution of one plan.

    Args:
        work: a convolution, with its dimensions.
        rates: of the device.
        offered: algorithms to choose among; empty for all. A single one is used even
            where a library would not; the implicit product, where it cannot be done.
    """
    return _fastest(work, rates, tuple(offered))


@lru_cache(maxsize=4096)
def _fastest(work: Work, rates: Rates, offered: tuple[str, ...]) -> Way:
    """What `fastest` finds: a plan asks for time and workspace, a sweep again."""
    return min(_ways(work, rates, offered), key=lambda way: (way.workspace > _LARGEST, way.time))


def fastest_time(work: Work, rates: Rates, offered: Sequence[str] = ()) -> Seconds:
    """Time of `fastest` for one plan, or for each of many."""
    if is_number(work.size):
        return fastest(work, rates, offered).time
    best = small = inf
    for way in _ways(work, rates, offered):
        best = minimum(best, way.time)
        small = minimum(small, where(way.workspace > _LARGEST, inf, way.time))
    return where(small < inf, small, best)


def workspace(work: Work, rates: Rates, offered: Sequence[str] = ()) -> Bytes:
    """Workspace of the fastest algorithm; zero for any other kernel [B]."""
    return fastest(work, rates, offered).workspace if work.filtering else 0.0


def _ways(work: Work, rates: Rates, offered: Sequence[str]) -> list[Way]:
    """Ways that the shape allows and the platform offers."""
    shape = work.filtering
    assert shape
    allowed = [
        name
        for name in offered or WAYS
        if _is_possible(name, shape) and (rates.has_vector or name in _IN_ANY_FORMAT)
    ]
    if len(allowed) > 1 and not _is_depthwise(shape):
        allowed = [name for name in allowed if name != "direct"]
    if len(allowed) > 1 and rates.is_on_tensor_cores:
        allowed = [name for name in allowed if name not in _TRANSFORMS]
    return [
        way
        for name in allowed or ["implicit-gemm"]
        for way in (WAYS | _FEWER)[name](work, shape, rates)
    ]


def _is_possible(algorithm: str, shape: Filtering) -> bool:
    is_dense = shape.stride == 1 and shape.element in {2, 4}
    if algorithm.startswith("winograd"):
        return is_dense and shape.kernel == (3, 3)
    if algorithm == "fft":
        return is_dense and 1 < max(shape.kernel) <= max(FOURIER_TILES) // 2
    return True


def _is_depthwise(shape: Filtering) -> bool:
    return shape.groups > 1 and shape.channels_in == 1
