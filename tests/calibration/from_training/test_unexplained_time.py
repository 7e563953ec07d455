"""What a fit leaves of a slow run stays with its job, and other jobs' intervals reach it."""

import pytest

from rehearsal import calibrate, scale, search, simulate
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.sweeping.ratio_range import speedup_range
from tests.calibration.from_training.calibration_helpers import with_profile
from tests.calibration.from_training.test_own_runs import build_plan

PLAN = build_plan("dense").replace({"zero": 3, "link": "infiniband-hdr", "nics_per_node": 1})
OTHER_JOBS = [{"zero": 1}, {"tensor": 2}, {"model.layers": 8}, {"scheme": "local-sgd", "zero": 0}]


def fit(folder, plan, slowdown):
    time = slowdown * simulate(plan).step_time_s
    calibrate([(plan, time)], target=plan).save(folder / "site.toml")
    return with_profile(plan, folder / "site.toml")


@pytest.fixture(scope="module")
def slow(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("site"), PLAN, 2.8)


def test_report_of_the_job_says_how_much_is_unexplained(slow):
    result = simulate(slow)
    assert result.job_factor > 2
    assert result.rescaled_step_time_s is None
    for report in (result.text(), result._repr_html_()):
        assert f"{1 - 1 / result.job_factor:.0%} of the measured step has no known cause" in report


def test_report_of_a_job_as_fast_as_predicted_has_no_such_line(tmp_path):
    assert "unexplained" not in simulate(fit(tmp_path, PLAN, 1.05)).text()


@pytest.mark.parametrize("changes", OTHER_JOBS, ids=str)
def test_other_job_may_or_may_not_meet_the_factor(slow, changes):
    result = simulate(slow.replace(changes))
    low, high = result.interval_s
    assert result.job_factor == 1
    rescaled = simulate(slow).job_factor * result.step_time_s
    assert result.rescaled_step_time_s == pytest.approx(rescaled)
    assert low < result.step_time_s < 1.05 * rescaled < high
    assert get_uncertainty(result).budget * result.step_time_s > 0.99 * rescaled


def test_other_job_may_be_as_much_faster_as_a_fast_run(tmp_path):
    result = simulate(fit(tmp_path, build_plan("dense"), 0.5).replace({"model.layers": 8}))
    assert result.interval_s[0] < result.rescaled_step_time_s < result.step_time_s / 1.15


@pytest.mark.parametrize("changes", [{"nodes": 1}, {"link": "infiniband-ndr"}], ids=str)
def test_job_may_lose_its_factor_on_fewer_nodes_or_a_better_link(slow, changes):
    result = simulate(slow.replace(changes))
    assert result.interval_s[0] < result.step_time_s / result.job_factor


@pytest.mark.parametrize("over", [{"zero": [3, 2]}, {"tensor": [1, 2]}], ids=str)
def test_no_layout_leads_clearly_only_because_it_was_not_measured(slow, over):
    measured, other = scale(slow, over=over).points
    lead = measured.measures.step_time_s / other.measures.step_time_s
    assert speedup_range(measured, other).low < lead / simulate(slow).job_factor / 1.1


def test_search_gives_the_rescaled_time_of_an_unmeasured_winner(slow):
    result = search(slow, keep=["micro"])
    winner = result.rows[0]
    assert winner["rescaled_step_time_s"] > 2 * winner["step_time_s"]
    text = " ".join(result.text().split())
    assert "rescaled" in text
    assert "may recur in the winner" in text


@pytest.mark.parametrize(
    "job", ["data loader", "graph", "rl", "diloco", "asynchronous", "mixed gpus"]
)
def test_measured_job_of_any_kind_has_only_the_noise_of_a_repeat(tmp_path, job):
    result = simulate(fit(tmp_path, build_plan(job), 2.0))
    assert get_uncertainty(result).interval == pytest.approx((0.95, 1.05), abs=0.01)
    assert not result.to_json()["next_step"]
