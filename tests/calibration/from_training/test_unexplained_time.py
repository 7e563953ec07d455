"""What a fit leaves of a slow run is reported, and intervals allow for its causes."""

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
    assert result.job_factor > 1.15
    share = 1 - 1 / result.job_factor
    for report in (result.text(), result._repr_html_()):
        assert f"{share:.0%} of this step is time that measured runs took" in report


def test_report_of_a_job_as_fast_as_predicted_has_no_such_line(tmp_path):
    assert "unexplained" not in simulate(fit(tmp_path, PLAN, 1.05)).text()


@pytest.mark.parametrize("changes", OTHER_JOBS, ids=str)
def test_other_job_may_meet_more_or_less_of_the_factor(slow, changes):
    result = simulate(slow.replace(changes))
    low, high = result.interval_s
    assert 1 < result.job_factor < 1.001 * simulate(slow).job_factor
    assert low < result.step_time_s / 1.05
    assert high > 2.8 * simulate(PLAN.replace(changes)).step_time_s


def test_similar_job_is_as_much_faster_as_a_fast_run(tmp_path):
    plan = build_plan("dense")
    deeper = {"model.layers": 8}
    result = simulate(fit(tmp_path, plan, 0.5).replace(deeper))
    assert result.step_time_s / simulate(plan.replace(deeper)).step_time_s < 0.55


def test_job_on_one_node_may_or_may_not_be_as_slow(slow):
    result = simulate(slow.replace(nodes=1))
    usual = simulate(PLAN.replace(nodes=1)).step_time_s
    low, high = result.interval_s
    assert result.job_factor == 1
    assert low < usual < 2.8 * usual < high


def test_job_may_lose_its_factor_on_a_better_link(slow):
    result = simulate(slow.replace(link="infiniband-ndr"))
    assert result.interval_s[0] < result.step_time_s / 1.15


@pytest.mark.parametrize("over", [{"zero": [3, 2]}, {"tensor": [1, 2]}], ids=str)
def test_no_layout_leads_clearly_only_because_it_was_not_measured(slow, over):
    measured, other = scale(PLAN, over=over).points
    lead = measured.measures.step_time_s / other.measures.step_time_s
    assert speedup_range(*scale(slow, over=over).points).low < lead


def test_search_does_not_leave_the_measurement_behind(slow):
    before, after = (search(plan, keep=["micro"]).rows[0]["step_time_s"] for plan in (PLAN, slow))
    assert after > 1.5 * before


@pytest.mark.parametrize(
    "job", ["data loader", "graph", "rl", "diloco", "asynchronous", "mixed gpus"]
)
def test_measured_job_of_any_kind_has_only_the_noise_of_a_repeat(tmp_path, job):
    result = simulate(fit(tmp_path, build_plan(job), 2.0))
    assert get_uncertainty(result).interval == pytest.approx((0.95, 1.05), abs=0.01)
    assert not result.to_json()["next_step"]
