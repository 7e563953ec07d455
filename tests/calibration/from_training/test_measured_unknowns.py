"""A measurement narrows only the unknowns that it can show, and a stated value has none."""

import pytest

from rehearsal import Plan, calibrate, simulate
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from tests.calibration.from_training.calibration_helpers import (
    MEGATRON_PLAN,
    plan_on_nodes,
    step_time,
    with_profile,
)
from tests.calibration.from_training.one_rank_twin import simulate_one_rank_job

OFFLOADED = Plan.from_mapping(
    {
        "model": {"name": "falcon-7b", "sequence_length": 4096},
        "batch": {"global": 16, "micro": 2},
        "parallelism": {"zero": 2, "recompute": "full"},
        "training": {"library": "deepspeed", "offload": True},
        "cluster": {"device": "a100-sxm4-40gb", "gpus_per_node": 8},
    }
)
SLOW_HOST_STEP = 9.6  # of that job in deepspeedai/DeepSpeed#3901
MOE = {"model.name": "mixtral-8x7b", "model.layers": 2, "expert": 8, "zero": 1}


@pytest.fixture
def fit(tmp_path):
    """A function that calibrates on runs, and returns one that gives a plan that profile."""

    def fit_runs(*runs, **options):
        calibrate(runs, target=runs[0][0], **options).save(tmp_path / "site.toml")
        return lambda plan: with_profile(plan, tmp_path / "site.toml")

    return fit_runs


def write_profile(folder, text):
    path = folder / "mine.toml"
    path.write_text(f'basis = "a test"\nbase = "h100"\n{text}')
    return path


def slow_end(name, plan):
    """Return the share by which one unknown may lengthen a step."""
    return get_uncertainty(simulate(plan)).get_range(name).high - 1


def test_one_rank_shows_the_kernels_but_no_link(fit, tmp_path):
    (tmp_path / "one-rank.json").write_text(simulate_one_rank_job(MEGATRON_PLAN))
    calibrated = fit((MEGATRON_PLAN, tmp_path / "one-rank.json"))
    plan = MEGATRON_PLAN.replace({"nodes": 2})
    assert slow_end("kernels", calibrated(plan)) < slow_end("kernels", plan) / 3
    for name in ("network", "layout"):
        assert slow_end(name, calibrated(plan)) == pytest.approx(slow_end(name, plan), rel=0.1)


@pytest.mark.parametrize("link", ["infiniband-ndr", "ethernet-100"])
def test_run_that_hides_its_traffic_leaves_the_network_open(fit, link):
    exposed = plan_on_nodes(2).replace({"zero": 0, "link": link})
    hidden = exposed.replace({"global": 8192})
    calibrated = fit((hidden, step_time(hidden)))
    name = "tcp" if link.startswith("ethernet") else "network"
    assert slow_end(name, calibrated(exposed)) > 0.6 * slow_end(name, exposed)
    assert slow_end(name, calibrated(hidden)) < 0.01


def test_only_a_run_with_experts_shows_the_router(fit):
    dense = plan_on_nodes(1)
    moe = dense.replace(MOE)
    assert slow_end("router", fit((dense, step_time(dense)))(moe)) > slow_end("router", moe) / 2
    assert slow_end("router", fit((moe, step_time(moe)))(moe)) < 0.001


def test_run_that_waits_for_its_host_narrows_another_layout(fit):
    calibrated = fit((OFFLOADED, SLOW_HOST_STEP), trust_runs=True)
    other = OFFLOADED.replace({"zero": 3})
    assert slow_end("offloading", calibrated(other)) < slow_end("offloading", other) / 10


@pytest.mark.parametrize(
    "changes",
    [{"global": 512}, {"lora_rank": 16}, {"training.offload": False, "zero": 3}],
    ids=["large batch", "lora", "none"],
)
def test_run_that_hardly_offloads_leaves_the_host_open(fit, changes):
    run = OFFLOADED.replace(changes)
    calibrated = fit((run, step_time(run)))
    assert slow_end("offloading", calibrated(run)) < 0.01
    assert slow_end("offloading", calibrated(OFFLOADED)) > 0.6 * slow_end("offloading", OFFLOADED)


@pytest.mark.parametrize(
    ("plan", "slowdown"), [(OFFLOADED, 3.0), (plan_on_nodes(2), 8.0)], ids=["host", "network"]
)
def test_lone_slow_run_has_only_the_noise_of_a_repeat(fit, plan, slowdown):
    time = slowdown * step_time(plan)
    result = simulate(fit((plan, time))(plan))
    assert result.interval_s == pytest.approx((0.95 * time, 1.05 * time), rel=0.01)
    assert 1 < get_uncertainty(result).budget < 1.05


def test_stated_parameter_has_no_unknown(tmp_path):
    plan = plan_on_nodes(2)
    profile = write_profile(tmp_path, '[parameters]\n"site.network" = 1.2')
    assert slow_end("network", with_profile(plan, profile)) == 0 < slow_end("network", plan)


@pytest.mark.parametrize("changes", [{}, {"nodes": 2, "global": 16}, {"gpus_per_node": 1}])
def test_stated_error_is_the_interval(tmp_path, changes):
    profile = write_profile(tmp_path, "[error]\nfamilies = []\nlow = -0.03\nhigh = 0.2")
    result = simulate(with_profile(plan_on_nodes(1).replace(changes), profile))
    assert get_uncertainty(result).interval == pytest.approx((0.97, 1.2))
