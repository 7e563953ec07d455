"""A profile file that holds only links changes only the links of a plan.

Such a file names the profile of a device as its base. The plan's kernels stay those of
its own device and library, whatever that base is. The same holds for a profile that was
calibrated on runs of another device.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import is_file_name, load_profile, profile_names

_NOT_KERNELS = ("name", "basis", "bases", "links", "stated")
_OF_RUNS = ("parameters", "calibration", "allocator_share")


def profile_of(plan: Plan, device: Device) -> Profile:
    """Profile that prices a plan: the one it names, or else its device's."""
    name = plan.cluster.profile or device.profile
    if name == "generic" != device.profile:
        return _without_measurements()
    profile = load_profile(name)
    if not is_file_name(name) or name == device.profile or not profile.bases:
        return profile
    if not _is_default(profile.bases[-1], device):
        return profile
    if profile.calibration and profile.calibration.device == device.name:
        return profile
    base = load_profile(profile.bases[-1])
    fitted = _OF_RUNS if profile.calibration else ()
    apart = {key: getattr(base, key) for key in (*_NOT_KERNELS, *fitted)}
    own = {k: fit for k, fit in profile.links.items() if base.links.get(k) != fit}
    if not (own or fitted) or replace(profile, **apart) != base:
        return profile
    usual = load_profile(device.profile)
    return replace(
        usual,
        name=profile.name,
        links={**usual.links, **own},
        basis=usual.basis + profile.basis.removeprefix(base.basis),
        stated=profile.stated,
        bases=(*usual.bases, usual.name),
        **{key: getattr(profile, key) for key in fitted},
    )


@cache
def _without_measurements() -> Profile:
    """What `generic` asks for on a device that has a profile of its own."""
    return replace(load_profile("generic"), takes_layers=False)


def _is_default(name: str, device: Device) -> bool:
    """Whether a profile is some device's own, and not one that a user picked."""
    return name in profile_names() and (
        name == device.profile
        or any(catalogue.device(each).profile == name for each in catalogue.device_names())
    )
