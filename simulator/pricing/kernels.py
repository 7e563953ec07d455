"""What does a kernel take on a device, by the formula of its kind?

Where a plan's device has measured kernels, those go before (`measured_kernels.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache

from rehearsal.models.work import Attended, Work
from rehearsal.simulator.cost_models.convolutions.choice import (
    fastest_time as fastest_convolution_time,
)
from rehearsal.simulator.cost_models.convolutions.rates import Rates
from rehearsal.simulator.cost_models.formulas.attention import attention_time
from rehearsal.simulator.cost_models.formulas.compute import (
    grouped_time,
    matrix_time,
    memory_time,
    roofline_time,
)
from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum, where
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import (
    BytesPerSecond,
    Count,
    FlopPerSecond,
    PerSecond,
    Ratio,
    Seconds,
)

_PRODUCTS = frozenset({"matrix", "grouped", "attention"})
_PACKED = 2  # numbers of 16 bits that units for fp32 may take at once
_EARLY = frozenset({"volta", "turing"})  # architectures with the first tensor cores
_NARROW = _EARLY | {"cdna-2"}  # with 64 lanes for fp32 a multiprocessor
_ALIGNED = 8  # numbers of two bytes in 16 B, which tensor cores load at once
_OF_GA100 = 8  # its tensor cores do 16 times what its lanes do, other Ampere's 4 times


@dataclass(frozen=True, eq=False)
class Achieved:
    """A device under a profile, in a plan's number format.

    Fields:
        device: its data sheet.
        profile: what of the sheet is achieved.
        peak: dense rate of the number format [FLOP/s].
        narrow_peak: that of products whose factors are cast to a narrower one
            [FLOP/s].
    """

    device: Device
    profile: Profile
    peak: FlopPerSecond
    narrow_peak: FlopPerSecond

    @cached_property
    def bandwidth(self) -> BytesPerSecond:
        """What large kernels between products reach of the memory's [B/s]."""
        return self.profile.memory_efficiency * self.device.memory_bandwidth

    @cached_property
    def maps_bandwidth(self) -> BytesPerSecond:
        """What kernels over feature maps reach of the memory's [B/s]."""
        share = self.profile.maps_efficiency or self.profile.memory_efficiency
        return share * self.device.memory_bandwidth

    @cached_property
    def num_units(self) -> Count:
        """Streaming multiprocessors, or 1 for a device without [1]."""
        return max(self.device.num_units, 1)

    @cached_property
    def product_efficiency(self) -> Ratio:
        """Share of the format's peak that large products reach [1]."""
        profile = self.profile
        return profile.matrix_efficiency * (profile.vector_efficiency**self.is_vector)

    @cached_property
    def is_vector(self) -> bool:
        """Whether no tensor cores help with the format.

        Those of the data centre are eight times as fast as fp32, and those of GeForce
        twice, as is packed fp16 without any. A device that lists tf32 has some.
        """
        peaks = self.device.peak
        packed = 1 if "tf32" in peaks else _PACKED
        return self.peak <= packed * peaks.get("fp32", 0.0)

    @cached_property
    def _has_tensor_cores(self) -> bool:
        """Whether the device multiplies any format faster than vector units do."""
        peaks = self.device.peak
        return "tf32" in peaks or max(peaks.values()) > _PACKED * peaks.get("fp32", 0.0)

    @cached_property
    def vector_rate(self) -> FlopPerSecond:
        """What large products reach without tensor cores [FLOP/s]."""
        share = self.profile.matrix_efficiency * self.profile.vector_efficiency
        return share * self.device.peak.get("fp32", self.peak)

    @cached_property
    def function_rate(self) -> PerSecond:
        """Exponentials and the like that all units compute [1/s].

        A multiprocessor has 16 units for them beside its lanes for fp32, each of which
        does two FLOP at a time: 64 up to A100, 128 since. A device without fp32 is
        taken to hide them.

        Source: NVIDIA, CUDA C++ Programming Guide, throughput of native arithmetic.
        """
        device, rate = self.device, self.device.peak.get("fp32", math.inf)
        is_ga100 = device.architecture == "ampere" and (
            device.peak.get("fp16", 0.0) > _OF_GA100 * rate
        )
        lanes = 64 if is_ga100 or device.architecture in _NARROW else 128
        return 16 * rate / (2 * lanes)

    @cached_property
    def convolution_rates(self) -> Rates:
        """What the device achieves on the products and copies of a convolution."""
        is_in_order = self.profile.has_channels_last
        if is_in_order is None:
            is_in_order = self.peak != self.device.peak.get("tf32")
        profile = self.profile
        vector = self.vector_rate
        own = (
            profile.vector_convolutions
            if self._has_tensor_cores
            else profile.convolution_efficiency
        )
        if own:
            vector = own * self.device.peak.get("fp32", self.peak)
        if not self.is_vector:
            own = profile.convolution_efficiency
        has_own = self.is_vector and profile.convolution_time > 0
        is_packed = has_own and self.peak > self.device.peak.get("fp32", self.peak)
        starting = profile.convolution_time if has_own else profile.kernel_time
        return Rates(
            num_units=self.num_units,
            product=(own or self.product_efficiency) * self.peak,
            vector=vector,
            bandwidth=self.maps_bandwidth,
            kernel_time=starting,
            is_timed=has_own,
            has_vector="fp32" in self.device.peak,
            is_reordered=not self.is_vector and not is_in_order,
            is_old=not self._has_tensor_cores,
            tiles=_PACKED if is_packed else 1,
            is_on_tensor_cores=not self.is_vector,
            has_image_kernels=self.is_vector or (is_in_order and self.profile.has_image_kernels),
            is_early=not self.is_vector and self.device.architecture in _EARLY,
        )


def formula_time(work: Work, achieved: Achieved) -> Seconds:
    """Device time of a kernel, or of the several that `work` names.

    Args:
        work: what it does.
        achieved: the device and the rates that it reaches.
    """
    profile = achieved.profile
    if work.filtering and work.kind in _PRODUCTS:
        offered = profile.convolutions
        return fastest_convolution_time(work, achieved.convolution_rates, offered)
    starting = work.launches * profile.kernel_time
    if work.attended:
        return starting + _attention_time(work, work.attended, achieved)
    if work.kind in _PRODUCTS:
        return starting + _product_time(work, achieved)
    if work.kind == "local":
        rate = achieved.product_efficiency * achieved.peak
        return starting + roofline_time(
            work.flop, work.size, rate=rate, bandwidth=achieved.bandwidth
        )
    if work.kind == "maps":
        return starting + memory_time(work.size, achieved.maps_bandwidth)
    efficiency = profile.memory_efficiency
    if work.kind != "memory":
        is_loss = work.kind == "loss"
        efficiency = profile.loss_efficiency if is_loss else profile.scores_efficiency
    return starting + memory_time(work.size, efficiency * achieved.device.memory_bandwidth)


def _attention_time(work: Work, attended: Attended, achieved: Achieved) -> Seconds:
    """Time of flash attention."""
    profile = achieved.profile
    backward = profile.attention_backward if attended.is_backward else 1.0
    forward = profile.attention_efficiency
    sustained = backward * profile.attention_sustained
    efficiency = minimum(forward * backward, maximum(forward, 1.0))
    return attention_time(
        work.rows,
        work.columns,
        attended.heads,
        attended.filled,
        flop=attended.flop,
        functions=attended.functions * (1 - profile.hidden_functions),
        size=attended.moved,
        num_units=achieved.num_units,
        rate=efficiency * achieved.peak,
        function_rate=backward * achieved.function_rate,
        bandwidth=achieved.bandwidth,
        sustained_rate=where(sustained > 0, sustained * achieved.peak, math.inf),
        ramp=profile.attention_ramp,
        tail=profile.attention_tail,
    )


def _product_time(work: Work, achieved: Achieved) -> Seconds:
    """Time of a product, of many small ones, or of scores by which keys are chosen."""
    profile = achieved.profile
    peak = achieved.peak
    if work.is_narrow:
        peak = achieved.narrow_peak * profile.narrow_efficiency
    if work.kind == "attention":
        rate = peak * profile.attention_efficiency
        limit = profile.attention_sustained
        sustained = where(limit > 0, limit, 1.0)
    else:
        rate, sustained = (peak * achieved.product_efficiency, profile.sustained_efficiency)
    if work.kind == "matrix":
        rate = where(_is_misaligned(work), achieved.vector_rate, rate)
    formula = grouped_time if work.kind == "grouped" else matrix_time
    dimensions = (work.rows, work.columns, work.inner, work.batch)
    rates = {
        "size": work.size,
        "num_units": achieved.num_units,
        "rate": rate,
        "bandwidth": achieved.bandwidth,
        "sustained_rate": peak * sustained,
        "tile_time": profile.tile_time,
        "wave_rounding": profile.wave_rounding,
    }
    if work.is_narrow:
        own = profile.narrow_tile_time
        rates["tile_time"] = where(own > 0, own, profile.tile_time)
        rates["sustained_rate"] = peak * sustained * profile.narrow_sustained
    if work.kind == "grouped":
        rates["rate"] = rate * profile.grouped_efficiency
        rates["overlap"] = profile.grouped_overlap
    if work.kind == "matrix" and achieved.is_vector and profile.small_tiles:
        rates["small_tiles"] = profile.small_tiles
    try:
        return _known_time(formula, *dimensions, **rates)
    except TypeError:  # the arrays of a fit have no hash
        return _time(formula, *dimensions, **rates)


def _time(formula: Callable[..., Seconds], *dimensions: Count, **rates: float) -> float:
    """Time by a formula that tries all tiles."""
    return formula(*dimensions, **rates)


_known_time = lru_cache(maxsize=4096)(_time)
"""The same for one plan, whose products come back in the next."""


def _is_misaligned(work: Work) -> Count:
    """Whether a batched product is one that tensor cores are not used for.

    The rows of each matrix begin at multiples of 16 B if they are of multiples of eight
    numbers of two bytes, which heads of 108 are not.

    Source: NVIDIA/cutlass, issue 75 (kernels for tensor cores load 128 aligned bits).
        That batched products then run as if on vector units of fp32 is inferred from
        BigScience's trials of heads (chronicles-prequel.md); single products, which
        libraries pad or split, are left alone.
    """
    of_eight = (work.columns % _ALIGNED == 0) * (work.inner % _ALIGNED == 0)
    return (work.batch > 1) * (1 - of_eight)
