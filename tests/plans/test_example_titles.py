"""The titles of the examples stay true on other hardware, since nothing rewrites a title."""

import re
import tomllib

from tests.plans.expected_output import example_plans

HARDWARE = re.compile(
    r"\b([AHVKL]\d{2,3}S?|GPUs?|CPU|GTX|Titan|nodes?|machines|servers|threads|Ethernet|InfiniBand)\b"
)


def test_titles_are_distinct_and_name_no_hardware():
    titles = [tomllib.loads(path.read_text("utf-8"))["title"] for path in example_plans()]

    assert [title for title in titles if HARDWARE.search(title)] == []
    assert len({*titles}) == len(titles)
