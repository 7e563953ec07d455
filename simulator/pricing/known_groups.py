"""What pricers share: groups of a mesh on a cluster, kernel prices, and profiles."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

from typing_extensions import override

from rehearsal.simulator.cost_models.formulas.elementwise import is_number
from rehearsal.simulator.pricing.kernels import Achieved
from rehearsal.simulator.pricing.placement import Group, Placement
from rehearsal.simulator.pricing.price import Price
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Axis, Item, Pattern, Phase
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.topologies.kernels import KernelTable
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import FlopPerSecond, Ratio

_MOST_KERNELS = 8192


class KnownItems(dict[tuple[int, Phase], tuple[Item, Price]]):
    """Prices of items by their id and phase, each with the item that has this id."""

    @override
    def __reduce__(self) -> tuple[type[KnownItems], tuple[()]]:
        """Pickle as empty, because ids mean nothing in another process."""
        return KnownItems, ()


class KnownGroups(NamedTuple):
    """Groups found so far.

    Fields:
        of_messages: by axis, pair of ranks and pattern.
        rings: by placement, which all meshes on the cluster share.
    """

    of_messages: dict[tuple[Axis, tuple[int, int], Pattern], Group]
    rings: dict[Placement, Group]


@dataclass(frozen=True, slots=True, eq=False)
class Same:
    """Stands for an object, and for no other that is equal."""

    value: Any

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Same) and self.value is other.value

    @override
    def __hash__(self) -> int:
        return id(self.value)


def known_groups(cluster: Cluster, profile: Profile, degrees: Degrees) -> KnownGroups:
    """Groups found so far of a mesh on a cluster.

    Args:
        cluster, profile: by identity, as both are made once for equal tables of plans.
        degrees: of the mesh.
    """
    return _known(Same(cluster), Same(profile), degrees)


@lru_cache(maxsize=64)
def _known(cluster: Same, profile: Same, _: Degrees) -> KnownGroups:
    return KnownGroups({}, _rings(cluster, profile))


@lru_cache(maxsize=64)
def _rings(*_: Same) -> dict[Placement, Group]:
    return {}


def known_rates(
    device: Device, profile: Profile, peak: FlopPerSecond, narrow_peak: FlopPerSecond
) -> Achieved:
    """The same `Achieved` for the same arguments, so its rates are derived once."""
    return _rates(Same(device), Same(profile), peak, narrow_peak)


@lru_cache(maxsize=64)
def _rates(device: Same, profile: Same, *peaks: FlopPerSecond) -> Achieved:
    return Achieved(device.value, profile.value, *peaks)


def known_kernels(rates: Achieved, table: KernelTable | None, factor: Ratio) -> KnownItems:
    """Kernel prices found so far; layouts that differ in PP or DP size share kernels.

    Args:
        rates: of the device, with its profile.
        table: of measured kernels.
        factor: on the time of each kernel [1].
    """
    if not is_number(factor):  # the arrays of a fit have no hash
        return KnownItems()
    known = _kernels(rates, Same(table), factor)
    if len(known) > _MOST_KERNELS:
        known.clear()
    return known


@lru_cache(maxsize=16)
def _kernels(*_: object) -> KnownItems:
    return KnownItems()


def changed_profile(profile: Profile, **values: Any) -> Profile:
    """A profile with other values, which is the same object for equal ones."""
    changes = {n: each for n, each in values.items() if getattr(profile, n) != each}
    return _changed(Same(profile), *changes.items()) if changes else profile


@lru_cache(maxsize=64)
def _changed(profile: Same, *changes: tuple[str, Any]) -> Profile:
    changed: Profile = replace(profile.value, **dict(changes))
    return changed
