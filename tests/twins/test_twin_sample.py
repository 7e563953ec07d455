"""Calibration meets its targets on a few twins. `python -m tests.twins` runs many."""

import pytest

from tests.twins.summary import MAX_MEDIAN_ERROR, check_targets, compute_figures
from tests.twins.twin import run_twin


@pytest.mark.parametrize(
    ("seed", "mode"),
    [(3, "own"), (5, "given"), (9, "given"), (2, "trace"), (1002, "suggested")],
)
def test_twin_meets_the_targets(seed, mode):
    record = run_twin(seed, [mode])
    assert [text for text, is_met in check_targets([record]) if not is_met] == []
    if mode == "trace":
        figures = compute_figures([record], mode)
        assert figures["first"] == 1
        assert figures["after"] < MAX_MEDIAN_ERROR < figures["before"]
