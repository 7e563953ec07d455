"""Find the labels of a figure that overprint each other, or that its edge cuts off."""

from itertools import combinations
from unittest.mock import patch

import matplotlib as mpl
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.text import Text

from rehearsal.simulator.output.plot.style import STYLE

EDGE = "the edge of the figure"
_TOLERANCE = 1.0  # pixels; a text's box includes the space above and below its letters


def find_overlaps(figure) -> list[tuple[str, str]]:
    """Return each pair of texts whose boxes intersect, and `(text, EDGE)` if one is cut off.

    This covers all that is drawn: titles, annotations, tick labels and the entries of legends. The
    box of a slanted text is upright, and so larger than the text.
    """
    boxes = _measure_drawn_texts(figure)
    pairs = [(a, b) for (a, box), (b, other) in combinations(boxes, 2) if box.overlaps(other)]
    inside = figure.bbox.contains
    return pairs + [(text, EDGE) for text, box in boxes if not inside(*box.min) * inside(*box.max)]


def _measure_drawn_texts(figure):
    """Record texts while they are drawn, because an axis also keeps ticks that it does not show."""
    boxes, draw = {}, Text.draw

    def draw_and_measure(text, renderer):
        draw(text, renderer)
        if text.get_visible() and text.get_text().strip():
            # An annotation's own extent would include its arrow.
            box = Text.get_window_extent(text, renderer).padded(-_TOLERANCE)
            boxes[id(text)] = text.get_text(), box

    with mpl.rc_context(STYLE):
        canvas = FigureCanvasAgg(figure)
        if figure.axes and (layout_engine := figure.get_layout_engine()):
            layout_engine.execute(figure)
        with patch.object(Text, "draw", draw_and_measure):
            canvas.draw()
    return list(boxes.values())
