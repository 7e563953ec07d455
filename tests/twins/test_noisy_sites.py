"""Noise in two runs is not amplified. `python -m tests.twins 0 60 --noisy-sites` runs many."""

import pytest

from tests.twins.__main__ import main


@pytest.mark.parametrize("seed", [18, 37])  # healthy networks, on which noise looked like a loss
def test_large_job_follows_from_two_noisy_runs(seed, capsys):
    assert main([str(seed), "--noisy-sites"]) == 0
    assert capsys.readouterr().out.count("1 within 15%, 1 inside the interval") == 2
