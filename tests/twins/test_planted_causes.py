"""A few planted causes are found. `python -m tests.twins 0 100 --planted-causes` runs many."""

import pytest

from tests.twins.__main__ import main
from tests.twins.planted_causes import summarize_planted_sites


@pytest.mark.parametrize("seed", [1, 8, 27])  # TCP, a slow host and a slow link between sites
def test_the_suggested_run_isolates_a_planted_cause(seed, capsys):
    assert main([str(seed), "--planted-causes"]) == 0
    assert "with at most one other in 1" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("second", "is_met"), [(["host", "gemm"], True), (["host"], False), (["gemm", "a", "b"], False)]
)
def test_a_lost_cause_or_two_others_miss_the_target(second, is_met):
    record = {"cause": "gemm", "first": ["gemm", "host", "a", "b"], "second": second}
    assert summarize_planted_sites([record])[1] == is_met
