"""Keep the guesses of an imported plan up to date, and guess its network.

A guess ends when the user sets its key. A guessed network is derived again whenever the plan is
read, so that it follows the GPU, the node size and the link that the user sets later.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.planning.sections.cluster import list_group_devices
from rehearsal.simulator.planning.sections.default_nics import count_common_nics
from rehearsal.simulator.planning.sections.imported import Guess, ImportedSection, Transport
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    find_stated_network,
    load_measured_networks,
)
from rehearsal.simulator.planning.sections.section import SizedSection
from rehearsal.simulator.planning.text.size_overrides import count_nodes
from rehearsal.simulator.planning.text.toml_positions import split_key
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Device

LINK_KEY = "cluster.network.link"
NICS_KEY = "cluster.network.nics_per_node"
SLOW_ETHERNET = "ethernet-10"
FAST_ETHERNET = "ethernet-100"
_COUNT_KEYS = frozenset({"nics_per_node", "bandwidth", "bus_bandwidth"})  # they decide the NICs


def describe_unknown_nodes(num_gpus: int) -> str:
    """Return the reason for a guessed node size if the job's number of GPUs is known."""
    return f"the job has {num_gpus} GPUs, and does not say on how many nodes"


def guess_network(cluster: Mapping[str, Any], transport: Transport | None) -> list[Guess]:
    """Return guesses for the link and NIC count that a cluster of several nodes leaves unset.

    Args:
        cluster: The `[cluster]` table as written. If it is invalid, nothing is guessed.
    """
    network = cluster.get("network", {})
    gpus_per_node = cluster.get("gpus_per_node", 1)
    if count_nodes(cluster) in (None, 1) or not isinstance(network, Mapping):
        return []
    try:
        devices = list(map(load_device, _list_device_names(cluster)))
        # What was measured sets the plan's defaults, which a guess must not override.
        profile = cluster.get("profile")
        measured = load_measured_networks(profile if isinstance(profile, str) else None, *devices)
        link = Guess(LINK_KEY, *_guess_link(devices[0], transport, measured))
        nic = catalogue.get_link(str(network.get("link", link.value)))
    except UnknownHardwareError:
        return []  # validation reports it
    guesses = [] if "link" in network or find_stated_network(measured) else [link]
    if measured or _COUNT_KEYS & network.keys() or "topology_file" in cluster:
        return guesses
    num_gpus = min(gpus_per_node, 2**31) if type(gpus_per_node) is int else 1
    num_nics = count_common_nics(devices, num_gpus, nic, None)
    return [*guesses, Guess(NICS_KEY, num_nics, "typical of nodes with this GPU and link")]


def _list_device_names(cluster: Mapping[str, Any]) -> list[str]:
    """Return the GPU types of a `[cluster]` table as written, which may be invalid."""
    names = list_group_devices(cluster.get("groups")) or [str(cluster.get("device"))]
    stragglers = cluster.get("stragglers")
    if not isinstance(stragglers, list | tuple):
        return names
    tables = [dict(each) for each in stragglers if isinstance(each, Mapping | Section)]
    return [*names, *(str(table["device"]) for table in tables if table.get("device"))]


def _guess_link(
    device: Device, transport: Transport | None, measured: Sequence[MeasuredNetwork]
) -> tuple[str, str]:
    """Return the likely link between nodes of a device, and the reason."""
    if transport == "efa":
        return "efa-400" if "fp8" in device.peak else "efa-100", "the job selects AWS EFA"
    if transport == "tcp":
        return FAST_ETHERNET if device.network else SLOW_ETHERNET, "the job makes NCCL use TCP"
    if measured and measured[0].is_absolute:
        return measured[0].link, "assumed when the profile was measured"
    if device.network:
        return device.network, "typical of clusters of this GPU"
    return SLOW_ETHERNET, "nodes with this GPU seldom have InfiniBand"


def update_guesses(
    imported: ImportedSection, tables: Mapping[str, Any], overridden_keys: Collection[str]
) -> dict[str, Any]:
    """Return a plan's tables without the guesses that have ended, and with its guessed network.

    Args:
        tables: Each as written, or as a validated section that no override has touched.
    """
    guesses = {
        guess.key: guess
        for guess in imported.guesses
        if guess.key not in overridden_keys and get_written_value(tables, guess.key) == guess.value
    }
    updated = dict(tables)
    cluster = tables.get("cluster")
    if isinstance(cluster, Mapping) and isinstance(cluster.get("network", {}), Mapping):
        guessed_keys = [key for key in (LINK_KEY, NICS_KEY) if guesses.pop(key, None)]
        network = {
            name: value
            for name, value in cluster.get("network", {}).items()
            if f"cluster.network.{name}" not in guessed_keys
        }
        # Other network keys need a link even on one node.
        nodes = {"nodes": 2} if network and count_nodes(cluster) in (None, 1) else {}
        for guess in guess_network({**cluster, **nodes, "network": network}, imported.transport):
            guesses[guess.key] = guess
            network[guess.key.rpartition(".")[2]] = guess.value
        updated["cluster"] = {name: value for name, value in cluster.items() if name != "network"}
        updated["cluster"] |= {"network": network} if network else {}
    dropped = [entry for entry in imported.dropped if get_written_value(tables, entry.key) is None]
    changes = {"guesses": tuple(guesses.values()), "dropped": tuple(dropped)}
    return updated | {"imported": imported.model_copy(update=changes)}


def get_written_value(tables: Mapping[str, Any], key: str) -> Any:
    """Return the value that is written for a dotted key, or None."""
    value: Any = tables
    for name in split_key(key) if "[" in key else key.split("."):
        if isinstance(name, int):
            value = value[name] if isinstance(value, list | tuple) and name < len(value) else None
        elif isinstance(value, Section):
            attribute = "global_" if name == "global" else name
            if attribute not in value.model_fields_set:
                return None
            sizes = value.written_sizes if isinstance(value, SizedSection) else {}
            value = sizes.get(attribute, getattr(value, attribute))
        else:
            value = value.get(name) if isinstance(value, Mapping) else None
    return tuple(value) if isinstance(value, list) else value
