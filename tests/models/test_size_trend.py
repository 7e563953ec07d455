"""The trend of depth and width is the fit to the catalogue."""

from __future__ import annotations

import pytest

from rehearsal.models.size_trend import PUBLISHED_TREND
from tests.models.size_trend_fit import fit_trend


def test_the_trend_is_the_fit_to_the_catalogue() -> None:
    fitted = fit_trend()
    assert PUBLISHED_TREND.layers == pytest.approx(fitted.layers, rel=0.03)
    assert PUBLISHED_TREND.hidden == pytest.approx(fitted.hidden, rel=0.03)
    assert PUBLISHED_TREND.min_tied_share == pytest.approx(fitted.min_tied_share, rel=0.05)
