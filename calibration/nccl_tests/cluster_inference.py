"""Infer the cluster on which an nccl-tests log was recorded."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.calibration.nccl_tests.log_parser import DEFAULT_GPUS_PER_NODE, NcclBenchmark
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    find_stated_network,
    load_measured_networks,
)
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError

# Words in a driver's GPU name that do not distinguish models.
_IGNORED_NAME_WORDS = re.compile(r"nvidia|tesla|quadro|geforce|amd|instinct|oam|mock|hbm\d\w?")
_DEFAULT_NETWORK = "infiniband-hdr"  # for GPUs without a typical network
_DEVICE_HINT = (
    "add --set cluster.device=NAME with the closest entry of `simulate list devices`,"
    " or with a device TOML file"
)
_RANKS_HINT = "add --set cluster.nodes=N --set cluster.gpus_per_node=N"


def infer_cluster(
    benchmark: NcclBenchmark, overrides: Sequence[str], source: str
) -> dict[str, Any]:
    """Build a plan's `[cluster]` section from an nccl-tests log and command-line overrides.

    Raises:
        PlanError: Neither gives the GPU or the number of ranks. The error names `source`.
    """
    cluster_config = _parse_cluster_overrides(overrides)
    if "device" not in cluster_config:
        cluster_config["device"] = match_catalogue_device(benchmark.gpu_name)
        if not cluster_config["device"]:
            message = f"the log's GPU, {benchmark.gpu_name!r}, is not in the device catalogue"
            hint = _DEVICE_HINT
            if not benchmark.gpu_name:
                message = "the log has no header with the GPU name and the number of ranks"
                hint = f"{_RANKS_HINT} --set cluster.device=NAME"
            raise PlanError([PlanIssue("cluster.device", message, hint, benchmark.line)], source)
    if not benchmark.num_ranks and not {"nodes", "gpus_per_node"} <= cluster_config.keys():
        message = "the log does not state the number of ranks"
        raise PlanError([PlanIssue("cluster.nodes", message, _RANKS_HINT, benchmark.line)], source)
    gpus_per_node = cluster_config.get("gpus_per_node")
    num_gpus = benchmark.num_ranks * benchmark.groups_per_node
    default_nodes = benchmark.num_nodes or _num_groups(num_gpus, DEFAULT_GPUS_PER_NODE)
    num_nodes = cluster_config.setdefault(
        "nodes", _num_groups(num_gpus, gpus_per_node) if gpus_per_node else default_nodes
    )
    cluster_config.setdefault("gpus_per_node", _num_groups(num_gpus, num_nodes))
    if num_nodes != 1:
        # The number of NICs is left to the plan's own default.
        stated = cluster_config.get("network", {})
        cluster_config["network"] = {"link": _find_default_link(cluster_config), **stated}
    return cluster_config


def _num_groups(num_ranks: int, group_size: object) -> int:
    """Return ceil(num_ranks / group_size), or 1 for a size that plans reject."""
    return -(-num_ranks // group_size) if isinstance(group_size, int) and group_size > 0 else 1


def _parse_cluster_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    cluster_config: dict[str, Any] = {}
    for override in map(parse_override, overrides):
        *path, name = override.key.split(".")
        is_section = override.key == "cluster.network"
        if path[:1] != ["cluster"] or len(path) > 2 or is_section:
            hint = "only cluster.* keys can describe where nccl-tests ran"
            issue = PlanIssue(override.key, "cannot be set here", hint, override=override.origin)
            raise PlanError([issue], "the command line")
        section = cluster_config if len(path) == 1 else cluster_config.setdefault(path[1], {})
        section[name] = override.value
    return cluster_config


def _find_default_link(cluster_config: Mapping[str, Any]) -> str:
    """Return the link of a plan that names none."""
    try:
        device = load_device(str(cluster_config["device"]))
    except (UnknownHardwareError, ValueError):
        return _DEFAULT_NETWORK  # plan validation will reject the device
    networks = load_measured_networks(str(cluster_config.get("profile", "")), device)
    if measured := find_stated_network(networks):
        return measured.link
    return device.network or _DEFAULT_NETWORK


def match_catalogue_device(name: str) -> str:
    """Return the catalogue name for a driver's GPU name, or "" if there is none.

    >>> match_catalogue_device("NVIDIA H100 80GB HBM3")
    'h100-sxm5-80gb'
    >>> match_catalogue_device("NVIDIA A100 80GB PCIe")
    'a100-pcie-80gb'
    """
    words = [
        word
        for word in re.findall(r"[a-z0-9]+", name.lower())
        if not _IGNORED_NAME_WORDS.fullmatch(word)
    ]
    # Retry without the memory size, which for some GPUs includes host memory.
    for query_words in (words, [word for word in words if not word.endswith("gb")]):
        if not query_words:
            break
        try:
            return load_device("-".join(query_words)).name
        except UnknownHardwareError:
            names = catalogue.device_names()
        matches = [
            candidate for candidate in names if _matches_name(candidate.split("-"), query_words)
        ]
        if matches:
            # Prefer the SXM variant if the name does not say.
            return min(matches, key=lambda candidate: "pcie" in candidate)
    return ""


def _matches_name(catalogue_words: Sequence[str], driver_words: Sequence[str]) -> bool:
    """Return whether a catalogue name adds only a form factor or a memory size."""
    added = set(catalogue_words) - set(driver_words)
    adds_only_variant = all(re.fullmatch(r"pcie|sxm\d?|\d+gb", word) for word in added)
    return adds_only_variant and set(driver_words) <= set(catalogue_words)


def describe_cluster(cluster: Mapping[str, Any]) -> str:
    """Describe the assumed cluster in one line."""
    num_nodes = cluster["nodes"]
    device = cluster["device"]
    description = f"{num_nodes} x {cluster['gpus_per_node']} {device}"
    network = cluster.get("network")
    return f"{description}, {network.get('link')} between nodes" if network else description
