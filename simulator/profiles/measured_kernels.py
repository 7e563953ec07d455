"""Tables of measured kernel times, with one curve per kernel function.

A profile may contain `[kernels.FORMAT]` tables, keyed by `KernelWork.function`. Each point holds a
kernel's dimensions, FLOP, bytes and time. The cost model interpolates the ratio of measured time to
roofline time between points.

On a GPU of the catalogue, each point also has its slowdown against the built-in rates. Transformers
take these instead of the times, and so keep all that was not measured.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rehearsal.units import Bytes, BytesPerSecond, Flop, FlopPerSecond, Ratio, Seconds

COPY_FUNCTION = "device copy"
"""The function of the large copy whose time gives the memory bandwidth."""

GEMM_PREFIX = "product "
"""The start of the functions of a linear layer's GEMMs."""


@dataclass(frozen=True, slots=True)
class KernelMeasurement:
    """One measured kernel.

    Fields:
        dims: Problem size, such as M, N and K of a GEMM, or the bytes of a memory-bound kernel.
        bytes_accessed: Bytes read and written, each counted once.
        time: Median duration.
    """

    dims: tuple[float, ...]
    flop: Flop
    bytes_accessed: Bytes
    time: Seconds


@dataclass(frozen=True, slots=True)
class KernelTable:
    """The measured kernels of one number format, and the roofline they are compared with.

    Fields:
        start: Time of an empty kernel.
        rate: FLOP/s of the fastest GEMM.
        bandwidth: Bandwidth of the fastest copy.
        points: Measurements by `KernelWork.function`.
        slowdowns: For each of `points`, its time over that at the device's built-in rates. Empty if
            the device is not in the catalogue.
    """

    start: Seconds
    rate: FlopPerSecond
    bandwidth: BytesPerSecond
    points: Mapping[str, tuple[KernelMeasurement, ...]]
    slowdowns: Mapping[str, tuple[Ratio, ...]] = field(default_factory=dict)
