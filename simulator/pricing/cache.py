"""Caches that cost models share: communication groups, kernel timings and profiles."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

from typing_extensions import override

from rehearsal.simulator.cost_models.formulas.elementwise import is_scalar
from rehearsal.simulator.pricing.kernels import DeviceRates
from rehearsal.simulator.pricing.placement import CommGroup, GroupPlacement
from rehearsal.simulator.pricing.price import OpTiming
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Axis, Pattern, Phase, SequenceItem
from rehearsal.topologies.hardware import Cluster, Device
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


class GroupCache(NamedTuple):
    """Cached communication groups.

    Fields:
        by_message: Keyed by axis, rank pair and pattern, for one mesh.
        by_placement: Shared by all meshes on the cluster.
    """

    by_message: dict[tuple[Axis, tuple[int, int], Pattern], CommGroup]
    by_placement: dict[GroupPlacement, CommGroup]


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


def get_group_cache(cluster: Cluster, profile: Profile, dims: ParallelDims) -> GroupCache:
    """Return the group cache of a mesh on a cluster.

    Cluster and profile are keyed by identity: equal plan sections share one object.
    """
    return _group_cache(ByIdentity(cluster), ByIdentity(profile), dims)


@lru_cache(maxsize=64)
def _group_cache(cluster: ByIdentity, profile: ByIdentity, _: ParallelDims) -> GroupCache:
    return GroupCache({}, _placement_cache(cluster, profile))


@lru_cache(maxsize=64)
def _placement_cache(*_: ByIdentity) -> dict[GroupPlacement, CommGroup]:
    return {}


def get_device_rates(
    device: Device,
    profile: Profile,
    peak_flops: FlopPerSecond,
    low_precision_peak_flops: FlopPerSecond,
) -> DeviceRates:
    """Return one shared `DeviceRates` per argument set, so rates are derived once."""
    return _cached_device_rates(
        ByIdentity(device), ByIdentity(profile), peak_flops, low_precision_peak_flops
    )


@lru_cache(maxsize=64)
def _cached_device_rates(
    device: ByIdentity, profile: ByIdentity, *peaks: FlopPerSecond
) -> DeviceRates:
    return DeviceRates(device.value, profile.value, *peaks)


def get_kernel_cache(
    rates: DeviceRates, table: KernelTable | None, time_scale: Ratio
) -> TimingCache:
    """Return the kernel timings shared by layouts that differ in PP or DP size."""
    if not is_scalar(time_scale):  # a fit passes arrays, which are unhashable
        return TimingCache()
    timings = _kernel_cache(rates, ByIdentity(table), time_scale)
    if len(timings) > _MAX_CACHED_KERNELS:
        timings.clear()
    return timings


@lru_cache(maxsize=16)
def _kernel_cache(*_: object) -> TimingCache:
    return TimingCache()


def override_profile(profile: Profile, **values: Any) -> Profile:
    """Return a profile with overridden fields; equal overrides share one object."""
    changes = {name: value for name, value in values.items() if getattr(profile, name) != value}
    return _cached_override(ByIdentity(profile), *changes.items()) if changes else profile


@lru_cache(maxsize=64)
def _cached_override(profile: ByIdentity, *changes: tuple[str, Any]) -> Profile:
    overridden: Profile = replace(profile.value, **dict(changes))
    return overridden
