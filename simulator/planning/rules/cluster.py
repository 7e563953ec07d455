"""Validate the devices, links and calibration profile that a plan names."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd

from rehearsal.parsing.name_matching import (
    closest_catalogue_name,
    closest_name,
    format_choices,
    hyphenate_name,
)
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.parsing.toml_section import format_value
from rehearsal.parsing.validation_errors import InvalidFileError
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.cluster_builder import with_one_device
from rehearsal.simulator.planning.hardware.nvlink_domains import has_nvlink, nodes_per_domain
from rehearsal.simulator.planning.network.sites import count_shares, count_sites, list_site_nodes
from rehearsal.simulator.planning.rules.background_traffic import (
    JobLoader,
    check_background_traffic,
)
from rehearsal.simulator.planning.rules.network import check_network, num_network_nodes
from rehearsal.simulator.planning.rules.node_topology import check_node_topology
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.value_types import MAX_DEVICES
from rehearsal.simulator.planning.text.toml_positions import (
    build_key_locator,
    explain_syntax_error,
    split_key,
)
from rehearsal.simulator.profiles.device_file import DeviceTomlError, load_device
from rehearsal.simulator.profiles.profile_file import (
    UnknownProfileError,
    load_profile,
    profile_names,
)
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError

_GROUPS_KEY = "cluster.groups"
_SITE_COUNT_KEY = "cluster.sites.count"
_SITE_NODES_KEY = "cluster.sites.nodes"
_GPU_FABRICS = frozenset({"nvlink", "pcie", "xgmi"})
_CALIBRATE_HINT = "`simulate calibrate --out FILE.toml` creates such a file"


def check_gpu_count(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Check that `cluster.gpus` is part of one node, or fills the cluster's nodes."""
    num_gpus = cluster.gpus
    if num_gpus is None or num_gpus == cluster.num_devices:
        return
    node_size = cluster.node_size
    related_keys = ("cluster.gpus_per_node", "cluster.nodes")
    if num_gpus > node_size and num_gpus % node_size:
        fewer = num_gpus - num_gpus % node_size
        problem = f"{num_gpus} GPUs do not fill whole nodes of {node_size}"
        hint = f"allowed: 1 to {node_size}, or a multiple of {node_size} such as {fewer} or"
        hint += f" {fewer + node_size}"
    elif cluster.sites and cluster.sites.nodes and "nodes" not in cluster.model_fields_set:
        problem = f"is {num_gpus}, but the sites have {cluster.num_devices} GPUs"
        hint = f"remove it, or change {_SITE_NODES_KEY}; an override that is a multiple of"
        hint += f" {count_shares(cluster) * node_size} resizes the sites in proportion"
    else:
        problem = f"is {num_gpus}, but nodes x gpus_per_node = {cluster.nodes} x {node_size}"
        problem += f" = {cluster.nodes * node_size}"
        hint = "remove gpus or nodes"
        if num_gpus % cluster.nodes == 0:
            hint += f", or set gpus_per_node = {num_gpus // cluster.nodes}"
    yield PlanIssue("cluster.gpus", problem, hint, related_keys=related_keys)


def check_group_nodes(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Check that `cluster.groups` has nodes, and that no other key contradicts it."""
    total = cluster.num_group_nodes
    related_keys = (_GROUPS_KEY,)
    if not total:
        yield PlanIssue(_GROUPS_KEY, "no group has any nodes", "give one at least 1")
        return
    if "device" in cluster.model_fields_set and cluster.device != cluster.first_device:
        problem = "cannot be combined with [[cluster.groups]], which names each node's GPU"
        yield PlanIssue("cluster.device", problem, "remove it", related_keys=related_keys)
    unit = total // gcd(*(group.nodes for group in cluster.groups))
    hint = "remove it, or change the nodes of a group; an override that is a multiple of {}"
    hint += " resizes the groups in proportion"
    if cluster.nodes != total:
        problem = f"is {cluster.nodes}, but the groups have {total} nodes"
        yield PlanIssue("cluster.nodes", problem, hint.format(unit), related_keys=related_keys)
    elif cluster.gpus not in {None, cluster.num_devices}:
        problem = f"is {cluster.gpus}, but the groups have {cluster.num_devices} GPUs"
        hint = hint.format(unit * cluster.node_size)
        yield PlanIssue("cluster.gpus", problem, hint, related_keys=related_keys)


def check_cluster(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield an error for each unknown or missing device, link or calibration profile."""
    if not cluster.groups:
        yield from check_catalogue_name("cluster.device", "device", cluster.device)
    for index, group in enumerate(cluster.groups):
        yield from check_catalogue_name(f"{_GROUPS_KEY}[{index}].device", "device", group.device)
    yield from _check_calibration_profile(cluster.profile)
    num_nodes = cluster.nodes
    gpus_per_node = cluster.gpus_per_node
    if cluster.num_devices > MAX_DEVICES:
        problem = (
            f"the cluster is too large: {num_nodes} x {gpus_per_node} = {cluster.num_devices}"
            f" GPUs, and the limit is {MAX_DEVICES}"
        )
        yield PlanIssue("cluster.nodes", problem, "use fewer nodes")
    if cluster.fabric is not None:
        default_fabric = _default_fabric(cluster)
        yield from check_catalogue_name("cluster.fabric", "link", cluster.fabric, default_fabric)
    if cluster.network is not None:
        if cluster.network.link or "link" in cluster.network.model_fields_set:
            yield from check_catalogue_name("cluster.network.link", "link", cluster.network.link)
        elif _has_known_devices(cluster):
            problem = f"is missing, and {cluster.first_device} has no usual network"
            yield PlanIssue("cluster.network.link", problem, 'add link = "infiniband-hdr"')
    elif num_nodes > 1 and _has_known_devices(cluster):
        problem = f"the table is missing, but {num_nodes} nodes need an inter-node network"
        hint = 'add [cluster.network] with link = "infiniband-hdr"'
        yield PlanIssue("cluster.network", problem, hint, related_keys=("cluster.nodes",))
    yield from check_stragglers(cluster)
    for name in ("pcie", "bridge", "socket"):
        link = getattr(cluster.node, name, None)
        if link is not None:
            yield from check_catalogue_name(f"cluster.node.{name}", "link", link)


def check_stragglers(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield errors for `cluster.stragglers` entries with invalid nodes or devices."""
    for index, straggler in enumerate(cluster.stragglers):
        key = f"cluster.stragglers[{index}]"
        if (straggler.nodes is None) == (straggler.share is None):
            problem = "needs exactly one of nodes and share"
            yield PlanIssue(key, problem, "add nodes = [3], or share = 0.03")
        for node in straggler.nodes or ():
            if node >= cluster.nodes:
                problem = f"node index {node} is out of range for {cluster.nodes} nodes"
                hint = f"use at most {cluster.nodes - 1}"
                related_keys = ("cluster.nodes",)
                yield PlanIssue(f"{key}.nodes", problem, hint, related_keys=related_keys)
        if straggler.device is not None:
            yield from check_catalogue_name(f"{key}.device", "device", straggler.device)


def check_cluster_topology(cluster: ClusterSection, load_job: JobLoader) -> Iterator[PlanIssue]:
    """Yield the topology errors of a cluster whose devices and links are already valid."""
    device_issues = [*_check_device_options(cluster)]
    names = [group.device for group in cluster.groups if group.nodes]
    names += [straggler.device for straggler in cluster.stragglers if straggler.device]
    for name in sorted(set(names)):
        if not device_issues:
            device_issues = [*_check_device_options(with_one_device(cluster, name))]
    yield from device_issues
    graph_issues = list(check_sites(cluster)) or list(check_network(cluster))
    graph_issues += check_node_topology(cluster)
    yield from graph_issues
    if cluster.background and not graph_issues:
        yield from check_background_traffic(cluster, num_network_nodes(cluster), load_job)


def _check_device_options(cluster: ClusterSection) -> Iterator[PlanIssue]:
    num_units = load_device(cluster.device).num_units
    if cluster.cores is not None and cluster.cores > num_units:
        problem = f"{cluster.cores} exceeds the {num_units} cores or SMs of {cluster.device}"
        yield PlanIssue("cluster.cores", problem, f"use at most {num_units}")
    yield from _check_peer_to_peer(cluster)
    yield from _check_nvlink_domain(cluster)


def check_sites(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Check that the sites hold all nodes between them, in whole NVLink domains."""
    num_sites = count_sites(cluster)
    num_nodes = cluster.nodes
    site_nodes = list_site_nodes(cluster)
    num_shares = count_shares(cluster)

    # Each check assumes that those before it passed, so only the first error is reported.
    if len(site_nodes) != num_sites:
        problem = f"is {num_sites}, but {_SITE_NODES_KEY} lists {len(site_nodes)}"
        hint = f"use {len(site_nodes)}, or remove it"
        yield PlanIssue(_SITE_COUNT_KEY, problem, hint, related_keys=(_SITE_NODES_KEY,))
    elif cluster.sites and cluster.sites.nodes and sum(site_nodes) != num_nodes:
        problem = f"is {num_nodes}, but the sites have {sum(site_nodes)}: {list(site_nodes)}"
        hint = f"remove it, or change {_SITE_NODES_KEY}; an override that is a multiple of"
        hint += f" {num_shares} resizes the sites in proportion"
        yield PlanIssue("cluster.nodes", problem, hint, related_keys=(_SITE_NODES_KEY,))
    elif sum(site_nodes) != num_nodes:
        problem = f"cluster.nodes = {num_nodes} cannot be split equally over {num_sites} sites"
        next_multiple = -(-num_nodes // num_sites) * num_sites
        hint = f"nodes counts all sites; try nodes = {next_multiple}"
        hint += f", or list the nodes of each site in {_SITE_NODES_KEY}"
        yield PlanIssue(_SITE_COUNT_KEY, problem, hint, related_keys=("cluster.nodes",))
    elif num_sites == 1:
        return
    elif num_nodes // num_shares % (domain_nodes := nodes_per_domain(cluster)):
        nodes = next(nodes for nodes in site_nodes if nodes % domain_nodes)
        problem = f"the {nodes} nodes of a site do not fill NVLink domains of {domain_nodes}"
        hint = f"set nvlink_domain to a divisor of {cluster.num_devices // num_shares} GPUs"
        yield PlanIssue("cluster.nvlink_domain", problem, hint, related_keys=(_SITE_COUNT_KEY,))
    elif num_nodes == num_sites and cluster.network and cluster.network.topology != "switch":
        problem = "describes the network of one site, but each site has a single node"
        related_keys = (_SITE_COUNT_KEY, "cluster.nodes")
        yield PlanIssue("cluster.network.topology", problem, "remove it", related_keys=related_keys)


def _check_nvlink_domain(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Check that the NVLink domain consists of whole nodes and fits in a rack."""
    key = "cluster.nvlink_domain"
    domain_size = cluster.nvlink_domain
    gpus_per_node = cluster.gpus_per_node
    if domain_size is None or domain_size == gpus_per_node:
        return
    rack_size = load_device(cluster.device).nvlink_domain
    if domain_size % gpus_per_node:
        problem = f"{domain_size} GPUs are not a whole number of nodes of {gpus_per_node}"
        hint = f"use a multiple of {gpus_per_node}"
        yield PlanIssue(key, problem, hint, related_keys=("cluster.gpus_per_node",))
    elif 0 < rack_size < domain_size:
        problem = f"{domain_size} exceeds the {rack_size} GPUs of a {cluster.device} rack"
        yield PlanIssue(key, problem, f"use at most {rack_size}", related_keys=("cluster.device",))
    elif not has_nvlink(cluster):
        problem = "applies only to GPUs that communicate over NVLink"
        yield PlanIssue(key, problem, "remove it", related_keys=("cluster.fabric",))


def _check_peer_to_peer(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Check that `peer_to_peer` applies to the node's GPUs and fabric."""
    key = "cluster.peer_to_peer"
    device = load_device(cluster.device)
    if cluster.peer_to_peer is None:
        return
    fabric_kind = catalogue.get_link(cluster.fabric).kind if cluster.fabric else "pcie"
    has_node_section = cluster.node is not None and cluster.topology_file is None
    if has_node_section and not cluster.peer_to_peer and fabric_kind != "pcie":
        problem = (
            f"P2P cannot be disabled when [cluster.node] connects the GPUs with {cluster.fabric}"
        )
        hint = "remove [cluster.node], or describe the node with topology_file"
        yield PlanIssue(key, problem, hint, related_keys=("cluster.node",))
    elif device.is_cpu or fabric_kind not in _GPU_FABRICS:
        problem = "applies only to GPUs connected by NVLink, PCIe or xGMI"
        related_keys = ("cluster.device", "cluster.fabric")
        yield PlanIssue(key, problem, "remove it", related_keys=related_keys)
    elif not cluster.peer_to_peer and not device.host:
        problem = (
            "without P2P, transfers go through the host, but the host link of"
            f" {cluster.device} is unknown"
        )
        hint = 'add host = "pcie-5-x16" to its data sheet'
        yield PlanIssue(key, problem, hint, related_keys=("cluster.device",))


def _check_calibration_profile(name: str | None) -> Iterator[PlanIssue]:
    if name is not None and is_toml_path(name):
        try:
            load_profile(name)
        except InvalidFileError as error:
            yield from _file_error_to_issues("cluster.profile", error)
        except UnknownProfileError as error:
            yield PlanIssue("cluster.profile", str(error), _CALIBRATE_HINT)
    elif name is not None and name not in profile_names():
        hint = format_choices(name, profile_names(), "`simulate list profiles`")
        yield PlanIssue("cluster.profile", f"unknown profile {format_value(name)}", hint)


def _check_device_file(key: str, name: str) -> Iterator[PlanIssue]:
    """Check that a device file is valid and that its calibration profile loads."""
    try:
        load_profile(load_device(name).profile)
    except (DeviceTomlError, InvalidFileError) as error:
        yield from _file_error_to_issues(key, error)
    except (UnknownProfileError, UnknownHardwareError) as error:
        yield PlanIssue(key, str(error), _CALIBRATE_HINT)


def _file_error_to_issues(key: str, error: DeviceTomlError | InvalidFileError) -> list[PlanIssue]:
    """Convert the errors in the file that `key` names to issues, in line order."""
    if isinstance(error, DeviceTomlError):
        issues = [explain_syntax_error(error.text, error.reason)]
    else:
        locate = build_key_locator(error.text)
        issues = []
        for issue in error.issues:
            # A dot may be part of a name, as in "site.host", or join a link and its protocol.
            position, _ = max(locate(issue.path), locate(split_key(issue.key)))
            issues.append(PlanIssue(issue.key, issue.problem, issue.hint, *position))
    issues.sort(key=lambda issue: (issue.line, issue.column))
    return [PlanIssue(key, issue.format(error.file.name)) for issue in issues]


def _default_fabric(cluster: ClusterSection) -> str:
    try:
        return load_device(cluster.device).fabric
    except UnknownHardwareError:
        return "nvlink-3"


def check_catalogue_name(
    key: str, kind: str, name: str, preferred: str = ""
) -> Iterator[PlanIssue]:
    """Report an unknown device or link name, and suggest the closest built-in one."""
    if kind == "device" and is_toml_path(name):
        yield from _check_device_file(key, name)
        return
    if _is_in_catalogue(kind, name):
        return
    names = catalogue.device_names() if kind == "device" else catalogue.link_names()
    normalized = hyphenate_name(name)
    if _is_in_catalogue(kind, normalized):
        names = (normalized, *names)  # it may be an alias, such as h100 for H100
    suggestion = preferred if preferred.startswith(normalized) else None
    matcher = closest_catalogue_name if kind == "device" else closest_name
    hint = format_choices(name, names, f"`simulate list {kind}s`", suggestion, matcher)
    yield PlanIssue(key, f"unknown {kind} {format_value(name)}", hint)


def _has_known_devices(cluster: ClusterSection) -> bool:
    try:
        cluster.list_devices()
    except UnknownHardwareError:
        return False
    return True


def _is_in_catalogue(kind: str, name: str) -> bool:
    try:
        load_device(name) if kind == "device" else catalogue.get_link(name)
    except UnknownHardwareError:
        return False
    return True
