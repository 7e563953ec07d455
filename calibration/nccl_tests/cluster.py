"""The cluster on which a log of nccl-tests was written."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.calibration.nccl_tests.log import PER_NODE, Log
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName

# Words of a driver's name that do not tell GPUs apart.
_NOISE = re.compile(r"nvidia|tesla|quadro|geforce|amd|instinct|oam|hbm\d\w?")
_NETWORK = "infiniband-hdr"  # of GPUs that are not sold with a usual one
_DEVICE = (
    "add --set cluster.device=NAME with the closest entry of `simulate list devices`,"
    " or with a device TOML file"
)
_RANKS = "add --set cluster.nodes=N --set cluster.devices_per_node=N"


def cluster_of(log: Log, changes: Sequence[str], source: str) -> dict[str, Any]:
    """Table `cluster` of a log's plans.

    Args:
        log: what the header and the rows say.
        changes: of the cluster, from the command line.
        source: name of the log, for errors.

    Raises:
        PlanError: neither says the GPU or the number of ranks.
    """
    table = _given(changes)
    faults = []
    if "device" not in table:
        table["device"] = known_device(log.device)
        if not table["device"]:
            problem = f"the log's GPU, {log.device!r}, is not in the device catalogue"
            remedy = _DEVICE
            if not log.device:
                problem = "the log has no header with the GPU name and the number of ranks"
                remedy = f"{_RANKS} --set cluster.device=NAME"
            faults.append(Fault("cluster.device", problem, remedy))
    if not faults and not log.ranks and not {"nodes", "devices_per_node"} <= table.keys():
        problem = "the log does not state the number of ranks"
        faults.append(Fault("cluster.nodes", problem, _RANKS))
    if faults:
        raise PlanError(faults, source)
    per_node = table.get("devices_per_node")
    usual = log.nodes or _parts(log.ranks, PER_NODE)
    nodes = table.setdefault("nodes", _parts(log.ranks, per_node) if per_node else usual)
    table.setdefault("devices_per_node", _parts(log.ranks, nodes))
    if nodes != 1:
        table["network"] = _usual_network(table) | table.get("network", {})
    return table


def _parts(ranks: int, each: object) -> int:
    """Parts of at most `each` ranks; 1 for a value that the plan will refuse."""
    return -(-ranks // each) if isinstance(each, int) and each > 0 else 1


def _given(changes: Sequence[str]) -> dict[str, Any]:
    table: dict[str, Any] = {}
    for change in map(parse_override, changes):
        *path, name = change.key.split(".")
        is_table = change.key == "cluster.network"
        if path[:1] != ["cluster"] or len(path) > 2 or is_table:
            remedy = "only cluster.* keys can describe where nccl-tests ran"
            fault = Fault(change.key, "cannot be set here", remedy, given=change.given)
            raise PlanError([fault], "the command line")
        inner = table if len(path) == 1 else table.setdefault(path[1], {})
        inner[name] = change.value
    return table


def _usual_network(table: Mapping[str, Any]) -> dict[str, Any]:
    """The network that a plan gets by default, or else one NIC per GPU."""
    try:
        device = catalogue.device(str(table["device"]))
    except (UnknownName, ValueError):
        return {"link": _NETWORK}  # the plan is refused for its device
    per_node = table["devices_per_node"]
    nics = device.adapters_per_device * per_node if isinstance(per_node, int) else 1
    return {"link": device.network or _NETWORK, "adapters_per_node": max(round(nics), 1)}


def known_device(name: str) -> str:
    """Catalogue name of the GPU that a driver calls so; empty if there is none.

    >>> known_device("NVIDIA H100 80GB HBM3"), known_device("NVIDIA A100 80GB PCIe")
    ('h100-sxm5-80gb', 'a100-pcie-80gb')
    """
    words = [w for w in re.findall(r"[a-z0-9]+", name.lower()) if not _NOISE.fullmatch(w)]
    # Drivers of some GPUs name memory that the catalogue does not, such as a host's.
    for said in (words, [word for word in words if not word.endswith("gb")]):
        if not said:
            break
        try:
            return catalogue.device("-".join(said)).name
        except UnknownName:
            names = catalogue.device_names()
        found = [each for each in names if _is_named(each.split("-"), said)]
        if found:
            return min(found, key=lambda each: "pcie" in each)
    return ""


def _is_named(own: Sequence[str], said: Sequence[str]) -> bool:
    """Whether a catalogue name adds only a form factor or memory to a driver's."""
    added = set(own) - set(said)
    is_form = all(re.fullmatch(r"pcie|sxm\d?|\d+gb", word) for word in added)
    return is_form and set(said) <= set(own)


def described(cluster: Mapping[str, Any]) -> str:
    """Where a log is taken to have been written."""
    nodes, device = cluster["nodes"], cluster["device"]
    place = f"{nodes} x {cluster['devices_per_node']} {device}"
    network = cluster.get("network")
    return f"{place}, {network.get('link')} between nodes" if network else place
