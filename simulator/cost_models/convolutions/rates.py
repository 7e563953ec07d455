"""What a device achieves on convolutions, and what one way to compute them takes."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.work import Filtering
from rehearsal.topologies.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    Ratio,
    Seconds,
)


class Shared(NamedTuple):
    """What convolutions without tensor cores have in common, whatever the device.

    Fitted on every third convolution of DeepBench in single precision, for three
    devices together, with a rate and a start for each. The command for it, and what it
    finds today, stand in `calibration/fits/shared/convolutions.toml`.

    Fields:
        small_tiles: what tiles of a quarter of 128 x 128 reach of the rate.
        of_weights: what products for gradients of weights reach of the others' rate.
        of_strides: what products for gradients of inputs reach of it where a filter
            skips places.
        gathered: what convolutions reach of the memory's bandwidth, over kernels that
            copy maps.
        fused: what F(2x2, 3x3) in one kernel reach of a product's rate.
    """

    small_tiles: Ratio = 0.82
    of_weights: Ratio = 0.91
    of_strides: Ratio = 0.48
    gathered: Ratio = 0.71
    fused: Ratio = 0.69


class Rates(NamedTuple):
    """What a device achieves.

    Fields:
        num_units: streaming multiprocessors [1].
        product: of large products in the format of the plan [FLOP/s].
        vector: of large products in single precision, without tensor cores [FLOP/s].
        bandwidth: of the memory [B/s].
        kernel_time: of an empty kernel [s].
        has_vector: whether the device lists a rate in single precision.
        is_timed: whether the profile has constants of single convolutions, without
            tensor cores.
        is_reordered: whether maps have to be brought into the order of tensor cores,
            channels last, and back: frameworks keep those of 4 bytes the other way.
        is_old: whether the device has no tensor cores, and so cuDNN 5 or 6.
        tiles: that a unit multiplies at once where `is_timed` is so: two of a P100 in
            fp16 take as long as one [1].
        is_on_tensor_cores: whether these multiply in the format of the plan.
        has_image_kernels: whether they filter maps of few channels, too.
        is_early: whether they are those of V100 and T4, which wait for memory.
        shared: constants of convolutions that `is_timed` is about.
    """

    num_units: Count
    product: FlopPerSecond
    vector: FlopPerSecond
    bandwidth: BytesPerSecond
    kernel_time: Seconds
    is_timed: bool
    has_vector: bool = True
    is_reordered: bool = False
    is_old: bool = False
    tiles: Count = 1
    is_on_tensor_cores: bool = False
    has_image_kernels: bool = True
    is_early: bool = False
    shared: Shared = Shared()

    @property
    def places(self) -> Count:
        """Tiles that all units multiply at once [1]."""
        return self.num_units * self.tiles

    @property
    def gathering(self) -> BytesPerSecond:
        """What convolutions that `is_timed` is about reach of the memory's [B/s]."""
        return self.shared.gathered * self.bandwidth


class Way(NamedTuple):
    """One way to compute a convolution.

    Fields:
        algorithm: by name.
        variant: such as F(4x4, 3x3); empty if there is but one.
        time: on the device, kernels' starts included [s].
        flop: of its products, executed; a model's FLOP do not change [FLOP].
        size: bytes read and written [B].
        workspace: bytes set aside while it runs [B].
    """

    algorithm: str
    variant: str
    time: Seconds
    flop: Flop
    size: Bytes
    workspace: Bytes


def pixels(shape: Filtering) -> Count:
    """Places of an output map [1]."""
    return shape.output[0] * shape.output[1]


def taps(shape: Filtering) -> Count:
    """Weights of a filter, in one channel [1]."""
    return shape.kernel[0] * shape.kernel[1]
