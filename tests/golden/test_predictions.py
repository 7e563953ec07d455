"""Predictions of the reference plans match their golden values."""

import pytest

from tests.golden.hints import REGENERATE_HINT
from tests.golden.predictions import load_golden_entries, predict_golden_case


@pytest.mark.parametrize("entry", load_golden_entries(), ids=lambda entry: entry["name"])
def test_prediction_matches_golden_values(entry):
    for name, value in predict_golden_case(entry).items():
        expected = entry[name]
        if isinstance(value, float):
            # Only the last bits may differ between machines.
            assert value == pytest.approx(expected, rel=1e-6, abs=1e-12), REGENERATE_HINT
        else:
            assert value == expected, REGENERATE_HINT
