"""Plot a plan's inter-node network, or the topology of its only node."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import ceil
from pathlib import Path
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text
from matplotlib.transforms import Bbox
from numpy.typing import ArrayLike

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    TEXT_COLOUR,
    render_figure,
)
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.network.cluster_graph import build_cluster_graph
from rehearsal.simulator.planning.network.inter_node_graph import count_hosts_per_node
from rehearsal.simulator.planning.network.routed_graph import NodePlacement, build_routed_network
from rehearsal.simulator.planning.network.sites import list_site_clusters, locate_sites, one_site
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.network import Network, PartitionError
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork

_NODE_RING_LABEL = "link load of a ring over all nodes (1 = one flow)"
_DEVICE_RING_LABEL = "link load of a ring over all devices (1 = one flow)"
_COST_PER_LINK = 60e-6, 1e3  # minimum CPU time [s] and memory [B] for drawing

FORMATS = (".svg", ".png")
_MAX_SMALL_NODES = 64  # limit for large markers, and for the labels of a tier
_LABEL_GAP = 1.5  # pixels
_LABEL_OFFSET = (24, 11)  # points
_HOST_COLOUR = "#3b6ea5"
_SWITCH_COLOUR = "#e08a3c"
_LINK_COLOUR = "#c3c9d4"
_RAIL_TIERS = {"server": -1, "host": 0, "leaf": 1, "spine": 2}
_WRAPAROUND_BEND = 0.1
_POINTS_PER_LINK = 13
_MAX_PANEL_COLUMNS = 4
_PANEL_SIZE = 2.5  # inches
_PANEL_TITLE_WIDTH = 30  # characters


def draw_network(
    network: Network,
    loads: ArrayLike | None = None,
    path: str | Path | None = None,
    *,
    label: str = "load",
    failed: Iterable[int] = (),
) -> Figure:
    """Draw a network topology, coloured by link load, and save it to `path` if given.

    Args:
        network: The graph to draw.
        loads: One value per link, in any unit. The colour scale starts at 0.
        path: An SVG or PNG file.
        label: Label of the colour bar.
        failed: Indices of failed links, which are drawn dotted.

    Raises:
        ValueError: the suffix is unsupported, or `loads` has the wrong length.
    """
    output_path = None if path is None else Path(path)
    if output_path and output_path.suffix not in FORMATS:
        raise ValueError(f"{output_path}: a plot must be a {' or '.join(FORMATS)} file")
    link_loads = None if loads is None else np.asarray(loads, np.float64)
    if link_loads is not None and link_loads.shape != (network.num_links,):
        raise ValueError(f"expected one load for each of {network.num_links} links")

    def draw() -> Figure:
        # A tiered network is drawn in wide rows. Other layouts need equal scales on both axes.
        has_tiers = bool(_get_node_tiers(network))
        figure = Figure(figsize=(10.0, 5.5) if has_tiers else (8.0, 7.0), layout="constrained")
        axes = figure.add_subplot()
        axes.set_axis_off()
        axes.set_aspect("auto" if has_tiers else "equal")
        axes.set_title(network.name, loc="left", fontsize=12, fontweight="bold", color=TEXT_COLOUR)
        coordinates = node_positions(network)
        polylines = _link_polylines(network, coordinates)
        _draw_links(axes, network, polylines, link_loads, label)
        _draw_nodes(axes, network, coordinates)
        _draw_failed_links(axes, list(polylines[sorted(failed)]))
        figure.legend(loc="outside lower left", ncols=4)
        # The labels come last, because the room for them depends on the final layout.
        _label_nodes(figure, axes, network, coordinates)
        return figure

    return render_figure(draw, output_path)


def _draw_failed_links(axes: Axes, polylines: list[FloatArray]) -> None:
    axes.add_collection(LineCollection(polylines, colors="white", linewidths=6.0))
    axes.add_collection(
        LineCollection(
            polylines,
            colors=ALERT_COLOUR,
            linestyles="dotted",
            linewidths=2.6,
            label="failed link" if polylines else None,
        )
    )


def node_positions(network: Network) -> FloatArray:
    """Return the `(x, y)` position of every host and switch in the topology plot."""
    if tiers := _get_node_tiers(network):
        return _row_positions(np.array(tiers))
    if len(network.shape) in {2, 3}:
        hosts = np.arange(network.num_hosts)
        coordinates = np.stack(np.unravel_index(hosts, network.shape), 1).astype(np.float64)
        depth = coordinates[:, 2] if len(network.shape) == 3 else np.zeros(len(hosts))
        # The third dimension is offset at an angle that hides no node.
        return np.stack([coordinates[:, 1] + 0.31 * depth, 0.37 * depth - coordinates[:, 0]], 1)
    num_hubs = 1 if _has_hub(network) else 0
    host_positions = _circle_positions(network.num_hosts - num_hubs, 1.0)
    switch_positions = _circle_positions(network.num_switches, 0.6)
    return np.concatenate([np.zeros((num_hubs, 2)), host_positions, switch_positions])


def _get_node_tiers(network: Network) -> tuple[int, ...]:
    """Return each node's switch tier, 0 for hosts; empty if the network is not tiered."""
    if network.levels:
        return network.levels
    # A rail-optimized network has no `levels`: traffic also crosses its servers.
    roles = [label.partition(" ")[0] for label in network.labels]
    is_rail_optimized = "server" in roles and _RAIL_TIERS.keys() >= set(roles)
    return tuple(_RAIL_TIERS[role] for role in roles) if is_rail_optimized else ()


def _has_hub(network: Network) -> bool:
    """Whether the network is a star: host 0, and no other, is linked to all nodes."""
    degree = np.bincount(network.source, minlength=network.num_nodes)
    is_fully_connected = degree[0] == network.num_nodes - 1
    return bool(network.num_switches == 0 and is_fully_connected and degree[1:].max() < degree[0])


def _row_positions(levels: Any) -> FloatArray:
    coordinates = np.zeros((len(levels), 2))
    for level in np.unique(levels):
        nodes = np.flatnonzero(levels == level)
        coordinates[nodes, 0] = (np.arange(len(nodes)) + 0.5) / len(nodes)
        coordinates[nodes, 1] = level
    return coordinates


def _circle_positions(count: int, radius: float) -> FloatArray:
    angle = np.pi / 2 - 2 * np.pi * np.arange(count) / max(count, 1)
    return radius * np.stack([np.cos(angle), np.sin(angle)], 1)


def _link_polylines(network: Network, coordinates: FloatArray) -> FloatArray:
    """Return the points of the line drawn for each link, opposite directions side by side.

    The wraparound links of a torus are bent so that they do not hide the others.
    """
    start, end = coordinates[network.source], coordinates[network.target]
    length = np.linalg.norm(end - start, axis=1, keepdims=True)
    direction = (end - start) / length
    normal = np.stack([direction[:, 1], -direction[:, 0]], 1)
    # The axes of a tiered network have different scales.
    extent = (
        np.ptp(coordinates, axis=0)
        if _get_node_tiers(network)
        else np.ptp(coordinates, axis=0).max()
    )
    offset = min(0.003, 0.15 / network.num_nodes) * extent * normal
    # Both directions of a cable bend the same way.
    forward = np.where(network.source < network.target, 1.0, -1.0)[:, None]
    bend = _WRAPAROUND_BEND * length * forward * normal * _wraparound_mask(network)[:, None]
    points = np.linspace(0.0, 1.0, _POINTS_PER_LINK)[None, :, None]
    straight = start[:, None] + points * (end - start)[:, None]
    curve: FloatArray = straight + offset[:, None] - 4 * points * (1 - points) * bend[:, None]
    return curve


def _wraparound_mask(network: Network) -> BoolArray:
    """Return which links wrap around a 2D or 3D torus."""
    if not network.wraps or len(network.shape) not in {2, 3}:
        return np.zeros(network.num_links, bool)
    ends = [
        np.stack(np.unravel_index(end, network.shape)) for end in (network.source, network.target)
    ]
    return np.asarray(np.abs(ends[0] - ends[1]).max(axis=0) > 1)


def _draw_links(
    axes: Axes, network: Network, polylines: FloatArray, loads: FloatArray | None, label: str
) -> None:
    line_width = 2.0 if network.num_nodes <= _MAX_SMALL_NODES else 0.8
    if loads is None:
        lines = LineCollection(list(polylines), colors=_LINK_COLOUR, linewidths=line_width)
        axes.add_collection(lines)
    else:
        order = np.argsort(loads, kind="stable")  # the busiest on top
        colours = colormaps["viridis_r"].with_extremes(bad=_LINK_COLOUR)
        masked_loads = np.ma.masked_equal(loads[order], 0.0)  # idle links are grey
        lines = LineCollection(list(polylines[order]), array=masked_loads, cmap=colours)
        lines.set_linewidth(line_width)
        lines.set_clim(0.0, float(loads.max(initial=0.0)) or 1.0)
        axes.add_collection(lines)
        if not loads.all():
            axes.plot([], [], color=_LINK_COLOUR, label="idle link")
        axes.figure.colorbar(lines, ax=axes, label=label, shrink=0.8)


def _draw_nodes(axes: Axes, network: Network, coordinates: FloatArray) -> None:
    is_host = np.arange(network.num_nodes) < network.num_hosts
    marker_size = 60 if network.num_nodes <= _MAX_SMALL_NODES else 12
    node_kinds = (
        (is_host, _HOST_COLOUR, "o", pluralize(network.num_hosts, "endpoint")),
        (~is_host, _SWITCH_COLOUR, "s", pluralize(network.num_switches, "switch", "switches")),
    )
    for mask, colour, marker, name in node_kinds:
        if mask.any():
            x, y = coordinates[mask].T
            axes.scatter(x, y, s=marker_size, c=colour, marker=marker, zorder=3, label=name)
    axes.autoscale_view()
    axes.margins(0.08)


def _label_nodes(figure: Figure, axes: Axes, network: Network, coordinates: FloatArray) -> None:
    """Label every n-th node of each tier, with the smallest n at which no labels overlap."""
    figure.draw_without_rendering()  # text extents need the final layout
    figure.set_layout_engine("none")
    tiers = np.array(_get_node_tiers(network) or np.arange(network.num_nodes) >= network.num_hosts)
    placed_boxes: list[Bbox] = []
    for tier in np.unique(tiers):
        nodes = np.flatnonzero(tiers == tier).tolist()
        stride = ceil(len(nodes) / _MAX_SMALL_NODES)
        while True:
            texts = [_annotate_node(axes, network, coordinates, node) for node in nodes[::stride]]
            boxes = [text.get_window_extent().padded(_LABEL_GAP) for text in texts]
            if len(texts) == 1 or not any(
                box.count_overlaps([*placed_boxes, *boxes[:index]])
                for index, box in enumerate(boxes)
            ):
                break
            for text in texts:
                text.remove()
            stride *= 2
        placed_boxes += boxes


def _annotate_node(axes: Axes, network: Network, coordinates: FloatArray, node: int) -> Text:
    """Write a node's name on the side of its marker that has the fewest links."""
    is_host = node < network.num_hosts
    tiers = _get_node_tiers(network)
    num_lines = 1 + network.labels[node].count("\n")
    x, y = 0.0, -1.0 if tiers and tiers[node] <= 0 else 1.0
    if is_host and not tiers and len(network.shape) not in {2, 3}:
        x, y = coordinates[node] if coordinates[node].any() else (x, y)  # outside the circle
    return axes.annotate(
        network.labels[node],
        tuple(coordinates[node]),
        xytext=(_LABEL_OFFSET[0] * x, _LABEL_OFFSET[1] * y * num_lines),
        textcoords="offset points",
        fontsize=8,
        ha="center",
        va="center",
        color=TEXT_COLOUR,
        bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.85, "pad": 0.8},
    )


class NoNetwork(RehearsalError):  # noqa: N818 - public name
    """The plan has no explicit network topology to plot."""

    exit_code = 2


def plot_network(
    plan: Plan | CollectivePlan,
    path: str | os.PathLike[str] | None = None,
    *,
    utilization: ArrayLike | None = None,
    seed: int = 0,
    hosts: Sequence[int] = (),
) -> Figure:
    """Plot a plan's network, and save it to `path` if given.

    Links are coloured by `utilization`. Without it, the colour is the load of a ring over all nodes
    in the plan's ring order. For a single node, the plot shows the intra-node topology and a ring
    over its devices. Of several sites, it shows the largest.

    Args:
        plan: a training or collective plan with a topology graph.
        path: an SVG or PNG file.
        utilization: per link, inter-node links first, then intra-node links.
        seed: seed of the ECMP hash.
        hosts: the host of each node and dedicated server, whose label then names it.

    Raises:
        NoNetwork: the plan has no topology graph.
    """
    check_network(plan)
    file = None if path is None else os.fspath(path)
    loads: FloatArray | None
    if plan.cluster.nodes == 1:
        machine = build_cluster_graph(plan.cluster, seed=seed)
        assert isinstance(machine, ClusterGraph), "checked above"
        network = machine.node.network
        failed = machine.node.failed
        loads = _device_ring_loads(machine)
        label = _DEVICE_RING_LABEL
    else:
        routed_network = build_routed_network(one_site(plan.cluster), seed=seed)
        network = routed_network.cabling or routed_network.network
        failed = routed_network.failed
        # On rails, the first GPU of each node gets its label.
        stride = count_hosts_per_node(plan.cluster)
        hosts = [host * stride for host in hosts] or routed_network.hosts[::stride][
            : plan.cluster.nodes
        ]
        network = _label_hosts(network, plan, hosts)
        loads = _node_ring_loads(plan, routed_network)
        label = _NODE_RING_LABEL
    if utilization is not None:
        loads = np.asarray(utilization, np.float64)[_find_first_link(plan) :][: network.num_links]
        span = "collective" if isinstance(plan, CollectivePlan) else "step"
        label = f"link utilization over the {span}"
    return draw_network(network, loads, file, label=label, failed=failed)


def plot_topologies(plans: Sequence[Plan], path: str | os.PathLike[str] | None = None) -> Figure:
    """Draw the cables of several plans' networks side by side, and save them to `path` if given.

    Raises:
        NoNetwork: there is no plan, or a plan has only one node or no topology graph.
        UnknownFormat: `path` does not end in `.svg` or `.png`.
    """
    if not plans or any(plan.cluster.nodes == 1 for plan in plans):
        raise NoNetwork("only plans with several nodes have a topology to plot; set cluster.nodes")
    for plan in plans:
        check_network(plan)
    routed_networks = [build_routed_network(one_site(plan.cluster), seed=0) for plan in plans]

    def draw() -> Figure:
        num_columns = min(len(plans), _MAX_PANEL_COLUMNS)
        num_rows = ceil(len(plans) / num_columns)
        size = (_PANEL_SIZE * num_columns, (_PANEL_SIZE + 0.3) * num_rows + 0.3)
        figure = Figure(figsize=size, layout="constrained")
        for index, routed_network in enumerate(routed_networks):
            _draw_cables(figure.add_subplot(num_rows, num_columns, index + 1), routed_network)
        handles = [
            Line2D([], [], color=_HOST_COLOUR, marker="o", linestyle="", label="host"),
            Line2D([], [], color=_SWITCH_COLOUR, marker="s", linestyle="", label="switch"),
            Line2D([], [], color=MUTED_COLOUR, label="cable"),
        ]
        figure.legend(handles=handles, loc="outside lower center", ncols=len(handles))
        return figure

    return render_figure(draw, path)


def _draw_cables(axes: Axes, routed_network: RoutedNetwork) -> None:
    """Draw a network without labels or loads, with one line for both directions of a cable."""
    network = routed_network.cabling or routed_network.network
    axes.set_axis_off()
    title = "\n".join(fill(part, _PANEL_TITLE_WIDTH) for part in network.name.split(", ", 1))
    axes.set_title(title, loc="center")
    coordinates = node_positions(network)
    polylines = _link_polylines(network, coordinates)
    cables = list(polylines[network.source < network.target])
    axes.add_collection(LineCollection(cables, colors=MUTED_COLOUR, linewidths=1.2))
    _draw_failed_links(axes, list(polylines[sorted(routed_network.failed)]))
    _draw_nodes(axes, network, coordinates)


def _label_hosts(network: Network, plan: Plan | CollectivePlan, hosts: Sequence[int]) -> Network:
    """Add to the labels of the plotted site's hosts which node or server each one has."""
    labels = list(network.labels)
    num_nodes = plan.cluster.nodes
    site_hosts = list(range(network.num_hosts))
    if hosts and isinstance(plan, Plan) and (sites := locate_sites(plan)):
        whole = build_routed_network(plan.cluster, placement=NodePlacement(sites))
        assert isinstance(whole, SiteNetwork)
        site_hosts = np.flatnonzero(whole.site_of_host == whole.sites.index(whole.site)).tolist()
    for node, host in enumerate(hosts):
        if host in site_hosts:
            role = f"node {node}" if node < num_nodes else f"server {node - num_nodes}"
            labels[site_hosts.index(host)] += f"\n{role}"
    return replace(network, labels=tuple(labels))


def _find_first_link(plan: Plan | CollectivePlan) -> int:
    """Return the index of the plotted site's first link among the links of all sites."""
    sites = list_site_clusters(plan.cluster)
    largest = sites.index(max(sites, key=lambda site: site.nodes))
    return sum(build_routed_network(site).network.num_links for site in sites[:largest])


def check_network(plan: Plan | CollectivePlan) -> None:
    """Check that a plan has an explicit network topology that is small enough to plot.

    Raises:
        NoNetwork: the plan has no topology graph.
        TooExpensive: the graph has too many links to draw.
    """
    network = plan.cluster.network
    if plan.cluster.nodes == 1:
        if plan.cluster.node is None:
            raise NoNetwork(
                "a plan with one node has no inter-node network to plot; "
                "try --set cluster.node.topology=switch"
            )
        return
    if network is None or network.topology == "switch":
        raise NoNetwork(
            'topology = "switch" models no individual links to plot; '
            "try --set cluster.network.topology=star"
        )
    num_links = build_routed_network(one_site(plan.cluster), seed=0).network.num_links
    cause = f"the plot would draw {num_links:,} links"
    time, memory = (num_links * cost for cost in _COST_PER_LINK)
    check_limits([SimulationCost(time, "cluster.nodes", cause, "plot fewer nodes", memory)])


def _device_ring_loads(machine: ClusterGraph) -> FloatArray:
    """Return the load on each link from a ring over the devices of a node."""
    devices = np.arange(machine.num_endpoints)
    endpoint_pairs = np.stack([devices, np.roll(devices, -1)], 1)
    if len(devices) == 1:  # a single device sends nothing
        endpoint_pairs = endpoint_pairs[:0]
    return machine.routes(endpoint_pairs).link_loads(1.0, len(machine.bandwidth))


def _node_ring_loads(
    plan: Plan | CollectivePlan, routed_network: RoutedNetwork
) -> FloatArray | None:
    """Return the link loads of a ring over the nodes; None if they are disconnected."""
    section = plan.collective if isinstance(plan, CollectivePlan) else plan.synchronization
    order = section.ring_order
    nodes = one_site(plan.cluster).nodes
    is_rank_order = isinstance(order, str) or len(order) > nodes
    hosts = np.arange(nodes) if is_rank_order else np.array(order)
    hosts *= count_hosts_per_node(plan.cluster)
    endpoint_pairs = np.stack([hosts, np.roll(hosts, -1)], 1)
    try:
        return routed_network.routes(endpoint_pairs).link_loads(
            1.0, routed_network.network.num_links
        )
    except PartitionError:
        return None
