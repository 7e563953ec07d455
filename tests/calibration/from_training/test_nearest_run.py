"""The interval of a measured job starts from its nearest run."""

from itertools import pairwise
from pathlib import Path

import pytest

from rehearsal import Plan, calibrate, scale, search, simulate
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.stored_measurements import load_stored_measurements
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.from_training.calibration_helpers import with_profile

TWO_NODES = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 1024},
        "batch": {"global": 32, "micro": 1},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "deepspeed"},
        "cluster": {
            "device": "h100",
            "nodes": 2,
            "gpus_per_node": 4,
            "network": {"link": "infiniband-hdr", "nics_per_node": 4},
        },
    }
)
ONE_NODE = TWO_NODES.replace({"nodes": 1, "global": 16})


@pytest.fixture(scope="module")
def plan(tmp_path_factory):
    profile = tmp_path_factory.mktemp("site") / "site.toml"
    calibrate([(ONE_NODE, 2.6), (TWO_NODES, 5.9)], target=ONE_NODE).save(profile)
    return with_profile(TWO_NODES, profile)


@pytest.fixture(scope="module")
def expected_plan(tmp_path_factory):
    """The plan with a profile whose runs took their predicted times."""
    profile = tmp_path_factory.mktemp("site") / "site.toml"
    runs = [(each, simulate(each).step_time_s) for each in (ONE_NODE, TWO_NODES)]
    calibrate(runs, target=ONE_NODE).save(profile)
    return with_profile(TWO_NODES, profile)


@pytest.mark.parametrize(("nodes", "measured"), [(1, 2.6), (2, 5.9)])
def test_measured_run_has_a_narrow_interval_around_its_time(plan, nodes, measured):
    result = simulate(plan.replace({"nodes": nodes, "global": 16 * nodes}))
    assert result.interval_s == pytest.approx((0.95 * measured, 1.05 * measured), rel=0.01)
    assert measured < get_uncertainty(result).budget * result.step_time_s < 1.05 * measured
    assert result.interval_kind == "calibrated"
    assert "calibrated on this job" in result.text()


def test_more_nodes_get_the_range_of_the_sweep_in_every_output(plan):
    measured, larger = scale(plan, over={"nodes": [2, 8]}, weak=True).points
    time = larger.measures.step_time_s
    speed = error_range(measured, larger)
    result = simulate(plan.replace({"nodes": 8, "global": 128}))
    assert result.interval_s == pytest.approx((time / speed.high, time / speed.low), rel=0.025)
    assert result.to_json()["interval_s"] == pytest.approx(larger.measures.interval_s)


def test_runs_with_unequal_errors_leave_larger_jobs_open(plan, expected_plan):
    larger = {"nodes": 8, "global": 128}
    agreeing = get_uncertainty(simulate(expected_plan.replace(larger))).interval
    disagreeing = get_uncertainty(simulate(plan.replace(larger))).interval
    assert 0.8 < agreeing.low < agreeing.high < 1.6
    assert disagreeing.low < agreeing.low
    assert 2 < disagreeing.high < 2.5
    assert disagreeing.low * disagreeing.high > 1  # it leans to the slow side


def test_a_third_run_that_confirms_the_second_narrows_larger_jobs(plan, tmp_path):
    four_nodes = {"nodes": 4, "global": 64}
    ratio = 5.9 / simulate(TWO_NODES).step_time_s
    time = ratio * simulate(TWO_NODES.replace(four_nodes)).step_time_s
    calibrate([(plan.replace(four_nodes), time)], target=ONE_NODE).save(tmp_path / "site.toml")
    larger = TWO_NODES.replace({"nodes": 8, "global": 128})
    assert width(with_profile(larger, tmp_path / "site.toml")) < 1.6


def width(plan):
    low, high = simulate(plan).interval_s
    return high / low


def test_interval_widens_with_every_doubling_of_the_nodes(plan):
    sizes = [{"nodes": nodes, "global": 16 * nodes} for nodes in (2, 4, 8, 16, 32)]
    assert all(a < b for a, b in pairwise(width(plan.replace(size)) for size in sizes))
    assert all(width(plan.replace(size)) < 1.05 * width(TWO_NODES.replace(size)) for size in sizes)


def test_another_layout_is_less_certain_than_more_nodes(expected_plan):
    plan = expected_plan
    more_nodes = plan.replace({"nodes": 4, "global": 64})
    assert width(plan) < width(more_nodes) < width(plan.replace({"tensor": 2}))


def test_another_workload_does_not_start_from_the_run(plan):
    text = simulate(plan.replace({"model.name": "llama3.2-1b"})).text()
    assert "calibrated on other jobs" in text


def test_search_gives_its_layouts_the_intervals_of_their_reports(plan):
    for point in search(plan, keep=["zero", "recompute", "tensor", "pipeline"]).points[:2]:
        assert point.measures.interval_s == pytest.approx(simulate(point.plan).interval_s)


def test_ratio_of_two_measured_runs_has_the_noise_of_both(plan):
    low, high = error_range(*scale(plan, over={"nodes": [1, 2]}, weak=True).points)
    assert (low, high) == pytest.approx((0.93, 1.07), abs=0.01)


@pytest.mark.parametrize(
    "over",
    [
        {"nodes": [1, 8]},
        {"micro": [2, 4]},
        {"zero": [3, 2]},
        {"synchronization.scheme": ["all-reduce", "local-sgd"]},
    ],
    ids=lambda over: next(iter(over)),
)
def test_calibration_hardly_widens_the_range_of_a_ratio(expected_plan, over):
    changes = {"zero": 0, "lora_rank": 16} if "synchronization.scheme" in over else {}
    sweeps = (scale(each.replace(changes), over=over) for each in (TWO_NODES, expected_plan))
    before, after = (error_range(*sweep.points) for sweep in sweeps)
    assert 1.05 < after.high / after.low < 1.25 * before.high / before.low


def test_run_of_an_older_profile_has_only_the_noise_of_a_repeat():
    old = str(Path(__file__).with_name("site-format-1.toml"))
    stored = load_profile(old).calibration
    run = load_stored_measurements(stored, {"cluster.profile": old}).plans[0]
    time = run.record.step_time_s
    interval = simulate(run.plan.source).interval_s
    assert interval == pytest.approx((0.95 * time, 1.05 * time), rel=0.01)
