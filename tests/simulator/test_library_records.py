"""A library is its record: one new file adds it, and nothing depends on its name."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from rehearsal.simulator.planning.libraries.registry import LIBRARIES

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def answers():
    """Run `renamed_libraries.py` in a new process, since the plan's schema is fixed at import."""
    program = Path(__file__).with_name("renamed_libraries.py")
    return json.loads(subprocess.check_output([sys.executable, "-P", program]))


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("job", ["dense", "lora", "moe"])
def test_renamed_copy_predicts_advises_and_searches_the_same(answers, library, job):
    original, copy = answers[library][job]
    assert copy == original
    assert original["oom"]["remedies"]


def test_the_compared_answers_depend_on_the_library(answers):
    for job in ("dense", "lora", "moe"):
        originals = [answers[library][job][0] for library in LIBRARIES]
        assert len({answer["prediction"]["step_time_s"] for answer in originals}) > 20
