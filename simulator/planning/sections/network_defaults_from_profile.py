"""The networks that a plan's profile was measured on, which are the defaults of its own network."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.planning.sections.default_nics import (
    count_common_nics,
    count_default_nics,
    is_gpu_fabric,
)
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import UnknownProfileError
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import TREE_GAIN
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Device, Link
from rehearsal.units import BytesPerSecond, Count, parse_quantity

# Assumed. Nodes seldom have several NICs that are this slow, so such a link is taken as a what-if.
_SINGLE_NIC_BANDWIDTH = parse_quantity("10 Gbit/s", "B/s")
_DEVICE_WITH_OPTIONAL_PEERS = "t4"  # it has peer-to-peer access below a PCIe switch


def list_benchmarked_networks(profile: Profile) -> list[MeasuredNetwork]:
    """Return the networks that a profile's `[links]` were fitted on."""
    return _select_nics([each for each in profile.networks if each.link in profile.links])


def list_measured_networks(profile: Profile) -> list[MeasuredNetwork]:
    """Return the networks of the runs of a profile."""
    if profile.calibration is None:
        return []
    return _select_nics([run.network for run in profile.calibration.runs if run.network])


def _select_nics(networks: Sequence[MeasuredNetwork]) -> list[MeasuredNetwork]:
    """Return those whose link is a NIC of the catalogue, each with the link's own name."""
    selected = []
    for network in networks:
        try:
            name = network.link or load_device(network.device or "").network
            link = catalogue.get_link(name)
        except UnknownHardwareError:  # such as host memory
            continue
        if link.is_nic:
            selected.append(network.with_derived(link=link.name))
    return selected


def load_measured_networks(profile_name: str | None, *devices: Device) -> list[MeasuredNetwork]:
    """Return all networks that a plan's profile was measured on with any of its GPU types."""
    networks: list[MeasuredNetwork] = []
    for device in devices:
        networks += [each for each in _load_networks(profile_name, device) if each not in networks]
    return networks


def _load_networks(profile_name: str | None, device: Device) -> list[MeasuredNetwork]:
    profile = load_user_profile(profile_name, device)
    if profile is None:
        return []
    networks = [*list_measured_networks(profile), *list_benchmarked_networks(profile)]
    return [network for network in networks if network.device in {None, device.name}]


def has_measured_peer_access(profile_name: str | None, device: Device) -> bool:
    """Return whether a plan's profile was fitted with peer-to-peer access that its GPU lacks."""
    profile = None if device.peer_to_peer else load_user_profile(profile_name, device)
    if profile is None:
        return False
    if any(each.device == device.name and each.nodes == 1 for each in profile.networks):
        return True
    # A fitted link within a node need not have a record.
    return device.name == _DEVICE_WITH_OPTIONAL_PEERS and f"links.{device.fabric}" in profile.stated


def load_user_profile(profile_name: str | None, device: Device) -> Profile | None:
    """Return a plan's profile, or else its device's, if that is a valid file."""
    name = profile_name or device.profile
    try:
        return load_current_profile(name) if is_toml_path(name) else None
    except UnknownProfileError:  # the plan's validation reports it
        return None


def find_stated_network(networks: Sequence[MeasuredNetwork]) -> MeasuredNetwork | None:
    """Return the measured network if there is only one, and the user named its line rate."""
    if len({(network.link, network.bandwidth) for network in networks}) > 1:
        return None
    return next((each for each in networks if each.is_absolute and each.is_line_rate_stated), None)


def count_measured_nics(network: MeasuredNetwork, device: Device, gpus_per_node: int) -> int:
    """Return the NICs of a measured node, if it had `gpus_per_node` GPUs."""
    link = catalogue.get_link(network.link)
    default = count_default_nics(device, gpus_per_node, link, network.bandwidth)
    if network.nics_per_node is None:
        return default
    if network.gpus_per_node is None:  # such a record counts only the NICs that carried traffic
        return max(default, network.nics_per_node)
    # A run on some of a node's GPUs does not show the NICs of the others.
    assumed = count_default_nics(device, network.gpus_per_node, link, network.bandwidth)
    if network.nics_per_node == assumed and not network.is_nic_count_stated:
        return default
    return network.nics_per_node


def count_nics(
    networks: Sequence[MeasuredNetwork],
    devices: Sequence[Device],
    gpus_per_node: int,
    link: Link,
    bandwidth: BytesPerSecond | None,
) -> int:
    """Return the NICs of a plan that states no count: those of its fit, or else the default."""
    by_name = {device.name: device for device in devices}
    counts = {
        count_measured_nics(network, by_name.get(network.device or "", devices[0]), gpus_per_node)
        for network in networks
        if _has_same_nics(network, link, bandwidth)
    }
    default = count_common_nics(devices, gpus_per_node, link, bandwidth)
    if counts:
        return default if default in counts else max(counts)
    # The plan may name the link of a measurement that did not. A default must not contradict that.
    unnamed = (network for network in networks if not network.is_line_rate_stated)
    nic_rate = bandwidth or link.bandwidth
    needed = max((network.rate or 0.0 for network in unnamed), default=0.0) / nic_rate
    is_possible = nic_rate > _SINGLE_NIC_BANDWIDTH and needed <= TREE_GAIN * gpus_per_node
    return _raise_count(default, needed, gpus_per_node) if is_possible else default


def count_nics_for_stated_rate(
    default: int,
    rate: BytesPerSecond,
    gpus_per_node: int,
    link: Link,
    bandwidth: BytesPerSecond | None,
) -> int:
    """Return the NICs of a plan that states a bus bandwidth but no count.

    A GPU fabric has as many as carry the rate, up to one per GPU. On any other link, the plan is
    more likely a what-if, whose line rate caps the rate.
    """
    nic_rate = bandwidth or link.bandwidth
    if not is_gpu_fabric(link) or nic_rate <= _SINGLE_NIC_BANDWIDTH:
        return default
    return _raise_count(default, rate / nic_rate, gpus_per_node)


def _raise_count(default: int, needed: Count, gpus_per_node: int) -> int:
    """Return the fewest NICs from `needed` on that GPUs share evenly, up to one per GPU."""
    if needed <= default:
        return default
    even_counts = (n for n in range(ceil(needed), gpus_per_node) if gpus_per_node % n == 0)
    return next(even_counts, max(gpus_per_node, default))


def _has_same_nics(network: MeasuredNetwork, link: Link, bandwidth: BytesPerSecond | None) -> bool:
    """Return whether a measurement's count is of this link, and not a guess for another one."""
    if network.is_nic_count_stated and not network.is_link_stated:
        return True
    if network.link != link.name:
        return False
    return network.is_line_rate_stated or network.bandwidth == bandwidth
