"""Colours, fonts and file formats that all plots share."""

from __future__ import annotations

import io
import os
from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from pathlib import Path
from textwrap import fill
from typing import Any, ClassVar

import matplotlib as mpl
from matplotlib.figure import Figure

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS, format_devices
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.process.atomic_write import atomic_write

Draw = Callable[[], Figure]

# Colour-blind readers can tell these apart.
_COMPONENT_COLOURS = {
    "compute_s": "#3b6ea5",
    "exposed_communication_s": "#e08a3c",
    "schedule_bubble_s": "#c3c9d4",
    "uneven_stages_s": "#8fb8de",
    "synchronization_s": "#8f7ab8",
    "host_s": "#c8504f",
    "other_s": "#7f7f7f",
    "cpu_optimizer_s": "#4f9d8b",
    "host_copies_s": "#d9c25a",
    "data_loading_s": "#8c6d4f",
}
COMPONENT_STYLES = {
    key: (COMPONENT_LABELS[key], colour) for key, colour in _COMPONENT_COLOURS.items()
}
"""Name and colour of each part of the step."""
LINE_COLOURS = ("#3b6ea5", "#e08a3c", "#8f7ab8", "#c8504f", "#4f9d69", "#7f7f7f")
TEXT_COLOUR = "#22262e"
MUTED_COLOUR = "#8a919e"
ALERT_COLOUR = "#b3261e"
STYLE: dict[Any, Any] = {
    "axes.edgecolor": MUTED_COLOUR,
    "axes.labelcolor": TEXT_COLOUR,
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
    "text.color": TEXT_COLOUR,
    "text.parse_math": False,  # titles are the user's, dollars and all
    "xtick.color": MUTED_COLOUR,
    "xtick.labelcolor": TEXT_COLOUR,
    "ytick.color": MUTED_COLOUR,
    "ytick.labelcolor": TEXT_COLOUR,
}
_NOTEBOOK_DPI = 100
_TITLE_CHAR_WIDTH = 0.105  # inches
# Without the date, the same figure gives the same bytes.
_METADATA_BY_SUFFIX: dict[str, dict[str, Any]] = {".svg": {"Date": None}, ".png": {}}


class Medium(Enum):
    """Where a figure is shown. A page has its own title, and on a phone it has little width."""

    FILE = auto()
    PAGE = auto()
    PHONE = auto()


_medium = ContextVar("medium", default=Medium.FILE)
# In inches. A printed page and a screen of 375 pixels show these widths with legible text.
_MAX_WIDTHS = {Medium.PAGE: 9.1, Medium.PHONE: 3.9}


class UnknownFormat(RehearsalError):  # noqa: N818 - public name
    """A plot path whose suffix is not `.svg` or `.png`."""

    exit_code: ClassVar[int] = 2

    def __init__(self, path: str | os.PathLike[str]) -> None:
        suffix = Path(path).suffix
        problem = f"unknown image format '{suffix}'" if suffix else "no file extension"
        suggestion = Path(path).with_suffix(".svg") if Path(path).name else "plot.svg"
        super().__init__(
            f"{os.fspath(path) or 'the path'}: {problem}; allowed: "
            f"{', '.join(_METADATA_BY_SUFFIX)}, such as {suggestion}"
        )


def render_figure(draw: Draw, path: str | os.PathLike[str] | None) -> Figure:
    """Call `draw` with the shared style, and save the figure to `path` if given."""
    if path is not None:
        check_format(path)
        if Path(path).is_symlink() and Path(path).is_file():
            check_format(Path(path).resolve())  # the link may lead to an input
    with mpl.rc_context(STYLE):
        figure = draw()
        if path is not None:
            metadata = _METADATA_BY_SUFFIX[Path(path).suffix.lower()]
            with atomic_write(Path(path)) as file:
                figure.savefig(file, metadata=metadata, facecolor="white")
    # IPython displays a plain figure only after pyplot has loaded its inline backend.
    figure._repr_png_ = partial(_render_png, figure)  # type: ignore[attr-defined]
    return figure


def draw_for(medium: Medium, draw: Draw) -> Figure:
    """Call `draw` with the shared style, for a figure that is part of a page."""
    token = _medium.set(medium)
    try:
        with mpl.rc_context(STYLE):
            return draw()
    finally:
        _medium.reset(token)


def is_for_phone() -> bool:
    """Return whether the figure that is being drawn must stack its panels, and wrap its labels."""
    return _medium.get() is Medium.PHONE


def fit_width(width: float) -> float:
    """Return the width of a figure that would like to have `width` inches."""
    return min(width, _MAX_WIDTHS.get(_medium.get(), width))


def _render_png(figure: Figure) -> bytes:
    buffer = io.BytesIO()
    with mpl.rc_context(STYLE):
        figure.savefig(buffer, format="png", dpi=_NOTEBOOK_DPI, facecolor="white")
    return buffer.getvalue()


def set_figure_title(figure: Figure, title: str, x: float = 0.012) -> None:
    """Set a bold title that starts at the fraction `x` of the figure's width."""
    if _medium.get() is not Medium.FILE:
        return
    width = int(figure.get_figwidth() / _TITLE_CHAR_WIDTH)
    title = "\n".join(fill(line, width) for line in title.splitlines())
    figure.set_figheight(figure.get_figheight() + 0.2 * title.count("\n"))
    figure.suptitle(title, x=x, ha="left", fontsize=12, fontweight="bold", color=TEXT_COLOUR)


def figure_to_svg(figure: Figure) -> str:
    """Return a figure as an inline SVG element with a transparent background."""
    buffer = io.StringIO()
    metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    with mpl.rc_context(STYLE):
        if layout_engine := figure.get_layout_engine():
            # Otherwise `savefig` draws everything twice, once to find the layout.
            layout_engine.execute(figure)
            figure.set_layout_engine(None)
        figure.savefig(buffer, format="svg", transparent=True, metadata=metadata)
    svg = buffer.getvalue()
    return svg[svg.index("<svg") :]


def check_format(path: str | os.PathLike[str]) -> None:
    """Raise `UnknownFormat` unless the suffix of `path` is a supported format."""
    if Path(path).suffix.lower() not in _METADATA_BY_SUFFIX:
        raise UnknownFormat(path)


def extract_unit(quantity: str) -> str:
    """Return the unit of a formatted quantity, for use on an axis."""
    return quantity.rpartition(" ")[2]


def format_plot_title(result: Prediction) -> str:
    """Return the plan's title or, if it has none, the model and device names."""
    devices_text = format_devices(result.plan.cluster)
    return result.plan.title or f"{result.job.model.name} on {devices_text}"


def contrasting_text_colour(colour: str) -> str:
    """Return dark or white, whichever is more legible on `colour` (#rrggbb)."""
    red = int(colour[1:3], 16)
    green = int(colour[3:5], 16)
    blue = int(colour[5:7], 16)
    return TEXT_COLOUR if 0.299 * red + 0.587 * green + 0.114 * blue > 150 else "white"
