"""Build the graph within a node, which connects its GPUs and NICs by NVLink or PCIe."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.hardware.pcie_hosts import on_typical_host
from rehearsal.simulator.planning.hardware.shm_transport import (
    HOST_MEMORY_LINK_NAME,
    build_host_memory_link,
)
from rehearsal.simulator.planning.hardware.topology_file import TopologyFile
from rehearsal.simulator.planning.network.link_bandwidths import (
    LinkBandwidths,
    datasheet_bandwidths,
    fabric_bandwidth,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NodeSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs.node_from_file import NodeBandwidths, build_node_from_topology
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.topologies.graphs.topology_registry import build_node
from rehearsal.topologies.node_files.node_topology import connected_components
from rehearsal.units import BytesPerSecond


def build_intra_node_graph(
    cluster: ClusterSection, bandwidths: LinkBandwidths, num_ports: int
) -> NodeGraph:
    """Build the intra-node graph, with the NIC bandwidth multiplied by `num_ports`."""
    section = cluster.node or NodeSection()
    num_nics = cluster.network.nics_per_node if cluster.network else 0
    topology_file = cluster.read_topology_file() if cluster.node else None
    nic_bandwidth = bandwidths.network * num_ports
    if topology_file:
        return _build_node_from_file(cluster, topology_file, bandwidths, nic_bandwidth)
    parameters = _get_node_parameters(section)
    if "pcie_bandwidth" in parameters:
        parameters["pcie_bandwidth"] = _effective_pcie_bandwidth(
            cluster, parameters["pcie_bandwidth"]
        )
    return _build_node_cached(
        section.topology,
        devices=cluster.gpus_per_node,
        adapters=num_nics,
        adapter_bandwidth=nic_bandwidth if num_nics else fabric_bandwidth(bandwidths),
        bandwidth=fabric_bandwidth(bandwidths),
        **parameters,
    )


@lru_cache(maxsize=8)
def _build_node_cached(topology: str, **parameters: Any) -> NodeGraph:
    return build_node(topology, latency=0.0, **parameters)


def _build_node_from_file(
    cluster: ClusterSection,
    topology_file: TopologyFile,
    bandwidths: LinkBandwidths,
    nic_bandwidth: BytesPerSecond,
) -> NodeGraph:
    """Build the intra-node graph of a topology file, with the plan's PCIe overrides."""
    parameters = _get_node_parameters(cluster.node or NodeSection())
    host_link_name = load_device(cluster.device).pcie_link_name or topology_file.fabric
    host_link = catalogue.get_link(host_link_name)
    via_host_memory = build_cluster(cluster).fabric.name == HOST_MEMORY_LINK_NAME
    # If the GPUs talk directly over PCIe, that is the fabric, and it has the calibrated rate.
    if topology_file.max_nvlinks or via_host_memory:
        slot_bandwidth = host_link.efficiency * host_link.bandwidth
    else:
        slot_bandwidth = fabric_bandwidth(bandwidths)
    pcie_bandwidth = parameters.get("pcie_bandwidth", slot_bandwidth)
    bridge_bandwidth = parameters.get("bridge_bandwidth", pcie_bandwidth)
    pcie_bandwidth = _effective_pcie_bandwidth(cluster, pcie_bandwidth)
    node_topology = topology_file.node_topology
    num_islands = len(connected_components(node_topology.num_devices, node_topology.nvlinks))
    if topology_file.max_nvlinks and num_islands > 1 and "pcie_bandwidth" not in parameters:
        # A ring crosses the host once per group of bridged GPUs, as it does per GPU without them.
        pcie_bandwidth = min(pcie_bandwidth, _typical_pcie_bandwidth(cluster, num_islands))
    node_bandwidths = NodeBandwidths(
        nvlink=topology_file.nvlink_fraction * fabric_bandwidth(bandwidths),
        pcie=pcie_bandwidth,
        switch_uplink=bridge_bandwidth,
        socket=parameters.get("socket_bandwidth", bridge_bandwidth),
        nic=nic_bandwidth,
    )
    num_nics = cluster.network.nics_per_node if cluster.network else 0
    if via_host_memory:  # NCCL_P2P_DISABLE=1 turns NVLink off as well
        num_gpus = node_topology.num_devices
        node_topology = node_topology._replace(nvlinks=((0,) * num_gpus,) * num_gpus)
    return build_node_from_topology(
        node_topology, num_nics, node_bandwidths, topology_file.max_nvlinks
    )


def _effective_pcie_bandwidth(
    cluster: ClusterSection, pcie_bandwidth: BytesPerSecond
) -> BytesPerSecond:
    """Return a GPU's PCIe bandwidth, which is lower without peer-to-peer access."""
    if _has_peer_to_peer(cluster):
        return pcie_bandwidth
    return min(pcie_bandwidth, _typical_pcie_bandwidth(cluster, 2))


def _has_peer_to_peer(cluster: ClusterSection) -> bool:
    if cluster.peer_to_peer is None:
        return load_device(cluster.device).peer_to_peer
    return cluster.peer_to_peer


def _typical_pcie_bandwidth(cluster: ClusterSection, num_gpus: int) -> BytesPerSecond:
    """Return the rate of each of `num_gpus` GPUs that send over a typical host's PCIe at once."""
    device = load_device(cluster.device)
    slot = catalogue.get_link(device.pcie_link_name)
    link = slot if _has_peer_to_peer(cluster) else build_host_memory_link(device)
    link = on_typical_host(device, link, num_gpus)
    return link.efficiency * link.bandwidth


def build_datasheet_node(cluster: ClusterSection) -> NodeGraph:
    """Build the intra-node graph with the data sheet bandwidths.

    Raises:
        GraphError: If the plan describes no valid node.
    """
    return build_intra_node_graph(cluster, datasheet_bandwidths(cluster), 1)


def _get_node_parameters(section: NodeSection) -> dict[str, Any]:
    """Return the keyword arguments that `[cluster.node]` gives the intra-node graph builder."""
    parameters: dict[str, Any] = {}
    for name in ("switches", "links", "nics_on"):
        if getattr(section, name) is not None:
            parameters[name] = getattr(section, name)
    for name in ("pcie", "bridge", "socket"):
        link_name = getattr(section, name)
        if link_name is not None:
            link_spec = catalogue.get_link(link_name)
            parameters[f"{name}_bandwidth"] = link_spec.efficiency * link_spec.bandwidth
    return parameters
