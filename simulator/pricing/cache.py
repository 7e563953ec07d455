"""Caches that cost models share: communication groups, kernel timings and profiles."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from typing_extensions import override

from rehearsal.simulator.cost_models.formulas.elementwise import is_scalar
from rehearsal.simulator.pricing.kernels import DeviceRates
from rehearsal.simulator.pricing.placement import CommGroup, GroupPlacement
from rehearsal.simulator.pricing.price import OpTiming
from rehearsal.simulator.primitives.workload import Phase, SequenceItem
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.measured_kernels import KernelTable
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import FlopPerSecond, Ratio

_MAX_CACHED_KERNELS = 8192


class TimingCache(dict[tuple[int, Phase], tuple[SequenceItem, OpTiming]]):
    """Timings keyed by item id and phase; each entry keeps its item alive."""

    @override
    def __reduce__(self) -> tuple[type[TimingCache], tuple[()]]:
        """Pickle as empty, because ids mean nothing in another process."""
        return TimingCache, ()


@dataclass(frozen=True, slots=True, eq=False)
class ByIdentity:
    """A cache key that compares and hashes its value by identity."""

    value: Any

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, ByIdentity) and self.value is other.value

    @override
    def __hash__(self) -> int:
        return id(self.value)


@lru_cache(maxsize=64)
def get_group_cache(_cluster: ByIdentity, _profile: ByIdentity) -> dict[GroupPlacement, CommGroup]:
    """Return the groups shared by all meshes on a cluster; equal plan sections are one object."""
    return {}


def get_kernel_cache(
    device: Device,
    profile: Profile,
    peaks: tuple[FlopPerSecond, FlopPerSecond],
    table: KernelTable | None,
    time_scale: Ratio,
) -> tuple[DeviceRates, TimingCache]:
    """Return the rates and kernel timings shared by layouts that differ in PP or DP size."""
    if not is_scalar(time_scale):  # a fit passes arrays, which are unhashable
        return DeviceRates(device, profile, *peaks), TimingCache()
    key = (ByIdentity(device), ByIdentity(profile), peaks, ByIdentity(table), time_scale)
    rates, timings = _kernel_cache(*key)
    if len(timings) > _MAX_CACHED_KERNELS:
        timings.clear()
    return rates, timings


@lru_cache(maxsize=16)
def _kernel_cache(
    device: ByIdentity, profile: ByIdentity, peaks: tuple[FlopPerSecond, FlopPerSecond], *_: object
) -> tuple[DeviceRates, TimingCache]:
    return DeviceRates(device.value, profile.value, *peaks), TimingCache()


def override_profile(profile: Profile, **values: Any) -> Profile:
    """Return a profile with overridden fields; equal overrides share one object."""
    changes = {name: value for name, value in values.items() if getattr(profile, name) != value}
    return _cached_override(ByIdentity(profile), *changes.items()) if changes else profile


@lru_cache(maxsize=64)
def _cached_override(profile: ByIdentity, *changes: tuple[str, Any]) -> Profile:
    overridden: Profile = replace(profile.value, **dict(changes))
    return overridden
