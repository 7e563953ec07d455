"""A few slow networks are named. `python -m tests.twins 0 50 --slow-networks` runs many."""

import pytest

from tests.twins.__main__ import main


@pytest.mark.parametrize("seed", range(4))
def test_a_planted_network_leads_with_its_rate(seed, capsys):
    assert main([str(seed), "--slow-networks"]) == 0
    assert "leads in 1 of 1 diagnoses, and in 1 with its rate" in capsys.readouterr().out
