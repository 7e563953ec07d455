"""The FLOP rates and bandwidth that a device achieves on convolutions."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.kernel_work import ConvShape
from rehearsal.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    Ratio,
    Seconds,
)


class ConvEfficiencies(NamedTuple):
    """Device-independent efficiencies of convolutions without tensor cores.

    They were fitted to a third of DeepBench's fp32 convolutions on three devices; see
    `tools/fitting/configs/convolutions.toml` for the command and its result.

    Fields:
        small_tiles: FLOP rate of GEMM tiles with a quarter of the area of a 128 x 128 tile,
            relative to that tile.
        of_weights: FLOP rate of weight-gradient GEMMs relative to forward GEMMs.
        of_strides: FLOP rate of input-gradient GEMMs with a stride above 1, relative to stride 1.
        gathered: Memory bandwidth of a convolution relative to kernels that copy feature maps.
        fused: FLOP rate of fused Winograd F(2x2, 3x3) relative to a GEMM.
    """

    small_tiles: Ratio = 0.82
    of_weights: Ratio = 0.91
    of_strides: Ratio = 0.48
    gathered: Ratio = 0.71
    fused: Ratio = 0.69


class ConvRates(NamedTuple):
    """The FLOP rates, bandwidth and features of a device that determine convolution time.

    Fields:
        gemm_rate: Rate of large GEMMs in the plan's dtype.
        fp32_rate: Rate of large fp32 GEMMs without tensor cores.
        kernel_time: Duration of an empty kernel.
        is_conv_calibrated: Whether the profile was fitted on single convolutions without tensor
            cores. Only then do `efficiencies` and `tiles_per_sm` apply.
        needs_layout_transpose: Whether feature maps must be transposed to channels-last and back
            for tensor cores. Frameworks keep 4-byte dtypes channels-first.
        is_pre_volta: Whether the device has no tensor cores, and so runs cuDNN 5 or 6.
        tiles_per_sm: Tiles that an SM computes at once: two on a P100 in fp16.
        has_few_channel_kernels: Whether tensor cores also handle inputs like RGB images.
        is_miopen: Whether the library is AMD's MIOpen rather than cuDNN.
        has_depthwise_kernels: False on channels-first feature maps, which get reference kernels.
    """

    num_sms: Count
    gemm_rate: FlopPerSecond
    fp32_rate: FlopPerSecond
    bandwidth: BytesPerSecond
    kernel_time: Seconds
    is_conv_calibrated: bool
    has_fp32: bool = True
    needs_layout_transpose: bool = False
    is_pre_volta: bool = False
    tiles_per_sm: Count = 1
    uses_tensor_cores: bool = False
    has_few_channel_kernels: bool = True
    is_volta_or_turing: bool = False
    is_miopen: bool = False
    has_depthwise_kernels: bool = True
    efficiencies: ConvEfficiencies = ConvEfficiencies()

    @property
    def tiles_per_wave(self) -> Count:
        """The number of tiles that all SMs compute at once."""
        return self.num_sms * self.tiles_per_sm

    @property
    def gather_bandwidth(self) -> BytesPerSecond:
        """The memory bandwidth that calibrated convolutions achieve when gathering inputs."""
        return self.efficiencies.gathered * self.bandwidth


class ConvEstimate(NamedTuple):
    """The estimated cost of a convolution with one algorithm.

    Fields:
        variant: Winograd or FFT tile, such as F(4x4, 3x3); empty for other algorithms.
        time: Device time, including the fixed time of each kernel.
        flop: Executed GEMM FLOP, which may differ from the model FLOP.
    """

    algorithm: str
    variant: str
    time: Seconds
    flop: Flop
    bytes_accessed: Bytes
    workspace: Bytes


def num_output_pixels(shape: ConvShape) -> Count:
    """Return the height times the width of an output feature map."""
    return shape.output_size[0] * shape.output_size[1]


def num_filter_taps(shape: ConvShape) -> Count:
    """Return the height times the width of a filter."""
    return shape.kernel_size[0] * shape.kernel_size[1]
