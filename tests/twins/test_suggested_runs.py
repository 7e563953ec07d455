"""A suggested run, applied as printed, takes the promised times, which tell causes apart."""

import random

import pytest

from rehearsal import simulate
from tests.twins.jobs import FEATURES, draw_job, load
from tests.twins.suggested_runs import iter_promises, predict_as_printed


@pytest.mark.parametrize("feature", FEATURES)
def test_a_suggested_run_keeps_its_promises(feature):
    plan = load(draw_job(random.Random(feature), "h100", feature, nodes=2))
    promises = list(iter_promises(plan, 1.6 * simulate(plan).step_time_s))
    times = [promise.step_time_s for promise in promises]
    assert [predict_as_printed(plan, promise) for promise in promises] == pytest.approx(times)
    assert max(times) > 1.05 * min(times)
