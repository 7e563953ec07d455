"""Every number in the JSON reports of many small plans matches its golden value.

These tests show that a number moved, not that it is right. The laws and references do that.
"""

import pytest

from tests.golden.hints import REGENERATE_HINT
from tests.golden.small_plans import PLANS, load_reports, predict_report


def parse_words(line):
    """Yield the words of a line, with numbers as floats."""
    for word in line.replace(",", "").split():
        try:
            yield float(word)
        except ValueError:
            yield word


def assert_same_lines(lines, golden_lines):
    for line, golden_line in zip(lines, golden_lines, strict=False):
        if line != golden_line:
            # Only the last digits may differ between machines.
            expected = [
                word if isinstance(word, str) else pytest.approx(word, rel=1e-7, abs=2e-12)
                for word in parse_words(golden_line)
            ]
            assert list(parse_words(line)) == expected, f"{REGENERATE_HINT}\n{golden_line}\n{line}"
    assert len(lines) == len(golden_lines), REGENERATE_HINT


@pytest.mark.parametrize("name", PLANS)
def test_report_of_a_small_plan_matches_its_golden_values(name):
    assert_same_lines(predict_report(PLANS[name]), load_reports()[name])


def test_every_golden_report_belongs_to_a_plan():
    assert load_reports().keys() == PLANS.keys()
