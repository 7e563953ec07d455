"""Load a network from a NetworkX node-link JSON or GraphML file, or from a plan's edge table.

A node is a host unless it has `kind = "switch"`. An edge may override the default `bandwidth` and
`latency` with text that includes a unit. `speed`, `capacity` and the Internet Topology Zoo's
`LinkSpeedRaw` are aliases of `bandwidth`.

A directed graph lists both directions of each cable, and they may differ. One-way links are
refused. Graph editors and the Topology Zoo mark all GraphML as directed, so if no edge of such a
file has a reverse edge, each is a duplex cable. Nodes keep their order in the file, hosts first.
Other attributes are ignored unless they look like a misspelling of a known one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree.ElementTree import ParseError

from rehearsal.parsing.long_numbers import find_long_number
from rehearsal.parsing.name_matching import closest_spelling
from rehearsal.parsing.text_files import decode_text, read_bytes
from rehearsal.parsing.toml_section import format_value
from rehearsal.topologies.graphs.network import Cable, GraphError, Network, build_network
from rehearsal.topologies.graphs.random_graphs import is_connected
from rehearsal.units import BytesPerSecond, Seconds, UnitError, parse_quantity

_NODE_KINDS = ("host", "switch")
_NODE_ATTRIBUTES = ("kind",)
_EDGE_ATTRIBUTES = {"bandwidth": "B/s", "latency": "s"}
_TABLE_KEYS = {"name", "directed", "nodes", "edges"}
_TABLE_HINT = 'write edges = [[0, 1], [1, 2, {latency = "1 ms"}]], maybe with name, nodes, directed'
_MAX_JSON_SIZE = "32 MB"
_MAX_GRAPHML_SIZE = "8 MB"  # GraphML parses ten times slower
_MAX_NODES = 131_072  # 2 ** 17
_TYPO_CUTOFF = 0.75  # matches "bandwith", but not "width" or "weight"

_BANDWIDTH_ALIASES = ("bandwidth", "speed", "capacity", "linkspeed")
_ZOO_RAW_SPEED = "linkspeedraw"  # in bit/s
_ZOO_SPEED_PREFIX = "linkspeedunits"  # the SI prefix of `LinkSpeed`, which is in bit/s


class ParsedGraph(NamedTuple):
    """The nodes and edges read from a file or an edge table.

    Fields:
        ignores_arrows: Whether the file says that it is directed, but is read as undirected.
    """

    nodes: list[tuple[str, Mapping[str, Any]]]
    edges: list[tuple[str, str, Mapping[str, Any]]]
    is_directed: bool
    ignores_arrows: bool = False


def from_file(*, path: str | Path, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A network from a `.json` (node-link) or `.graphml` file.

    `bandwidth` and `latency` apply to the edges that do not specify their own.

    Raises:
        GraphError: The file does not describe a valid network.
    """
    path = Path(path)
    readers = {".json": _read_json, ".graphml": _read_graphml}
    suffix = path.suffix.lower()
    if suffix not in readers:
        raise GraphError(f"{path}: a network graph must be a {' or '.join(readers)} file")
    try:
        graph = readers[suffix](path)
        if len(graph.nodes) > _MAX_NODES:
            raise GraphError(
                f"the graph has {len(graph.nodes):,} nodes; the limit is {_MAX_NODES:,}"
            )
        return graph_to_network(path.stem, graph, bandwidth, latency)
    except OSError as error:
        raise GraphError(f"{path}: {error.strerror}") from None
    except (ValueError, ParseError) as error:
        raise GraphError(f"{path}: {error}") from None


def ignores_arrows(path: str) -> bool:
    """Return whether `from_file` reads the directed edges of a valid file as duplex cables."""
    return path.lower().endswith(".graphml") and _read_graphml(Path(path)).ignores_arrows


def read_edge_table(table: Mapping[str, Any]) -> ParsedGraph:
    """Read a plan's lists of nodes and edges, which have the form that NetworkX's `add_*` take.

    Numbers are in SI units. Integer nodes ascend, and others keep their order.
    """
    is_directed = table.get("directed", False)
    if not table.keys() <= _TABLE_KEYS or is_directed not in (True, False):
        raise GraphError(f"has an unknown key or value; {_TABLE_HINT}")
    try:
        # A node is `name` or `[name, attributes]`, and an edge is `[a, b]` or `[a, b, attributes]`.
        rows = (row if isinstance(row, list) else [row] for row in table.get("nodes", ()))
        nodes: dict[Any, Any] = {node: dict(*rest) for node, *rest in rows}
        # As in NetworkX, an edge adds the nodes that are not listed.
        nodes |= {end: {} for edge in table["edges"] for end in edge[:2] if end not in nodes}
        edges = [(str(a), str(b), dict(*rest)) for a, b, *rest in table["edges"]]
    except (KeyError, TypeError, ValueError):
        raise GraphError(f"is not a table of edges; {_TABLE_HINT}") from None

    # Plain numbers get their SI unit, so that they are parsed like the text of a file.
    for (_, _, attributes), (name, unit) in product(edges, _EDGE_ATTRIBUTES.items()):
        if isinstance(attributes.get(name), int | float):
            attributes[name] = f"{attributes[name]} {unit}"
    order = sorted(nodes) if all(type(node) is int for node in nodes) else nodes
    return ParsedGraph([(str(node), nodes[node]) for node in order], [*edges], is_directed)


def _read_text(path: Path, max_size: str) -> str:
    text = decode_text(read_bytes(path, max_size))
    if number := find_long_number(text):
        raise GraphError(number.format())
    return text


def _read_json(path: Path) -> ParsedGraph:
    data = json.loads(_read_text(path, _MAX_JSON_SIZE))
    if not isinstance(data, dict) or not isinstance(data.get("nodes"), list):
        raise GraphError("the list 'nodes' is missing; write the file with networkx.node_link_data")
    links = data.get("edges", data.get("links"))  # the name before NetworkX 3.4
    if not isinstance(links, list):
        raise GraphError("the list 'edges' (or 'links') is missing")
    for json_objects, required_keys in ((data["nodes"], ("id",)), (links, ("source", "target"))):
        for json_object in json_objects:
            if not isinstance(json_object, dict) or not all(
                key in json_object for key in required_keys
            ):
                raise GraphError(f"{json.dumps(json_object)} lacks {' or '.join(required_keys)}")
    if (is_directed := data.get("directed", False)) not in (True, False):
        raise GraphError(f"directed: expected true or false, got {format_value(is_directed)}")
    return ParsedGraph(
        [(str(node["id"]), node) for node in data["nodes"]],
        [(str(link["source"]), str(link["target"]), link) for link in links],
        is_directed=bool(is_directed),
    )


def _read_graphml(path: Path) -> ParsedGraph:
    import networkx as nx  # noqa: PLC0415 - slow to import

    text = _read_text(path, _MAX_GRAPHML_SIZE)
    try:
        graph = nx.parse_graphml(text)
    except (nx.NetworkXError, LookupError) as error:  # the latter for an unknown attribute type
        raise GraphError(str(error)[:200]) from None
    has_reverse_edges = any(graph.has_edge(b, a) for a, b in graph.edges())
    return ParsedGraph(
        [(str(node), attributes) for node, attributes in graph.nodes(data=True)],
        [(str(a), str(b), attributes) for a, b, attributes in graph.edges(data=True)],
        is_directed=graph.is_directed() and has_reverse_edges,
        ignores_arrows=graph.is_directed() and not has_reverse_edges,
    )


def graph_to_network(
    name: str, graph: ParsedGraph, bandwidth: BytesPerSecond, latency: Seconds
) -> Network:
    """Build a network whose edges have `bandwidth` and `latency` unless they state their own."""
    kinds = {node: attributes.get("kind", "host") for node, attributes in graph.nodes}
    if len(kinds) < len(graph.nodes):
        raise GraphError("two nodes have the same id")
    for node, attributes in graph.nodes:
        _check_attribute_names(f"node {node!r}", attributes, _NODE_ATTRIBUTES)
    for node, kind in kinds.items():
        if kind not in _NODE_KINDS:
            raise GraphError(f"node {node!r}: kind {kind!r} is not host or switch")
    # The sort is stable: hosts come first and keep their order in the file.
    order = sorted(kinds, key=lambda node: _NODE_KINDS.index(kinds[node]))
    node_index = {node: index for index, node in enumerate(order)}
    cables = []
    for a, b, attributes in graph.edges:
        for node in (a, b):
            if node not in node_index:
                raise GraphError(f"edge {a!r} – {b!r}: there is no node {node!r}")
        if a == b:
            raise GraphError(f"edge {a!r} – {b!r} joins a node to itself")
        _check_attribute_names(f"edge {a!r} – {b!r}", attributes, [*_EDGE_ATTRIBUTES])
        edge_bandwidth, edge_latency = _parse_edge(a, b, attributes, bandwidth, latency)
        cables.append(Cable(node_index[a], node_index[b], edge_bandwidth, edge_latency))
    num_hosts = sum(kind == "host" for kind in kinds.values())
    if not is_connected(len(order), [(cable.a, cable.b) for cable in cables]):
        raise GraphError("not all nodes are connected")
    build = _build_from_directed_links if graph.is_directed else build_network
    return build(name, num_hosts, cables, num_switches=len(order) - num_hosts, labels=order)


def _parse_edge(
    a: str, b: str, attributes: Mapping[str, Any], bandwidth: BytesPerSecond, latency: Seconds
) -> tuple[BytesPerSecond, Seconds]:
    """Return the bandwidth and latency in an edge's attributes, or else the given defaults."""
    try:
        bandwidth = parse_bandwidth_attribute(attributes, bandwidth)
        if "latency" in attributes:
            latency = _parse_attribute("latency", str(attributes["latency"]), "s")
    except UnitError as error:
        raise GraphError(f"edge {a!r} – {b!r}: {error}") from None
    return bandwidth, latency


def _check_attribute_names(
    owner: str, attributes: Mapping[str, Any], valid_names: Sequence[str]
) -> None:
    """Raise `GraphError` for an attribute that looks like a misspelt valid name."""
    for name in attributes:
        closest = closest_spelling(name, valid_names, _TYPO_CUTOFF)
        if closest and name not in valid_names:
            problem = f"unknown attribute {name!r}, did you mean {closest!r}?"
            raise GraphError(f"{owner}: {problem}")


def _build_from_directed_links(
    name: str, num_hosts: int, links: Sequence[Cable], *, num_switches: int, labels: Sequence[str]
) -> Network:
    """Build a network by pairing each directed link with its reverse link."""
    unpaired: dict[tuple[int, int], list[Cable]] = {}
    pairs = []
    for link in links:
        reverse = unpaired.get((link.b, link.a))
        if reverse:
            pairs.append((reverse.pop(0), link))
        else:
            unpaired.setdefault((link.a, link.b), []).append(link)
    for unpaired_links in unpaired.values():
        for link in unpaired_links:
            endpoints = f"{labels[link.a]!r} → {labels[link.b]!r}"
            raise GraphError(
                f"edge {endpoints} has no reverse edge, and one-way links are not modelled; list"
                ' both directions of each cable, or write "directed": false'
                ' (edgedefault="undirected" in GraphML, to_undirected() in NetworkX)'
            )
    forward_links = [pair[0] for pair in pairs]
    network = build_network(
        name, num_hosts, forward_links, num_switches=num_switches, labels=labels
    )
    bandwidth = network.bandwidth.copy()
    latency = network.latency.copy()
    # The odd links are the reverse directions.
    bandwidth[1::2] = [reverse.bandwidth for _, reverse in pairs]
    latency[1::2] = [reverse.latency for _, reverse in pairs]
    return replace(network, bandwidth=bandwidth, latency=latency)


def parse_bandwidth_attribute(
    attributes: Mapping[str, Any], default: BytesPerSecond
) -> BytesPerSecond:
    """Return an edge's bandwidth under any of its aliases, or `default` [B/s].

    Raises:
        UnitError: The value is not a bandwidth. The message names the attribute.

    >>> parse_bandwidth_attribute({"LinkSpeedRaw": 1e10}, 1.0)
    1250000000.0
    >>> parse_bandwidth_attribute({"capacity": "10 Gbit/s"}, 1.0)
    1250000000.0
    """
    by_lowercase_name = {
        name.lower(): (name, value) for name, value in attributes.items() if value not in (None, "")
    }
    if _ZOO_RAW_SPEED in by_lowercase_name:
        name, value = by_lowercase_name[_ZOO_RAW_SPEED]
        return _parse_attribute(name, f"{value} bit/s")
    for alias in _BANDWIDTH_ALIASES:
        if alias in by_lowercase_name:
            name, value = by_lowercase_name[alias]
            _, prefix = by_lowercase_name.get(_ZOO_SPEED_PREFIX, ("", ""))
            return _parse_attribute(name, f"{value} {prefix}bit/s" if prefix else str(value))
    return default


def _parse_attribute(name: str, text: str, unit: str = "B/s") -> float:
    try:
        return parse_quantity(text, unit)
    except UnitError as error:
        raise UnitError(f"{name}: {error}") from None
