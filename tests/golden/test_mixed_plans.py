"""The figures of small plans on unequal nodes match their golden values.

These tests show that a number moved. `tests/laws/mixed_gpus/` shows that it is right.
"""

import pytest

from tests.golden.mixed_plans import REPORTERS, load_mixed_reports
from tests.golden.test_small_plans import assert_same_lines


@pytest.mark.parametrize("name", REPORTERS)
def test_figures_of_a_mixed_plan_match_their_golden_values(name):
    assert_same_lines(REPORTERS[name](), load_mixed_reports()[name])


def test_every_golden_report_belongs_to_a_mixed_plan():
    assert load_mixed_reports().keys() == REPORTERS.keys()
