"""Select the algorithm of a convolution and estimate its time and workspace.

Frameworks ask the library for the fastest algorithm per layer and direction (cuDNN's `Find`,
PyTorch's `benchmark = True`). So this module selects the shortest estimate among the algorithms
that the shape allows and the platform offers:

    implicit-gemm  any shape; the GEMM gathers its operand while reading it
    gemm           any shape; explicit im2col, one sample at a time
    direct         any shape; selected automatically only if depthwise
    winograd       3x3 filters, stride 1, 2- or 4-byte dtypes; F(2x2, 3x3) in one
                   kernel (not for wgrad), F(4x4, 3x3) in four
    fft            stride 1, 2- or 4-byte dtypes, filters that fit a tile

The last three need a device that lists an fp32 peak. The last two do not benefit from tensor cores
and are not selected automatically if the dtype runs on them.

The workspace is limited to 4 GiB if any algorithm fits. That is TensorFlow's limit
(`TF_CUDNN_WORKSPACE_LIMIT_IN_MB`, from memory), applied to all frameworks.

Source: the tables of supported algorithms in cuDNN's developer guide, from memory; coaster-nn's
documentation for cuDNN's 32x32 FFT tiles.

Limits: older libraries had fewer algorithms. `LEGACY_CONV_LIBRARIES` lists one such library, and a
profile can name others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from math import inf

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.algorithms.convolutions.gemm_algorithms import (
    estimate_direct,
    estimate_im2col_gemm,
    estimate_implicit_gemm,
)
from rehearsal.simulator.algorithms.convolutions.rates import ConvEstimate, ConvRates
from rehearsal.simulator.algorithms.convolutions.winograd_fft import (
    FFT_TILE_SIZES,
    estimate_fft,
    estimate_fused_winograd,
    estimate_winograd,
)
from rehearsal.simulator.formulas.scalar_or_array import is_scalar, minimum, where
from rehearsal.units import Bytes, Seconds, parse_quantity

_Estimator = Callable[[KernelWork, ConvShape, ConvRates], Iterator[ConvEstimate]]

CONV_ESTIMATORS: dict[str, _Estimator] = {
    "implicit-gemm": estimate_implicit_gemm,
    "gemm": estimate_im2col_gemm,
    "direct": estimate_direct,
    "winograd": estimate_winograd,
    "fft": estimate_fft,
}

# F(4x4, 3x3) came with cuDNN 5.1, according to its release notes.
CUDNN_5_0_ALGORITHMS = ("implicit-gemm", "gemm", "direct", "winograd-fused", "fft")

LEGACY_CONV_LIBRARIES = {"cudnn-5.0": CUDNN_5_0_ALGORITHMS}  # a plan can name these

_VARIANT_ESTIMATORS = {"winograd-fused": estimate_fused_winograd}  # used only if named

_MAX_WORKSPACE_BYTES: Bytes = parse_quantity("4 GiB", "B")

_ANY_DTYPE_ALGORITHMS = frozenset({"implicit-gemm", "gemm"})

_TRANSFORM_ALGORITHMS = frozenset({"winograd", "winograd-fused", "fft"})


def select_conv_algorithm(
    kernel: KernelWork, rates: ConvRates, algorithms: Sequence[str] = ()
) -> ConvEstimate:
    """Return the estimate of the fastest algorithm for a convolution.

    Args:
        algorithms: Candidates; empty for all. A single candidate is used even if a library would
            not select it. Implicit GEMM is the fallback if none applies.
    """
    return _cached_selection(kernel, rates, tuple(algorithms))


@lru_cache(maxsize=4096)
def _cached_selection(
    kernel: KernelWork, rates: ConvRates, algorithms: tuple[str, ...]
) -> ConvEstimate:
    # False sorts first, so an oversized workspace is chosen only if no algorithm fits.
    return min(
        _candidate_estimates(kernel, rates, algorithms),
        key=lambda estimate: (estimate.workspace > _MAX_WORKSPACE_BYTES, estimate.time),
    )


def conv_time(kernel: KernelWork, rates: ConvRates, algorithms: Sequence[str] = ()) -> Seconds:
    """Return a convolution's time with its fastest algorithm; sizes may be NumPy arrays."""
    if is_scalar(kernel.bytes_accessed):
        return select_conv_algorithm(kernel, rates, algorithms).time
    min_time = min_time_within_limit = inf
    for estimate in _candidate_estimates(kernel, rates, algorithms):
        min_time = minimum(min_time, estimate.time)
        time_if_fits = where(estimate.workspace > _MAX_WORKSPACE_BYTES, inf, estimate.time)
        min_time_within_limit = minimum(min_time_within_limit, time_if_fits)
    return where(min_time_within_limit < inf, min_time_within_limit, min_time)


def conv_workspace_bytes(
    kernel: KernelWork, rates: ConvRates, algorithms: Sequence[str] = ()
) -> Bytes:
    """Return the workspace bytes of a convolution's fastest algorithm; 0 for other kernels."""
    return select_conv_algorithm(kernel, rates, algorithms).workspace if kernel.conv_shape else 0.0


def _candidate_estimates(
    kernel: KernelWork, rates: ConvRates, algorithms: Sequence[str]
) -> list[ConvEstimate]:
    """Return the cost of each algorithm that supports the convolution on this device."""
    shape = kernel.conv_shape
    assert shape
    allowed_algorithms = [
        name
        for name in algorithms or CONV_ESTIMATORS
        if _supports_shape(name, shape) and (rates.has_fp32 or name in _ANY_DTYPE_ALGORITHMS)
    ]
    if "direct" in allowed_algorithms and shape.is_depthwise and not rates.has_depthwise_kernels:
        allowed_algorithms = ["direct"]
    if len(allowed_algorithms) > 1 and not shape.is_depthwise:
        allowed_algorithms = [name for name in allowed_algorithms if name != "direct"]
    if len(allowed_algorithms) > 1 and rates.uses_tensor_cores:
        allowed_algorithms = [
            name for name in allowed_algorithms if name not in _TRANSFORM_ALGORITHMS
        ]
    return [
        estimate
        for name in allowed_algorithms or ["implicit-gemm"]
        for estimate in (CONV_ESTIMATORS | _VARIANT_ESTIMATORS)[name](kernel, shape, rates)
    ]


def _supports_shape(algorithm: str, shape: ConvShape) -> bool:
    is_transformable = shape.stride == 1 and shape.dtype_bytes in {2, 4}
    if algorithm.startswith("winograd"):
        return is_transformable and shape.kernel_size == (3, 3)
    if algorithm == "fft":
        return is_transformable and 1 < max(shape.kernel_size) <= max(FFT_TILE_SIZES) // 2
    return True
