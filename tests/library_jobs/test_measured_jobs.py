"""Predictions agree with what real libraries did on the mock GPU."""

from functools import cache
from statistics import fmean

import pytest

from tests.library_jobs.measured_jobs import read_jobs, score_job
from tests.library_jobs.random_jobs import draw_job

JOBS = read_jobs()


@cache
def get_score(name):
    return score_job(JOBS[name])


@pytest.mark.parametrize("name", JOBS)
def test_peak_bytes_and_verdict_are_those_of_the_library(name):
    score = get_score(name)

    assert abs(score.allocated) <= 0.05
    assert abs(score.bytes) <= 0.02
    assert score.fits != ("yes" if score.is_oom else "no")


def test_reserved_peaks_are_within_5_percent_on_average():
    errors = [abs(score.reserved) for score in map(get_score, JOBS) if not score.is_oom]

    assert fmean(errors) <= 0.05


def test_stored_plans_are_the_draws_of_their_seeds():
    assert {name: job["plan"] for name, job in JOBS.items()} == {
        name: draw_job(int(name)) for name in JOBS
    }
