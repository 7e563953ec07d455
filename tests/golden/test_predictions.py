"""Predictions of the reference plans match their golden values."""

import pytest

from tests.golden.predictions import load_golden_entries, predict_golden_case

FAILURE_HINT = (
    "a headline number moved. If that is meant, say why in the commit, and run"
    " `python -m tests.golden`"
)


@pytest.mark.parametrize("entry", load_golden_entries(), ids=lambda entry: entry["name"])
def test_prediction_matches_golden_values(entry):
    for name, value in predict_golden_case(entry).items():
        expected = entry[name]
        if isinstance(value, float):
            # Only the last bits may differ between machines.
            assert value == pytest.approx(expected, rel=1e-6, abs=1e-12), FAILURE_HINT
        else:
            assert value == expected, FAILURE_HINT
