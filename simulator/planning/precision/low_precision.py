"""FP8 and FP4 formats, which apply only to the GEMMs of linear layers.

Everything else stays in bf16. NVFP4's Hadamard transform has no kernel of its own: Transformer
Engine fuses it into the kernels that find the amax and that cast (its `hadamard_transform.h`).

Source: fp8-block, DeepSeek-V3, arXiv:2412.19437, section 3.3; mxfp8, the OCP
Microscaling Formats specification 1.0; nvfp4, arXiv:2509.25149; all from memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, FlopPerSecond


class LowPrecisionFormat(NamedTuple):
    """The quantization format of GEMM operands.

    Fields:
        peak_dtype: The data sheet dtype whose peak FLOP/s applies.
        block_size: Activation elements per scale factor; 0 for per-tensor scaling.
        scale_bytes: Size of one block's scale factor.
        has_tensor_scale: Whether quantization needs the amax of the whole tensor.
    """

    peak_dtype: str
    dtype_bytes: Bytes
    block_size: int = 0
    scale_bytes: Bytes = 0.0
    has_tensor_scale: bool = True

    @property
    def bytes_per_element(self) -> Bytes:
        """Size of one element, including its fraction of a scale factor [B]."""
        return self.dtype_bytes + (self.scale_bytes / self.block_size if self.block_size else 0.0)


LOW_PRECISION_FORMATS: Mapping[str, LowPrecisionFormat] = {
    "fp8": LowPrecisionFormat("fp8", 1.0),
    "fp8-block": LowPrecisionFormat("fp8", 1.0, 128, 4.0, has_tensor_scale=False),
    "mxfp8": LowPrecisionFormat("fp8", 1.0, 32, 1.0, has_tensor_scale=False),
    "nvfp4": LowPrecisionFormat("fp4", 0.5, 16, 1.0),
}


def high_precision_dtype(precision: str) -> str:
    """Return the dtype of everything except FP8 or FP4 GEMMs: bf16, or `precision` itself."""
    return "bf16" if precision in LOW_PRECISION_FORMATS else precision


def peak_dtype_for(precision: str) -> str:
    """Return the data sheet dtype whose peak FLOP/s applies to a precision."""
    low_precision = LOW_PRECISION_FORMATS.get(precision)
    return low_precision.peak_dtype if low_precision else precision


def peak_flops(device: Device, precision: str) -> FlopPerSecond:
    """Return a device's peak compute throughput in a precision that it supports [FLOP/s]."""
    return device.peak[peak_dtype_for(precision)]


def supports_precision(device: Device, precision: str) -> bool:
    """Return whether a device can compute in a precision.

    MXFP8 needs hardware with FP4 units (Blackwell, CDNA 4). NVFP4 is NVIDIA-only.
    """
    if precision == "mxfp8" and "fp4" not in device.peak:
        return False
    if precision == "nvfp4" and device.is_other_vendor:
        return False
    return peak_dtype_for(precision) in device.peak
