"""Regression bounds on published RL runs. The parameters were fitted on them, so this is no test
of accuracy; `tools.fitting.rl_software` scores each source without itself.
"""

from statistics import median

import pytest

from rehearsal.calibration.scoring.predictions import predict_training
from tools.fitting.rl_software import STEP, find_speedup_errors, read_rl_runs

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def scored():
    return [(run, predict_training(run.plan)) for run in read_rl_runs()]


@pytest.mark.parametrize(
    ("quantity", "bound"),
    [
        (STEP, 0.11),
        ("generation_time_s", 0.1),
        ("logprob_time_s", 0.2),
        ("update_time_s", 0.2),
        ("weight_sync_time_s", 0.2),
    ],
)
def test_median_error_of_each_phase(scored, quantity, bound):
    errors = [
        abs(prediction.quantity(quantity) / run.measured[quantity] - 1)
        for run, prediction in scored
        if quantity in run.measured
    ]
    assert median(errors) < bound


def test_speedup_of_one_step_of_staleness(scored):
    runs, predictions = zip(*scored, strict=True)
    errors = find_speedup_errors(runs, [prediction.step_time_s for prediction in predictions])
    assert len(errors) == 7
    assert median(map(abs, errors.values())) < 0.15


def test_interval_covers_the_published_runs(scored):
    timed = [(run, prediction) for run, prediction in scored if STEP in run.measured]
    assert len(timed) == 23
    assert len({run.source for run, _ in timed}) == 3
    for run, prediction in timed:
        assert prediction.interval.contains(run.measured[STEP] / prediction.step_time_s - 1)


def test_no_run_is_wrongly_a_certain_oom(scored):
    assert [run.id for run, prediction in scored if prediction.verdict == "no"] == []
