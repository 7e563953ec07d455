"""Groups of a mesh on a cluster, found once for all plans that have both."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

from typing_extensions import override

from rehearsal.simulator.pricing.placement import Group, Spread
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile


class KnownGroups(NamedTuple):
    """Groups found so far.

    Fields:
        of_messages: by axis, pair of ranks and pattern.
        rings: by axis, and how it lies on nodes.
    """

    of_messages: dict[tuple[Axis, tuple[int, int], Pattern], Group]
    rings: dict[tuple[Axis, Spread], Group]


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
def _known(*_: object) -> KnownGroups:
    return KnownGroups({}, {})


def changed_profile(profile: Profile, **values: Any) -> Profile:
    """A profile with other values, which is the same object for equal ones."""
    changes = {n: each for n, each in values.items() if getattr(profile, n) != each}
    return _changed(Same(profile), *changes.items()) if changes else profile


@lru_cache(maxsize=64)
def _changed(profile: Same, *changes: tuple[str, Any]) -> Profile:
    changed: Profile = replace(profile.value, **dict(changes))
    return changed
