"""Tests of `simulate calibrate --from-run`, which fits a profile to measured runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, simulate
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.from_training.calibration_helpers import (
    ONE_NODE_PLAN,
    exit_code,
    plan_on_nodes,
    step_time,
    with_profile,
)
from tests.paths import ROOT

PLANS_DIR = ROOT / "plans"


def interval_width(plan: Plan) -> float:
    low, high = simulate(plan, engine="analytical").interval_s
    return high / low - 1


@pytest.fixture
def site_profile(tmp_path: Path) -> Path:
    return tmp_path / "site.toml"


def test_calibrating_on_the_predicted_step_time_leaves_the_prediction_unchanged(
    site_profile: Path,
) -> None:
    """The fit must use the same automatic micro-batch size and recomputation as `simulate`."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 2048},
            "batch": {"global": 128},
            "training": {"library": "deepspeed"},
            "cluster": {"device": "a100", "gpus_per_node": 8},
        }
    )
    predicted = step_time(plan)
    calibration = calibrate([(plan, predicted)])
    assert calibration.runs[0].before_s == pytest.approx(predicted)
    calibration.save(site_profile)
    assert step_time(with_profile(plan, site_profile)) == pytest.approx(predicted, rel=1e-3)

    # A stored run is resolved again when another run is added.
    small_plan = with_profile(plan.replace({"model.layers": 2}), site_profile)
    stored_run, _ = calibrate([(small_plan, step_time(small_plan))]).runs
    assert stored_run.before_s == pytest.approx(predicted)


def test_calibrating_on_small_runs_predicts_a_32_node_step_time_within_5_percent(
    tmp_path: Path, site_profile: Path
) -> None:
    true_profile = tmp_path / "truth.toml"
    true_profile.write_text(
        'basis = "b"\nbase = "h100"\n[parameters]\n"site.compute" = 1.15\n"site.network" = 2.4\n'
    )
    plans, large_plan = [plan_on_nodes(1, 8), plan_on_nodes(4), plan_on_nodes(1)], plan_on_nodes(32)
    runs = [(plan, step_time(with_profile(plan, true_profile))) for plan in plans]
    calibration = calibrate(runs, target=large_plan)
    calibration.save(site_profile)
    true_time = step_time(with_profile(large_plan, true_profile))
    assert step_time(large_plan) < 0.8 * true_time
    assert step_time(with_profile(large_plan, site_profile)) == pytest.approx(true_time, rel=0.05)


def test_single_node_run_leaves_the_network_uncalibrated(site_profile: Path) -> None:
    calibration = calibrate([(ONE_NODE_PLAN, 1.1 * step_time(ONE_NODE_PLAN))])
    calibration.save(site_profile)
    assert "site.network" not in calibration.parameters
    assert calibration.unknown[0] == "site.network"
    assert calibration.next_run
    assert calibration.next_run.changes["cluster.nodes"] > 1
    large_plan = plan_on_nodes(32)
    assert interval_width(with_profile(ONE_NODE_PLAN, site_profile)) < 0.5 * interval_width(
        ONE_NODE_PLAN
    )
    for plan in (large_plan, with_profile(large_plan, site_profile)):
        unknowns = {effect.name for effect in simulate(plan).unknowns}
        assert unknowns >= {"network", "shared-fabric", "nodes"}
    assert interval_width(with_profile(large_plan, site_profile)) > 2.5
    accuracy = simulate(with_profile(large_plan, site_profile)).to_json()["accuracy"]
    assert "no run has measured this network" in accuracy
    # With a stated fabric, the run leaves the interval no wider than it was.
    fabric = {"ring_step": "6 us", "bus_bandwidth.32": "360 GB/s"}
    stated = large_plan.replace({f"cluster.network.{key}": x for key, x in fabric.items()})
    assert interval_width(with_profile(stated, site_profile)) <= interval_width(stated)
    large_plan = plan_on_nodes(16)  # a run shows the network of up to four times its nodes
    width_before = interval_width(with_profile(large_plan, site_profile))
    small_plan = with_profile(plan_on_nodes(4), site_profile)
    recalibration = calibrate([(small_plan, step_time(small_plan))])
    recalibration.save(site_profile)
    assert [run.gpus for run in recalibration.runs] == [8, 32]
    assert interval_width(with_profile(large_plan, site_profile)) < 0.8 * width_before


def test_calibration_does_not_affect_other_devices(site_profile: Path) -> None:
    calibrate([(ONE_NODE_PLAN, step_time(ONE_NODE_PLAN))]).save(site_profile)
    other_plan = ONE_NODE_PLAN.replace({"cluster.device": "a100-sxm4-80gb"})
    assert step_time(with_profile(other_plan, site_profile)) == pytest.approx(step_time(other_plan))
    assert interval_width(with_profile(other_plan, site_profile)) == pytest.approx(
        interval_width(other_plan)
    )


@pytest.mark.parametrize("name", ["resnet50-16gpu-ethernet", "mlp-1gpu-small"])
@pytest.mark.parametrize("ratio", [0.85, 1.4])
def test_calibrated_resnet_and_mlp_step_times_match_the_measurement(
    site_profile: Path, name: str, ratio: float
) -> None:
    plan = Plan.load(PLANS_DIR / f"{name}.toml")
    measured = ratio * step_time(plan)
    calibrate([(plan, measured)]).save(site_profile)
    assert step_time(with_profile(plan, site_profile)) == pytest.approx(measured, rel=0.03)


def test_calibrated_step_time_matches_the_measurement_on_a_contended_topology(
    site_profile: Path,
) -> None:
    plan = Plan.load(PLANS_DIR / "gpt-1.3b-leaf-spine.toml").replace({"model.layers": 2})
    measured = 1.2 * simulate(plan).step_time_s
    calibrate([(plan, measured)], target=plan).save(site_profile)
    assert simulate(with_profile(plan, site_profile)).step_time_s == pytest.approx(
        measured, rel=0.03
    )


def test_calibration_keeps_the_comments_and_constants_of_a_user_profile(site_profile: Path) -> None:
    site_profile.write_text(
        '# mine\nbasis = "b"\nbase = "h100"\n[constants]\nmatrix_efficiency = 0.4\n'
    )
    plan = with_profile(plan_on_nodes(1, 4), site_profile)
    measured = 1.2 * step_time(plan)
    for _ in range(2):  # the same run again changes nothing
        calibration = calibrate([(with_profile(plan, site_profile), measured)])
        calibration.save(site_profile)
        assert len(calibration.runs) == 1
        assert calibration.runs[0].before_s == pytest.approx(measured / 1.2)
        assert step_time(with_profile(plan, site_profile)) == pytest.approx(measured, rel=0.02)
    assert site_profile.read_text().startswith("# mine")
    assert load_profile(str(site_profile)).matrix_efficiency == 0.4


def test_calibrated_peak_memory_matches_the_measured_peak(site_profile: Path) -> None:
    peak = 1.05 * simulate(ONE_NODE_PLAN).memory_peak_bytes
    calibrate([(ONE_NODE_PLAN, f"{step_time(ONE_NODE_PLAN)} s, {peak:.0f} B")]).save(site_profile)
    assert simulate(with_profile(ONE_NODE_PLAN, site_profile)).memory_peak_bytes == pytest.approx(
        peak, rel=1e-3
    )


def test_plans_on_different_devices_are_rejected() -> None:
    other_plan = ONE_NODE_PLAN.replace({"cluster.device": "a100-sxm4-80gb"})
    with pytest.raises(PlanError, match="one profile for each device"):
        calibrate([(ONE_NODE_PLAN, 1.0), (other_plan, 2.0)])


def test_nccl_tests_and_run_calibration_give_equal_step_times_in_either_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(plan_on_nodes(2).dump())
    log_lines = []
    for size in (4**power for power in range(10, 16)):
        time_us = 80 + size / 6e4
        timing_columns = (
            f"{time_us:.1f} {size / time_us / 1e3:.2f} {1.875 * size / time_us / 1e3:.2f} 0"
        )
        log_lines.append(f"{size} {size // 4} float sum -1 {timing_columns} {timing_columns}\n")
    Path("nccl.log").write_text("".join(log_lines))
    links_args = ["calibrate", "--from-nccl-tests", "nccl.log"]
    for override in ("device=h100-sxm5-80gb", "nodes=2", "gpus_per_node=8"):
        links_args += ["--set", f"cluster.{override}"]
    assert exit_code([*links_args, "--out", "a.toml"]) == 0
    measured = 1.1 * step_time(with_profile(plan_on_nodes(2), tmp_path / "a.toml"))
    assert measured > 1.3 * step_time(plan_on_nodes(2))
    run_args = ["calibrate", "--from-run", "plan.toml", f"{measured} s"]
    assert exit_code([*run_args, "--set", "cluster.profile=a.toml", "--out", "a.toml"]) == 0
    assert exit_code([*run_args, "--out", "b.toml"]) == 0
    assert exit_code([*links_args, "--set", "cluster.profile=b.toml", "--out", "b.toml"]) == 0
    links_first, run_first = (tmp_path / name for name in ("a.toml", "b.toml"))
    assert step_time(with_profile(plan_on_nodes(2), run_first)) == pytest.approx(measured, rel=0.02)
    assert step_time(with_profile(plan_on_nodes(32), links_first)) == pytest.approx(
        step_time(with_profile(plan_on_nodes(32), run_first))
    )
