"""The GPU type that `cluster.device` stands for in a plan with `cluster.groups`.

Times, memory and prices are those of each node's own GPU. Where only one type can be named or
consulted, it is this reference type, whose choice does not depend on the order of the groups.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.planning.sections.network_defaults_from_profile import load_user_profile
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile, profile_names
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Device

_GENERIC_PROFILE = "generic"


def choose_reference_device(names: Sequence[str], profile_name: str | None) -> str:
    """Return the type that the plan's profile was made for, or else that with the lowest peak.

    >>> choose_reference_device(["h100", "a100"], None)
    'a100'
    >>> choose_reference_device(["a100", "h100"], "h100-nemo")
    'h100'
    """

    def rank(name: str) -> tuple[bool, float, float, str, str]:
        device = load_device(name)
        peak = device.peak.get("fp16") or device.peak.get("bf16") or max(device.peak.values())
        return not is_made_for(profile_name, device), peak, device.memory, device.name, name

    try:
        return min(names, key=rank)
    except UnknownHardwareError:
        return names[0]  # validation reports it


def is_made_for(profile_name: str | None, device: Device) -> bool:
    """Return whether a profile was measured on a GPU type, or else extends that type's own."""
    profile = load_user_profile(profile_name, device)
    if profile is None and profile_name in profile_names():
        profile = load_profile(profile_name)
    if profile is None:
        return False
    if profile.calibration:
        return profile.calibration.device == device.name
    if measured := {network.device for network in profile.networks if network.device}:
        return device.name in measured
    return device.profile != _GENERIC_PROFILE and device.profile in {profile.name, *profile.bases}


def describes_site(profile_name: str | None) -> bool:
    """Return whether a profile was fitted on top of a GPU's own, and carries over to other GPUs."""
    return bool(profile_name and is_toml_path(profile_name) and load_profile(profile_name).bases)


def applies_to(profile_name: str, reference: Device, device: Device) -> bool:
    """Return whether a mixed plan's profile replaces that of one of its GPU types.

    One that was made for some of the types stays with these, unless it describes the site.
    """
    if describes_site(profile_name) or is_made_for(profile_name, device):
        return True
    return not is_made_for(profile_name, reference)
