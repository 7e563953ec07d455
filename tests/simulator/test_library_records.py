"""A library is its record: one new file adds it, and nothing depends on its name."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from rehearsal.simulator.planning.libraries.registry import LIBRARIES

JOBS = ["dense", "lora", "moe"]


@pytest.fixture(scope="module")
def answers():
    """Run `renamed_libraries.py` in a new process, since the plan's schema is fixed at import."""
    cases = [f"{job}-{name}" for job in JOBS for name in LIBRARIES]
    program = Path(__file__).with_name("renamed_libraries.py")
    return json.loads(subprocess.check_output([sys.executable, "-P", program, *cases]))


@pytest.mark.timeout(900)  # the first case waits for the answers of all
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("job", JOBS)
def test_renamed_copy_predicts_advises_and_searches_the_same(answers, library, job):
    original, copy = answers[f"{job}-{library}"]
    assert copy == original
    assert original["oom"]["remedies"]


def test_the_compared_answers_depend_on_the_library(answers):
    for job in JOBS:
        originals = [pair[0] for case, pair in answers.items() if case.startswith(job)]
        times = {answer["prediction"]["step_time_s"] for answer in originals}
        assert len(times) > 0.77 * len(originals)
