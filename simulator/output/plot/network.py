"""A drawing of a network: hosts, switches, and the load of every link as colour.

Tiers are rows; grids of two dimensions are grids, a third is set off; everything else
is a circle of hosts with the switches inside it. The two directions of a cable are
drawn side by side. matplotlib is loaded when something is drawn; the same network and
loads give the same bytes.

Where labels would overlap, only every second, fourth, ... node of a tier is labelled.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.output.reporting.terms import counted
from rehearsal.simulator.process.writing import whole_file
from rehearsal.topologies.graphs.arrays import Booleans, Floats
from rehearsal.topologies.graphs.network import Network

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.text import Text
    from matplotlib.transforms import Bbox

FORMATS = (".svg", ".png")
_SMALL = 64  # nodes up to which markers are large, and most labels in a tier
_LABEL_GAP = 1.5  # pixels
_LABEL_OFFSET = (24, 11)  # points
_STYLE: dict[Any, Any] = {"svg.fonttype": "none", "svg.hashsalt": "rehearsal"}
_INK, _HOST, _SWITCH, _CABLE = "#22262e", "#3b6ea5", "#e08a3c", "#c3c9d4"
_FAILED = "#b3261e"
_RAIL_TIERS = {"server": -1, "host": 0, "leaf": 1, "spine": 2}
_BEND, _POINTS = 0.1, 13


def draw(
    network: Network,
    loads: ArrayLike | None = None,
    path: str | Path | None = None,
    *,
    label: str = "load",
    failed: Iterable[int] = (),
) -> Figure:
    """A drawing of a network, and write it if there is a path.

    Args:
        network: nodes and links.
        loads: of every link, in any unit; the colour scale begins at 0.
        path: of an SVG or PNG file.
        label: what the loads are, with their unit, such as `utilization [1]`.
        failed: links that carry nothing; they are dotted.

    Raises:
        ValueError: the suffix is another, or there is not one load for each link.
    """
    import matplotlib as mpl  # noqa: PLC0415 - a prediction does not pay for it
    from matplotlib.figure import Figure  # noqa: PLC0415

    file = None if path is None else Path(path)
    if file and file.suffix not in FORMATS:
        raise ValueError(f"{file}: a plot must be a {' or '.join(FORMATS)} file")
    values = None if loads is None else np.asarray(loads, np.float64)
    if values is not None and values.shape != (network.num_links,):
        raise ValueError(f"expected one load for each of {network.num_links} links")
    with mpl.rc_context(_STYLE):
        figure = Figure(
            figsize=(10.0, 5.5) if _tiers(network) else (8.0, 7.0), layout="constrained"
        )
        axes = figure.add_subplot()
        axes.set_axis_off()
        axes.set_aspect("auto" if _tiers(network) else "equal")
        axes.set_title(network.name, loc="left", fontsize=10, color=_INK)
        place = positions(network)
        _draw(axes, network, place, values, label)
        _draw_failed(axes, network, place, sorted(failed))
        figure.legend(loc="outside lower left", ncols=4, frameon=False, fontsize=9)
        _label_nodes(figure, axes, network, place)
        if file:
            metadata: dict[str, Any] = {"Date": None} if file.suffix == ".svg" else {}
            with whole_file(file) as new:
                figure.savefig(new, metadata=metadata, dpi=160)
    return figure


def _draw_failed(axes: Axes, network: Network, place: Floats, failed: list[int]) -> None:
    from matplotlib.collections import LineCollection  # noqa: PLC0415

    segments = list(_segments(network, place)[failed])
    axes.add_collection(LineCollection(segments, colors="white", linewidths=6.0))
    axes.add_collection(
        LineCollection(
            segments,
            colors=_FAILED,
            linestyles="dotted",
            linewidths=2.6,
            label="failed link" if failed else None,
        )
    )


def positions(network: Network) -> Floats:
    """Position of every node in the drawing, a row of x and y each [1]."""
    if tiers := _tiers(network):
        return _rows(np.array(tiers))
    if len(network.shape) in {2, 3}:
        hosts = np.arange(network.num_hosts)
        place = np.stack(np.unravel_index(hosts, network.shape), 1).astype(np.float64)
        depth = place[:, 2] if len(network.shape) == 3 else np.zeros(len(hosts))
        # The third dimension goes off at an angle that hides no node.
        return np.stack([place[:, 1] + 0.31 * depth, 0.37 * depth - place[:, 0]], 1)
    hub = 1 if _has_hub(network) else 0
    hosts_at = _circle(network.num_hosts - hub, 1.0)
    switches_at = _circle(network.num_switches, 0.6)
    return np.concatenate([np.zeros((hub, 2)), hosts_at, switches_at])


def _tiers(network: Network) -> tuple[int, ...]:
    """The row of each node, 0 for hosts; empty if the network is not drawn in rows."""
    if network.levels:
        return network.levels
    # A rail-optimized network has no `levels`: traffic also crosses its servers.
    roles = [label.partition(" ")[0] for label in network.labels]
    is_railed = "server" in roles and _RAIL_TIERS.keys() >= set(roles)
    return tuple(_RAIL_TIERS[role] for role in roles) if is_railed else ()


def _has_hub(network: Network) -> bool:
    """Whether host 0 is joined to all others, and they are not to all."""
    degree = np.bincount(network.source, minlength=network.num_nodes)
    is_all = degree[0] == network.num_nodes - 1
    return bool(network.num_switches == 0 and is_all and degree[1:].max() < degree[0])


def _rows(levels: Any) -> Floats:
    place = np.zeros((len(levels), 2))
    for level in np.unique(levels):
        nodes = np.flatnonzero(levels == level)
        place[nodes, 0] = (np.arange(len(nodes)) + 0.5) / len(nodes)
        place[nodes, 1] = level
    return place


def _circle(count: int, radius: float) -> Floats:
    angle = np.pi / 2 - 2 * np.pi * np.arange(count) / max(count, 1)
    return radius * np.stack([np.cos(angle), np.sin(angle)], 1)


def _segments(network: Network, place: Floats) -> Floats:
    """Points of every link, the two directions of a cable side by side.

    A link that closes a dimension of a grid is bent, or it would hide the others.
    """
    begin, end = place[network.source], place[network.target]
    length = np.linalg.norm(end - begin, axis=1, keepdims=True)
    along = (end - begin) / length
    normal = np.stack([along[:, 1], -along[:, 0]], 1)
    # The axes of a tiered network have different scales.
    extent = np.ptp(place, axis=0) if _tiers(network) else np.ptp(place, axis=0).max()
    aside = min(0.003, 0.15 / network.num_nodes) * extent * normal
    # Both directions of a cable bend the same way.
    forward = np.where(network.source < network.target, 1.0, -1.0)[:, None]
    bend = _BEND * length * forward * normal * _closes(network)[:, None]
    points = np.linspace(0.0, 1.0, _POINTS)[None, :, None]
    straight = begin[:, None] + points * (end - begin)[:, None]
    curve: Floats = straight + aside[:, None] - 4 * points * (1 - points) * bend[:, None]
    return curve


def _closes(network: Network) -> Booleans:
    """Links that close a dimension of a torus of two or three."""
    if not network.wraps or len(network.shape) not in {2, 3}:
        return np.zeros(network.num_links, bool)
    ends = [
        np.stack(np.unravel_index(end, network.shape)) for end in (network.source, network.target)
    ]
    return np.asarray(np.abs(ends[0] - ends[1]).max(axis=0) > 1)


def _draw(axes: Axes, network: Network, place: Floats, loads: Floats | None, label: str) -> None:
    from matplotlib import colormaps  # noqa: PLC0415
    from matplotlib.collections import LineCollection  # noqa: PLC0415

    segments = _segments(network, place)
    width = 0.8 + 1.2 * (network.num_nodes <= _SMALL)
    if loads is None:
        lines = LineCollection(list(segments), colors=_CABLE, linewidths=width)
        axes.add_collection(lines)
    else:
        order = np.argsort(loads, kind="stable")  # the busiest on top
        colours = colormaps["viridis_r"].with_extremes(bad=_CABLE)
        used = np.ma.masked_equal(loads[order], 0.0)  # idle links are grey
        lines = LineCollection(list(segments[order]), array=used, cmap=colours)
        lines.set_linewidth(width)
        lines.set_clim(0.0, float(loads.max(initial=0.0)) or 1.0)
        axes.add_collection(lines)
        if not loads.all():
            axes.plot([], [], color=_CABLE, label="idle link")
        axes.figure.colorbar(lines, ax=axes, label=label, shrink=0.8)
    is_host = np.arange(network.num_nodes) < network.num_hosts
    dot = 60 if network.num_nodes <= _SMALL else 12
    kinds = (
        (is_host, _HOST, "o", counted(network.num_hosts, "endpoint")),
        (~is_host, _SWITCH, "s", counted(network.num_switches, "switch", "switches")),
    )
    for chosen, colour, marker, name in kinds:
        if chosen.any():
            x, y = place[chosen].T
            axes.scatter(x, y, s=dot, c=colour, marker=marker, zorder=3, label=name)
    axes.autoscale_view()
    axes.margins(0.08)


def _label_nodes(figure: Figure, axes: Axes, network: Network, place: Floats) -> None:
    """Label each tier's nodes at the smallest stride at which no labels overlap."""
    figure.draw_without_rendering()  # text extents need the final layout
    figure.set_layout_engine("none")
    tiers = np.array(_tiers(network) or np.arange(network.num_nodes) >= network.num_hosts)
    taken: list[Bbox] = []
    for tier in np.unique(tiers):
        nodes = np.flatnonzero(tiers == tier)
        stride = ceil(len(nodes) / _SMALL)
        while True:
            texts = [_label(axes, network, place, node) for node in nodes[::stride]]
            boxes = [text.get_window_extent().padded(_LABEL_GAP) for text in texts]
            if len(texts) == 1 or not any(
                box.count_overlaps([*taken, *boxes[:number]]) for number, box in enumerate(boxes)
            ):
                break
            for text in texts:
                text.remove()
            stride *= 2
        taken += boxes


def _label(axes: Axes, network: Network, place: Floats, node: int) -> Text:
    """A node's name, on the side of its marker that has the fewest links."""
    is_host, tiers = node < network.num_hosts, _tiers(network)
    x, y = 0.0, -1.0 if tiers and tiers[node] <= 0 else 1.0
    if is_host and not tiers and len(network.shape) not in {2, 3}:
        x, y = place[node] if place[node].any() else (x, y)  # outside the circle
    return axes.annotate(
        network.labels[node],
        tuple(place[node]),
        xytext=(_LABEL_OFFSET[0] * x, _LABEL_OFFSET[1] * y),
        textcoords="offset points",
        fontsize=8,
        ha="center",
        va="center",
        color=_INK,
        bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.85, "pad": 0.8},
    )
