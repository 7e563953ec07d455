"""The XML that NCCL writes to `NCCL_TOPO_DUMP_FILE`, and reads from `NCCL_TOPO_FILE`.

Source: which attributes mean what, NVIDIA nccl, src/graph/xml.cc and topo.cc.
"""

from __future__ import annotations

from typing import NamedTuple
from xml.etree.ElementTree import Element, ParseError, fromstring

from rehearsal.topologies.node_files.inside import (
    MOST_ENDS,
    PHB,
    PIX,
    PXB,
    SYS,
    Inside,
    NodeFileError,
)
from rehearsal.topologies.units import parse_quantity

_NVSWITCH = "0x068000"
_DEEPEST = 64


class _End(NamedTuple):
    """A device or an adapter, and the elements that it is in, the outermost first."""

    element: Element
    path: tuple[Element, ...]


def read_xml(text: str) -> Inside:
    """Inside of the node that NCCL's XML describes.

    Raises:
        NodeFileError: it is other XML, or says of a device what cannot be.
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
            " devices_per_node and fabric instead"
        )
    parents = {child: parent for parent in root.iter() for child in parent}
    devices = [_end(each, parents) for each in root.iter("gpu")]
    devices.sort(key=lambda end: (_host(end), _whole(end.element, "dev")))
    nets = [each for each in root.iter("net") if each.get("keep") != "0"]
    if not devices:
        raise NodeFileError("has no <gpu> element; dump the topology in a run that uses GPUs")
    if len(devices) + len(nets) > MOST_ENDS:
        raise NodeFileError(f"has more than {MOST_ENDS} GPUs and NICs")
    ends = [*devices, *(_end(net, parents) for net in nets)]
    distance = tuple(tuple(_distance(a, b) for b in ends) for a in ends)
    speeds = {_whole(net, "speed") for net in nets}
    speed = parse_quantity(f"{speeds.pop()} Mbit/s", "B/s") if len(speeds) == 1 else 0.0
    return Inside(len(devices), distance, _nvlinks(devices), speed)


def _end(element: Element, parents: dict[Element, Element]) -> _End:
    path = []
    above = parents.get(element)
    while above is not None:
        path.append(above)
        above = parents.get(above)
        if len(path) > _DEEPEST:
            raise NodeFileError("is nested too deeply")
    return _End(element, tuple(reversed(path)))


def _host(end: _End) -> str:
    """Host of a device, where the file has several, as for a rack of NVLink."""
    return next((e.get("host_hash", "") for e in end.path if e.tag == "cpu"), "")


def _whole(element: Element, name: str) -> int:
    text = element.get(name, "0")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise NodeFileError(f"has a non-integer attribute in <{element.tag} {name}={text!r}>")
    return int(text)


def _distance(a: _End, b: _End) -> int:
    """Distance over PCIe, by what two ends are both in."""
    if a.element is b.element:
        return 0
    common = sum(x is y for x, y in zip(a.path, b.path, strict=False))
    inner = a.path[common - 1].tag
    if inner == "system":
        return SYS
    if inner == "cpu":
        return PHB
    steps = [sum(e.tag == "pci" for e in end.path[common:]) for end in (a, b)]
    return PIX if max(steps) <= 1 else PXB


def _nvlinks(devices: list[_End]) -> tuple[tuple[int, ...], ...]:
    """NVLinks between each two devices, through a switch or not."""
    places = {(_host(end), _bus(end)): place for place, end in enumerate(devices)}
    direct = [[0] * len(devices) for _ in devices]
    switched = [0] * len(devices)
    for place, end in enumerate(devices):
        for link in end.element.iter("nvlink"):
            count = _whole(link, "count")
            other = places.get((_host(end), link.get("target", "").lower()))
            if link.get("tclass") == _NVSWITCH:
                switched[place] += count
            elif other is not None and other != place:
                direct[place][other] += count
    return tuple(
        tuple(
            0 if a == b else max(there, direct[b][a]) + min(switched[a], switched[b])
            for b, there in enumerate(row)
        )
        for a, row in enumerate(direct)
    )


def _bus(end: _End) -> str:
    """PCIe address of a device."""
    return end.path[-1].get("busid", "").lower()
