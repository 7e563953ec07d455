"""Generated comparisons have no impossible end and no hidden default."""

import pytest

from tests.oracles.conclusion_laws import check_seed


@pytest.mark.parametrize("seed", range(16))
def test_comparison_obeys_the_laws(seed):
    _, violations = check_seed(seed)
    assert violations == []
