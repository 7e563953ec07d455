"""A library is its record: one new file adds it, and nothing depends on its name."""

import json
import sys
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from rehearsal import simulate
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from tests.simulator.planning.libraries.renamed_libraries import MODELS, make_plan


@pytest.fixture(scope="module")
def process():
    """Run `renamed_libraries.py` in a new process, since the plan's schema is fixed at import."""
    program = Path(__file__).with_name("renamed_libraries.py")
    with Popen([sys.executable, "-P", program], stdin=PIPE, stdout=PIPE, text=True) as process:
        yield process


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("job", MODELS)
def test_renamed_copy_predicts_advises_and_searches_the_same(process, library, job):
    print(job, library, file=process.stdin, flush=True)
    original, copy = json.loads(process.stdout.readline())
    assert copy == original
    assert original["oom"]["remedies"]


def test_the_compared_answers_depend_on_the_library():
    for model in MODELS.values():
        times = {simulate(make_plan(model, library)).step_time_s for library in LIBRARIES}
        assert len(times) > 0.77 * len(LIBRARIES)
