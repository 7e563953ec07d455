"""The hardware of an imported plan: what its file says of it, and what is assumed."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, prod
from typing import NamedTuple

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.names import NCCL_DISABLES

_PER_NODE = 8
_MOST_NODES = 4096
_SET = "change with --set cluster.{0}=…"


class Usual(NamedTuple):
    """A device, and the network that its nodes usually have."""

    device: str
    link: str
    adapters: int


_DEVICES: Mapping[str, Usual] = {
    "gb200": Usual("gb200-186gb", "infiniband-ndr", 4),
    "b200": Usual("b200-sxm-180gb", "infiniband-ndr", 8),
    "h200": Usual("h200-sxm-141gb", "infiniband-ndr", 8),
    "h100": Usual("h100-sxm5-80gb", "infiniband-ndr", 8),
    "h800": Usual("h800-sxm5-80gb", "infiniband-ndr", 8),
    "a100": Usual("a100-sxm4-80gb", "infiniband-hdr", 8),
    "v100": Usual("v100-sxm2-32gb", "infiniband-edr", 4),
    "mi300x": Usual("mi300x", "roce-400", 8),
    "mi250x": Usual("mi250x-gcd", "slingshot-200", 4),
}


class Place(NamedTuple):
    """What a file says of the machine.

    Fields:
        nodes, per_node: 0 where it does not say [1].
        text: in which the name of a GPU may stand.
    """

    nodes: int
    per_node: int
    text: str


def place(draft: Draft, said: Place, sizes: Sequence[tuple[int, int]] = ()) -> None:
    """Give a plan a cluster on which its split and its batch go up.

    Args:
        draft: with model, batch and degrees.
        said: of the cluster.
        sizes: nodes and devices of each that are tried first where nothing is said.
    """
    usual, note = _device(said.text)
    draft.assume("cluster.device", usual.device, note)
    nodes, per_node = _size(draft, said, sizes)
    lacks = "assumed: " + _SET
    changed = "the file says {}, which does not fit its parallel layout or batch size"
    if not said.nodes:
        note = lacks.format("nodes")
    else:
        note = "" if nodes == said.nodes else changed.format(said.nodes)
    draft.assume("cluster.nodes", nodes, note)
    if not said.per_node:
        note = lacks.format("devices_per_node")
    else:
        note = "" if per_node == said.per_node else changed.format(said.per_node)
    draft.assume("cluster.devices_per_node", per_node, note)
    replicas = (
        draft.number("cluster.nodes")
        * draft.number("cluster.devices_per_node")
        // _replica(draft)
    )
    if "batch.global" not in draft.values:
        portion = max(1, replicas) * draft.number("batch.micro")
        note = "assumed: one micro-batch per data-parallel rank"
        draft.set("batch.global", portion, note)
    connect(draft)


def read_environment(variables: Mapping[str, str], draft: Draft) -> None:
    """Take over what a script tells NCCL of the links in a node.

    Args:
        variables: of the script, by name.
        draft: whose cluster is known.
    """
    if draft.number("cluster.devices_per_node") == 1:
        return
    for key, (name, value) in NCCL_DISABLES.items():
        if variables.get(name) == value:
            draft.assume(key, False, f"{name}={value}")


def connect(draft: Draft) -> None:
    """Give several nodes the network that nodes of their device usually have."""
    if draft.number("cluster.nodes") == 1:
        return
    device = str(draft.values["cluster.device"])
    usual = next((u for u in _DEVICES.values() if u.device == device), _DEVICES["h100"])
    network = "typical for this GPU: change with --set cluster.network.link=…"
    draft.assume("cluster.network.link", usual.link, network)
    draft.assume(
        "cluster.network.adapters_per_node",
        usual.adapters,
        "NICs per node, typical for this GPU",
    )


def _device(text: str) -> tuple[Usual, str]:
    """Device that a text names, if it names one, and what to say of it."""
    names = {name for name in _DEVICES if _is_named(name, text.lower())}
    change = _SET.format("device")
    if len(names) == 1:
        (name,) = names
        return _DEVICES[name], f"the file mentions {name.upper()}: {change}"
    return _DEVICES["h100"], f"assumed: {change}"


def _is_named(name: str, text: str) -> bool:
    return re.search(rf"(?<![a-z0-9]){name}(?![0-9])", text) is not None


def _size(
    draft: Draft, said: Place, sizes: Sequence[tuple[int, int]]
) -> tuple[int, int]:
    """Nodes and devices of each: those said, or the fewest on which it goes up."""
    for nodes, per_node in (*sizes, *_sizes(draft, said)):
        if _goes_up(draft, nodes * per_node):
            return nodes, per_node
    return said.nodes or 1, said.per_node or _PER_NODE


def _sizes(draft: Draft, said: Place) -> Iterator[tuple[int, int]]:
    nodes = draft.values.get("cluster.nodes") or said.nodes
    per_node = draft.values.get("cluster.devices_per_node") or said.per_node
    if nodes:
        yield nodes, per_node or _PER_NODE
    least = _replica(draft) * _experts(draft)
    first = ceil(least / (per_node or _PER_NODE))
    for count in range(first, min(first + 64, _MOST_NODES)):
        yield count, per_node or _PER_NODE
    for count in (4, 2, 1):
        yield ceil(least / count), count


def _replica(draft: Draft) -> int:
    """Devices of one replica."""
    degrees = ("tensor", "pipeline", "context")
    return prod(draft.number(f"parallelism.{name}") for name in degrees)


def _experts(draft: Draft) -> int:
    """Replicas at least, for experts to be divided as the plan says."""
    expert = draft.number("parallelism.expert")
    context = draft.number("parallelism.context")
    if draft.values.get("parallelism.expert_tensor") == 1:
        context *= draft.number("parallelism.tensor")
    return ceil(expert / context)


def _goes_up(draft: Draft, devices: int) -> bool:
    """Whether replicas, experts and samples divide over so many devices."""
    replicas, rest = divmod(devices, _replica(draft))
    if rest or not replicas or replicas % _experts(draft):
        return False
    portion = replicas * max(1, draft.number("batch.micro"))
    return draft.number("batch.global", portion) % portion == 0
