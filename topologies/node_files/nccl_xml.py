"""Parse the XML of `NCCL_TOPO_DUMP_FILE` and `NCCL_TOPO_FILE`.

Source: NVIDIA nccl, src/graph/xml.cc and topo.cc, for the meaning of attributes.
"""

from __future__ import annotations

from typing import NamedTuple
from xml.etree.ElementTree import Element, ParseError, fromstring

from rehearsal.topologies.node_files.node_topology import (
    MAX_ENDPOINTS,
    PHB,
    PIX,
    PXB,
    SYS,
    NodeFileError,
    NodeTopology,
)
from rehearsal.units import parse_quantity

_NVSWITCH_PCI_CLASS = "0x068000"
_MAX_DEPTH = 64


class _XmlEndpoint(NamedTuple):
    """The XML element of a GPU or NIC, and its ancestors from the root down."""

    element: Element
    ancestors: tuple[Element, ...]


def parse_nccl_xml(text: str) -> NodeTopology:
    """Parse the node topology from NCCL's XML.

    Raises:
        NodeFileError: The text is not a valid NCCL topology.
    """
    if "<!ENTITY" in text:
        raise NodeFileError("contains XML entities, which NCCL never writes")
    try:
        root = fromstring(text)  # noqa: S314 - without entities nothing expands
    except (ParseError, ValueError) as error:
        raise NodeFileError(f"is not valid XML: {error}") from None
    if root.tag != "system":
        raise NodeFileError(
            f"has the root element <{root.tag[:40]}> instead of NCCL's <system>;"
            " reference an inter-node graph as cluster.network.file"
        )
    if next(root.iter("xgmi"), None) is not None:
        raise NodeFileError(
            "describes AMD GPUs, whose topology files are not supported; set"
            " gpus_per_node and fabric instead"
        )
    parents = {child: parent for parent in root.iter() for child in parent}
    devices = [_build_endpoint(element, parents) for element in root.iter("gpu")]
    devices.sort(
        key=lambda endpoint: (_host_hash(endpoint), _int_attribute(endpoint.element, "dev"))
    )
    nets = [element for element in root.iter("net") if element.get("keep") != "0"]
    if not devices:
        raise NodeFileError("has no <gpu> element; dump the topology in a run that uses GPUs")
    if len(devices) + len(nets) > MAX_ENDPOINTS:
        raise NodeFileError(f"has more than {MAX_ENDPOINTS} GPUs and NICs")
    endpoints = [*devices, *(_build_endpoint(net, parents) for net in nets)]
    distance = tuple(tuple(_pcie_distance(a, b) for b in endpoints) for a in endpoints)
    topology = NodeTopology(len(devices), distance, _count_nvlinks(devices))
    speeds = {_int_attribute(nets[nic], "speed") for nic in topology.list_used_nics()}
    nic_bandwidth = parse_quantity(f"{speeds.pop()} Mbit/s", "B/s") if len(speeds) == 1 else 0.0
    return topology._replace(nic_bandwidth=nic_bandwidth)


def _build_endpoint(element: Element, parents: dict[Element, Element]) -> _XmlEndpoint:
    ancestors = []
    parent = parents.get(element)
    while parent is not None:
        ancestors.append(parent)
        parent = parents.get(parent)
        if len(ancestors) > _MAX_DEPTH:
            raise NodeFileError("is nested too deeply")
    return _XmlEndpoint(element, tuple(reversed(ancestors)))


def _host_hash(endpoint: _XmlEndpoint) -> str:
    """Return the hash of a GPU's host, which tells nodes apart in a multi-node file."""
    cpus = (ancestor for ancestor in endpoint.ancestors if ancestor.tag == "cpu")
    return next((cpu.get("host_hash", "") for cpu in cpus), "")


def _int_attribute(element: Element, name: str) -> int:
    text = element.get(name, "0")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise NodeFileError(f"has a non-integer attribute in <{element.tag} {name}={text!r}>")
    return int(text)


def _pcie_distance(a: _XmlEndpoint, b: _XmlEndpoint) -> int:
    """Return the PCIe distance of two endpoints from their lowest common ancestor."""
    if a.element is b.element:
        return 0
    num_common = sum(x is y for x, y in zip(a.ancestors, b.ancestors, strict=False))
    common_tag = a.ancestors[num_common - 1].tag
    if common_tag == "system":
        return SYS
    if common_tag == "cpu":
        return PHB
    pci_depths = [
        sum(ancestor.tag == "pci" for ancestor in endpoint.ancestors[num_common:])
        for endpoint in (a, b)
    ]
    return PIX if max(pci_depths) <= 1 else PXB


def _count_nvlinks(devices: list[_XmlEndpoint]) -> tuple[tuple[int, ...], ...]:
    """Count the NVLinks between each pair of devices, direct or through a switch."""
    # An NVLink names its peer by PCI bus id, which is unique only within a host.
    index_by_address = {
        (_host_hash(endpoint), endpoint.ancestors[-1].get("busid", "").lower()): index
        for index, endpoint in enumerate(devices)
    }
    direct_links = [[0] * len(devices) for _ in devices]
    switch_links = [0] * len(devices)
    for index, endpoint in enumerate(devices):
        for link in endpoint.element.iter("nvlink"):
            count = _int_attribute(link, "count")
            peer = index_by_address.get((_host_hash(endpoint), link.get("target", "").lower()))
            if link.get("tclass") == _NVSWITCH_PCI_CLASS:
                switch_links[index] += count
            elif peer is not None and peer != index:
                direct_links[index][peer] += count

    def count_links(a: int, b: int) -> int:
        # Either end may list a direct link. Through the switch, the end with fewer links limits.
        return max(direct_links[a][b], direct_links[b][a]) + min(switch_links[a], switch_links[b])

    indices = range(len(devices))
    return tuple(tuple(0 if a == b else count_links(a, b) for b in indices) for a in indices)
