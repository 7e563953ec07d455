"""Colours, fonts and file formats that all plots share."""

from __future__ import annotations

import io
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import matplotlib as mpl
from matplotlib.figure import Figure

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.terms import PART_NAMES
from rehearsal.simulator.planning.node_devices import device_counts
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.process.writing import whole_file

# Colour-blind readers can tell these apart.
_PART_COLOURS = {
    "compute_s": "#3b6ea5",
    "exposed_communication_s": "#e08a3c",
    "bubble_s": "#c3c9d4",
    "synchronization_s": "#8f7ab8",
    "host_s": "#c8504f",
    "other_s": "#7f7f7f",
    "cpu_optimizer_s": "#4f9d8b",
    "host_copies_s": "#d9c25a",
}
PARTS = {key: (PART_NAMES[key], colour) for key, colour in _PART_COLOURS.items()}
"""Name and colour of each part of the step."""
INK, FAINT, ALARM = "#22262e", "#8a919e", "#b3261e"
STYLE: dict[Any, Any] = {
    "axes.edgecolor": FAINT,
    "axes.labelcolor": INK,
    "axes.labelsize": 9,
    "axes.linewidth": 0.8,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlelocation": "left",
    "axes.titlesize": 10,
    "font.family": "sans-serif",
    "font.size": 9,
    "legend.fontsize": 9,
    "legend.frameon": False,
    "savefig.dpi": 160,
    "svg.fonttype": "none",
    "svg.hashsalt": "rehearsal",
    "text.color": INK,
    "text.parse_math": False,  # titles are the user's, dollars and all
    "xtick.color": FAINT,
    "xtick.labelcolor": INK,
    "ytick.color": FAINT,
    "ytick.labelcolor": INK,
}
# Without the date, the same figure gives the same bytes.
_METADATA: dict[str, dict[str, Any]] = {".svg": {"Date": None}, ".png": {}}


class UnknownFormat(RehearsalError):  # noqa: N818 - says what holds
    """A plot path whose suffix is not `.svg` or `.png`."""

    exit_code: ClassVar[int] = 2

    def __init__(self, path: str | os.PathLike[str]) -> None:
        suffix = Path(path).suffix
        problem = f"unknown image format '{suffix}'" if suffix else "no file extension"
        near = Path(path).with_suffix(".svg") if Path(path).name else "plot.svg"
        super().__init__(
            f"{os.fspath(path) or 'the path'}: {problem}; allowed: "
            f"{', '.join(_METADATA)}, such as {near}"
        )


def finished(draw: Callable[[], Figure], path: str | os.PathLike[str] | None) -> Figure:
    """Drawing by `draw` in the house style, written to `path` if given."""
    if path is not None:
        check_format(path)
    with mpl.rc_context(STYLE):
        figure = draw()
        if path is not None:
            metadata = _METADATA[Path(path).suffix.lower()]
            with whole_file(Path(path)) as file:
                figure.savefig(file, metadata=metadata, facecolor="white")
    return figure


def svg_of(figure: Figure) -> str:
    """A finished figure as an SVG element of a page, whose ground shows through."""
    text = io.StringIO()
    metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    with mpl.rc_context(STYLE):
        if layout := figure.get_layout_engine():
            # Otherwise `savefig` draws everything twice, once to find the layout.
            layout.execute(figure)
            figure.set_layout_engine(None)
        figure.savefig(text, format="svg", transparent=True, metadata=metadata)
    drawn = text.getvalue()
    return drawn[drawn.index("<svg") :]


def check_format(path: str | os.PathLike[str]) -> None:
    """Refuse a path whose suffix is not written.

    Raises:
        UnknownFormat: with the suffixes that are.
    """
    if Path(path).suffix.lower() not in _METADATA:
        raise UnknownFormat(path)


def unit_of(written: str) -> str:
    """Unit of a formatted quantity: that of the whole serves its axis."""
    return written.rpartition(" ")[2]


def title_of(result: Prediction) -> str:
    """Title of a picture."""
    plan = result.job.plan
    cluster = result.plan.cluster
    devices = " + ".join(
        f"{nodes * cluster.devices_per_node:,} x {device.name}"
        for device, nodes in device_counts(cluster)
    )
    return plan.title or f"{result.job.model.name} on {devices}"


def readable_on(colour: str) -> str:
    """Ink or white, whichever reads better on `colour` (#rrggbb)."""
    red, green, blue = (int(colour[i : i + 2], 16) for i in (1, 3, 5))
    return INK if 0.299 * red + 0.587 * green + 0.114 * blue > 150 else "white"
