"""DPO's predicted FLOP and peak tensors match TRL's real trainer."""

import pytest

pytest.importorskip("trl")

from benchmarks.libraries.trl_dpo import Case, compare


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("has_lora", [False, True])
def test_flop_are_equal_and_peak_tensors_are_within_5_percent(has_lora):
    result = compare(Case(has_lora=has_lora))
    assert result.predicted_flop == pytest.approx(result.flop, rel=1e-6)
    assert result.predicted_bytes == pytest.approx(result.peak_bytes, rel=0.05)
