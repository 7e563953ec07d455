"""Select the calibration profile of a plan.

A profile file may extend the built-in profile of another device than the plan's. If it adds only
link measurements, or a calibration on another device, these are applied on top of the profile of
the plan's own device.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import cache

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile, profile_names
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device

_NON_KERNEL_FIELDS = ("name", "basis", "bases", "links", "networks", "stated")
_CALIBRATED_FIELDS = (
    *("parameters", "stated_parameters", "calibration"),
    *("allocator_share", "transient_scale", "tcp_collective_rate"),
)


def select_profile(plan: Plan, device: Device) -> Profile:
    """Return the calibration profile that the plan names, or else the device's default."""
    name = plan.cluster.profile or device.profile
    # Chained comparison: the plan asks for generic, which is not the device's default.
    if name == "generic" != device.profile:
        return _generic_profile_without_layers()
    profile = load_current_profile(name)
    if not is_toml_path(name) or name == device.profile or not profile.bases:
        return profile
    if not _is_builtin_device_profile(profile.bases[-1], device):
        return profile
    if profile.calibration and profile.calibration.device == device.name:
        return profile
    base_profile = load_profile(profile.bases[-1])
    calibrated_fields = _CALIBRATED_FIELDS if profile.calibration else ()
    base_values = {
        key: getattr(base_profile, key) for key in (*_NON_KERNEL_FIELDS, *calibrated_fields)
    }
    link_overrides = {
        k: fit for k, fit in profile.links.items() if base_profile.links.get(k) != fit
    }
    # A file that also changes kernel constants of its base is used as it is.
    if not (link_overrides or calibrated_fields) or replace(profile, **base_values) != base_profile:
        return profile
    device_profile = load_profile(device.profile)
    return replace(
        device_profile,
        name=profile.name,
        links={**device_profile.links, **link_overrides},
        basis=device_profile.basis + profile.basis.removeprefix(base_profile.basis),
        networks=profile.networks,
        stated=profile.stated,
        bases=(*device_profile.bases, device_profile.name),
        **{key: getattr(profile, key) for key in calibrated_fields},
    )


def without_profile(plan: Plan) -> Plan:
    """Return a plan without its profile, but with the network that it took from that."""
    changes = {"cluster.profile": None}
    network = plan.cluster.network
    if network is None:
        return plan.replace(changes)
    with suppress(PlanError):  # the device may have no default link
        if (bare := plan.replace(changes)).cluster.network == network:
            return bare
    values = network.model_dump(include={"link", "nics_per_node", "bandwidth"})
    return plan.replace(changes | {f"cluster.network.{key}": each for key, each in values.items()})


@cache  # the cost model's caches are keyed by the identity of the profile
def _generic_profile_without_layers() -> Profile:
    return replace(load_profile("generic"), takes_layers=False)


def _is_builtin_device_profile(name: str, device: Device) -> bool:
    """Return whether `name` is the default calibration profile of a built-in device."""
    default_profile_names = (load_device(other).profile for other in catalogue.device_names())
    return name in profile_names() and (name == device.profile or name in default_profile_names)
