"""Plots match their reference images within a tolerance.

The HTML report is compared only if a browser is installed.
"""

import matplotlib as mpl
import pytest

from tests.golden.hints import REGENERATE_HINT
from tests.golden.plot_images import (
    BROWSER,
    PLOTS,
    TOLERANCE,
    image_difference,
    load_reference,
    page,
    render_thumbnail,
)

needs_recent_matplotlib = pytest.mark.skipif(
    mpl.__version_info__ < (3, 11), reason="Matplotlib 3.11 drew the reference images"
)


def assert_matches_reference(actual, name):
    assert image_difference(actual, load_reference(name)) < TOLERANCE, REGENERATE_HINT


@needs_recent_matplotlib
@pytest.mark.parametrize("draw", PLOTS, ids=lambda draw: draw.__name__)
def test_plot_matches_its_reference_image(draw, tmp_path):
    assert_matches_reference(render_thumbnail(draw, tmp_path), draw.__name__)


@needs_recent_matplotlib
@pytest.mark.skipif(BROWSER is None, reason="no chromium or google-chrome on the path")
def test_html_report_matches_its_reference_image(tmp_path):
    assert_matches_reference(render_thumbnail(page, tmp_path), "page")


def test_image_comparison_tells_two_different_plots_apart():
    curves, bars = (load_reference(name) for name in ("scaling", "comparison"))
    height, width = map(min, curves.shape, bars.shape)
    overlap = slice(height), slice(width)
    assert image_difference(curves[overlap], bars[overlap]) > 2 * TOLERANCE
