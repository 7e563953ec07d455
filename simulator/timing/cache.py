"""Caches of process groups, kernel timings and calibration profiles for cost models."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any

from typing_extensions import override

from rehearsal.models.records import record
from rehearsal.simulator.primitives.workload import Phase, SequenceItem
from rehearsal.simulator.profiles.measured_kernels import KernelTable
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.group_placement import CommGroup, GroupPlacement
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.topologies.hardware import Device
from rehearsal.units import FlopPerSecond, Ratio

_MAX_CACHED_KERNELS = 8192


class TimingCache(dict[tuple[int, Phase], tuple[SequenceItem, OpTiming]]):
    """Op timings keyed by `(id(op), phase)`; each entry keeps its op alive."""

    @override
    def __reduce__(self) -> tuple[type[TimingCache], tuple[()]]:
        """Pickle as empty, because ids mean nothing in another process."""
        return TimingCache, ()


@record(eq=False)
class IdentityKey:
    """A cache key that compares and hashes its value by identity."""

    value: Any

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, IdentityKey) and self.value is other.value

    @override
    def __hash__(self) -> int:
        return id(self.value)


@lru_cache(maxsize=64)
def get_group_cache(
    _cluster: IdentityKey, _profile: IdentityKey
) -> dict[GroupPlacement, CommGroup]:
    """Return the process-group cache shared by all plans with this cluster and calibration."""
    return {}


def get_kernel_cache(
    device: Device,
    profile: Profile,
    peaks: tuple[FlopPerSecond, FlopPerSecond],
    table: KernelTable | None,
    time_scale: Ratio,
) -> tuple[DeviceRates, TimingCache]:
    """Return a device's achieved rates and the kernel timing cache that plans on it share."""
    cache_key = (IdentityKey(device), IdentityKey(profile), peaks, IdentityKey(table), time_scale)
    rates, timing_cache = _kernel_cache(*cache_key)
    if len(timing_cache) > _MAX_CACHED_KERNELS:
        timing_cache.clear()
    return rates, timing_cache


@lru_cache(maxsize=16)
def _kernel_cache(
    device: IdentityKey,
    profile: IdentityKey,
    peaks: tuple[FlopPerSecond, FlopPerSecond],
    *_: object,
) -> tuple[DeviceRates, TimingCache]:
    return DeviceRates(device.value, profile.value, *peaks), TimingCache()


def override_profile(profile: Profile, **overrides: Any) -> Profile:
    """Return a calibration profile with fields overridden; equal results are one object."""
    changes = {name: value for name, value in overrides.items() if getattr(profile, name) != value}
    return (
        _cached_overridden_profile(IdentityKey(profile), *changes.items()) if changes else profile
    )


@lru_cache(maxsize=64)
def _cached_overridden_profile(profile: IdentityKey, *changes: tuple[str, Any]) -> Profile:
    overridden: Profile = replace(profile.value, **dict(changes))
    return overridden
