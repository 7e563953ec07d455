"""What the parameters leave of a run reaches similar jobs, and every figure of them."""

import tomllib

import pytest

from rehearsal import Plan, PlanError, calibrate, scale, simulate
from rehearsal.simulator.output.reporting.critical_path import compute_contributions
from tests.calibration.from_training.calibration_helpers import step_time, with_profile

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 128, "micro": 2},
        "parallelism": {"zero": 0},
        "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
        "run": {"steps": 1000, "price": 2.0},
    }
)
FACTOR = 2.5


def fit(plan, folder):
    """Return the plan with the profile of a lone slow run, and that run's calibration."""
    calibration = calibrate([(plan, FACTOR * step_time(plan))])
    calibration.save(folder / "site.toml")
    return with_profile(plan, folder / "site.toml"), calibration


@pytest.fixture(scope="module")
def slow(tmp_path_factory):
    return fit(PLAN, tmp_path_factory.mktemp("slow"))


def compare(calibrated, changes):
    return step_time(calibrated.replace(changes)) / step_time(PLAN.replace(changes))


def test_every_figure_of_the_job_follows_its_measured_time(slow):
    before, after = simulate(PLAN), simulate(slow[0])
    assert 1.5 < after.job_factor < FACTOR  # the parameters have the rest
    assert after.breakdown.total == pytest.approx(after.step_time_s)
    assert FACTOR * after.tokens_per_s == pytest.approx(before.tokens_per_s, rel=0.001)
    assert FACTOR * after.mfu == pytest.approx(before.mfu, rel=0.001)
    assert after.cost.money == pytest.approx(FACTOR * before.cost.money, rel=0.03)
    row, _ = scale(slow[0], over={"nodes": [2, 4]}).rows
    assert row["step_time_s"] == pytest.approx(after.step_time_s)


@pytest.mark.parametrize(
    "changes",
    [{"nodes": 16, "global": 1024}, {"micro": 1}, {"tensor": 2}, {"zero": 3}, {"model.layers": 8}],
    ids=str,
)
def test_other_sizes_layouts_and_similar_models_keep_the_factor(slow, changes):
    assert compare(slow[0], changes) == pytest.approx(FACTOR, rel=0.05)


@pytest.mark.parametrize(
    "changes",
    [{"nodes": 1}, {"link": "ethernet-10"}, {"device": "a100"}, {"model": {"name": "vgg16"}}],
    ids=str,
)
def test_one_node_slow_networks_other_gpus_and_other_models_get_little_of_it(slow, changes):
    assert 1 <= compare(slow[0], changes) < 1.3


def test_a_cause_that_the_plan_states_does_not_count_twice(slow):
    calibrated, calibration = slow
    causes = [each for each in calibration.explanations if "." not in each.cause]
    of_cluster = [each for each in causes if all("cluster." in key for key in each.plan_changes)]
    assert len(of_cluster) >= 3
    for cause in of_cluster:
        time = step_time(calibrated.replace(cause.plan_changes))
        # The site's parameters, which a lone run moves by up to a quarter, still apply.
        assert 0.97 < time / step_time(calibrated) < 1.27, cause.cause


def test_the_critical_path_blames_no_nic_for_what_a_loader_hides(slow):
    rate = PLAN.batch.global_ / PLAN.cluster.nodes / (0.8 * step_time(slow[0]))
    result = simulate(slow[0].replace(read_rate=rate))
    assert result.step_time_s == pytest.approx(step_time(slow[0]), rel=0.03)
    times = {each.name: each.time for each in compute_contributions(result)}
    assert sum(times.values()) == pytest.approx(result.step_time_s)
    assert "shared NICs or cores" not in times


def test_a_slower_network_is_never_faster(slow):
    rates = (400, 100, 25, 10, 5, 1)
    plans = (slow[0].replace({"bus_bandwidth": f"{rate} GB/s"}) for rate in rates)
    times = [round(step_time(plan), 9) for plan in plans]
    assert times == sorted(times)
    assert times[-1] > 2 * times[0]


def test_the_rates_of_relaxed_workers_follow_too(tmp_path):
    plan = PLAN.replace({"scheme": "local-sgd", "workers": 2, "period": 4})
    before, after = simulate(plan), simulate(fit(plan, tmp_path)[0])
    assert FACTOR * after.run.updates_per_s == pytest.approx(before.run.updates_per_s, rel=0.01)
    assert after.breakdown.total == pytest.approx(FACTOR * before.step_time_s, rel=0.01)


def test_a_stated_slowdown_equals_that_parameter_of_a_profile(tmp_path):
    path = tmp_path / "stated.toml"
    parameters = '"site.gemm" = 1.5\n"site.host" = 8\n"site.nvlink" = 3\n'
    path.write_text(f'basis = "a test"\nbase = "h100"\n[parameters]\n{parameters}')
    stated = PLAN.replace({"cluster.slowdowns": {"gemm": 1.5, "host": 8, "nvlink": 3}})
    assert step_time(stated) == pytest.approx(step_time(with_profile(PLAN, path)))
    assert step_time(stated) > 1.2 * step_time(PLAN)


def test_a_fit_keeps_what_the_profile_states(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text('basis = "a test"\nbase = "h100"\n[parameters]\n"site.compute" = 1.5\n')
    plan = with_profile(PLAN, path)
    other = plan.replace({"model.layers": 8})
    before = step_time(other)
    calibrate([(plan, 1.1 * step_time(plan))]).save(path)
    calibrate(refit=path).save(path)
    assert step_time(other) == pytest.approx(1.1 * before, rel=0.02)
    assert tomllib.loads(path.read_text())["parameters"] == {"site.compute": 1.5}
    assert path.read_text().count("The fit is derived") == 1


def test_a_slowdown_needs_the_name_of_its_table():
    assert PLAN.replace({"slowdowns.host": 2}).cluster.slowdowns.host == 2
    with pytest.raises(PlanError, match="unknown key"):
        PLAN.replace({"host": 2})


def test_runs_that_are_very_far_off_still_give_the_cause_that_fits_all(tmp_path):
    """Every hypothesis then beats a healthy site by more than a float's exponent can hold."""
    slow = {"bus_bandwidth": "0.5 GB/s"}
    plans = [PLAN.replace(each) for each in ({"nodes": 1}, {}, {"global": 32}, {"global": 64})]
    runs = [(plan, step_time(plan.replace(slow))) for plan in plans]
    calibration = calibrate(runs)
    assert [run.factor for run in calibration.runs] == pytest.approx([1] * 4, abs=0.15)
    assert calibration.parameters["site.compute"] == pytest.approx(1, abs=0.05)
