"""`calibrate --from-run` with the file of a one-rank job, on simulated GPUs of known speed."""

import json
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, scale, search
from rehearsal.calibration.from_run.measurement_reader import read_measurement
from rehearsal.simulator.output.reporting.narrowing_advice import suggest_measurement
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.topologies.layers import layer_parameters
from tests.calibration.calibration_helpers import exit_code, predict, step_time, with_profile
from tests.calibration.one_rank_twin import simulate_one_rank_job

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 4096},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"tensor": 2, "pipeline": 2, "zero": 1, "recompute": "none"},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 2, "devices_per_node": 8},
    }
)
TRUE_SITE = """
format = 1
basis = "planted"
base = "h100"

[constants]
transient_scale = 1.2
allocator_share = 0.1

[parameters]
"site.gemm" = 1.2
"site.attention" = 1.5
"site.host" = 1.6
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one-rank")
    (folder / "true.toml").write_text(TRUE_SITE)
    text = simulate_one_rank_job(with_profile(PLAN, folder / "true.toml"))
    (folder / "one-rank.json").write_text(text)
    return folder


@pytest.fixture(scope="module")
def calibration(folder):
    calibration = calibrate([(PLAN, folder / "one-rank.json")])
    calibration.save(folder / "site.toml")
    return calibration


def read_edited(folder, tmp_path, edit, plan=PLAN):
    document = json.loads((folder / "one-rank.json").read_text())
    edit(document)
    (tmp_path / "edited.json").write_text(json.dumps(document))
    return read_measurement(tmp_path / "edited.json", resolve_plan(plan))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"parallelism.tensor": 4, "parallelism.pipeline": 1, "model.sequence_length": 16384},
        {"parallelism.tensor": 8, "parallelism.pipeline": 1, "model.sequence_length": 512},
    ],
    ids=["the job", "long sequences", "launch-bound"],
)
@pytest.mark.usefixtures("calibration")
def test_one_rank_run_predicts_time_and_memory_of_the_planted_site(folder, changes):
    plan = PLAN.replace(changes)
    truth, fitted = (predict(with_profile(plan, folder / f"{n}.toml")) for n in ("true", "site"))

    assert step_time(plan) < 0.9 * truth.step_time_s
    assert fitted.step_time_s == pytest.approx(truth.step_time_s, rel=0.04)
    assert fitted.memory.allocated == pytest.approx(truth.memory.allocated, rel=0.02)
    assert fitted.memory.reserved == pytest.approx(truth.memory.reserved, rel=0.02)


@pytest.mark.slow
def test_one_rank_run_leaves_communication_to_the_site_layer(folder, calibration):
    before, after = (resolve_plan(p) for p in (PLAN, with_profile(PLAN, folder / "site.toml")))
    fitted = {name for name in calibration.parameters if name.startswith("site.")}

    assert not any(layer_parameters()[name].needs for name in fitted)
    assert {"site.network", "site.nvlink"} <= set(calibration.unknown)
    assert after.profile.is_layered
    for name in ("links", "network_slowdown", "overlap_slowdown", "device_spread"):
        assert getattr(after.profile, name) == getattr(before.profile, name)
    assert calibration.notes == ()


@pytest.mark.slow
def test_advice_goes_from_one_gpu_to_two_nodes(folder, calibration):
    calibrated = with_profile(PLAN, folder / "site.toml")

    assert "--one-rank" in suggest_measurement(resolve_plan(PLAN))
    assert "two nodes" in suggest_measurement(resolve_plan(calibrated))
    assert not calibration.next_run.one_rank_first


@pytest.mark.slow
@pytest.mark.usefixtures("calibration")
def test_search_and_scale_use_the_profile(folder):
    plan = with_profile(PLAN, folder / "site.toml")
    best = search(plan, budget=1).ranked[0].plan
    uncalibrated = best.replace({"cluster.profile": None})

    assert step_time(best) > 1.1 * step_time(uncalibrated)
    assert predict(best).fits
    table = scale(plan, {"cluster.nodes": [1, 2]}).text()
    assert table != scale(PLAN, {"cluster.nodes": [1, 2]}).text()


@pytest.mark.slow
@pytest.mark.usefixtures("calibration")
def test_nccl_tests_log_adds_the_network_and_keeps_the_compute(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    header = [
        f"#  Rank {rank} Group 0 Pid 1 on node{rank // 8} device {rank % 8} [0x0] NVIDIA H100\n"
        for rank in range(16)
    ]
    rows = []
    for size in (2**exponent for exponent in range(20, 31)):
        microseconds = 30 + size / 2e4
        algbw = size / microseconds / 1e3
        result = f" {microseconds:.1f} {algbw:.2f} {1.875 * algbw:.2f} 0"
        rows.append(f"{size} {size // 4} float sum -1{result}{result}\n")
    Path("nccl.log").write_text("".join(header + rows))
    profile = f"cluster.profile={folder / 'site.toml'}"

    assert not exit_code(
        ["calibrate", "--from-nccl-tests", "nccl.log", "--set", profile, "--out", "both.toml"]
    )

    plan = PLAN.replace({"parallelism.pipeline": 1})
    alone, both = (predict(with_profile(plan, p)) for p in (folder / "site.toml", "both.toml"))
    assert both.breakdown.compute_s == pytest.approx(alone.breakdown.compute_s, rel=1e-3)
    assert both.memory == alone.memory
    assert both.step_time_s > 1.05 * alone.step_time_s


def test_traffic_that_differs_is_reported_by_collective(folder, tmp_path):
    def add_all_reduces(document):
        for run in document["runs"][:2]:
            row = {"op": "all-reduce", "group_size": 2, "bytes": 10**8, "calls": 3 * run["layers"]}
            run["collectives"].append(row)

    (note,) = read_edited(folder, tmp_path, add_all_reduces).notes

    assert note.startswith("all-reduce among 2 ranks: the job has ")


def test_host_time_that_only_the_full_depth_exposes_sets_the_step(folder, tmp_path):
    def slow_down_host(document):
        for run in document["runs"]:
            gpu_time, host_time = 9 + run["layers"], 2.0 * run["layers"]
            run["step_times_s"] = [host_time if run["is_host_probe"] else gpu_time]

    assert read_edited(folder, tmp_path, slow_down_host).step_time == pytest.approx(2 * 16)


def test_peak_that_moves_to_the_optimizer_with_depth_is_found(folder, tmp_path):
    def set_peaks(document):
        for run in document["runs"]:
            run["passes_peak_bytes"] = 1e9 * (9 + run["layers"])
            run["optimizer_peak_bytes"] = 2e9 * run["layers"]

    assert read_edited(folder, tmp_path, set_peaks).allocated_bytes == pytest.approx(2e9 * 16)


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        (["version"], 2, "has version 2, but this Rehearsal reads up to 1"),
        (["version"], "1", "version: expected an integer"),
        (["runs"], [], "one or two ascending depths"),
        (["runs"], {}, "runs: "),
        (["runs", 0], {}, r"runs\[0\].layers: is missing"),
        (["runs", 0, "layers"], 8, "one or two ascending depths"),
        (["runs", 0, "step_times_s"], [], r"runs\[0\].step_times_s: "),
        (["runs", 0, "step_times_s"], [0], r"runs\[0\].step_times_s\[0\]: "),
        (["runs", 0, "collective_copies_s"], 99, "collective_copies_s: must be less than a step"),
        (["runs", 0, "step_times_s"], [float("nan")], r"runs\[0\].step_times_s\[0\]: "),
        (["runs", 0, "step_times_s"], [99.0], "a shorter step with more layers"),
        (["runs", 1, "kernels_s"], {"matmul": 1}, "kernels_s.matmul: .*allowed: gemm"),
        (["runs", 1, "reserved_bytes"], -1, "at least 0"),
        (["runs", 1, "collectives", 0, "op"], "\x1b[2J", "one line of text"),
        (["settings"], {}, "lacks settings.model"),
        (["settings", "batch.micro"], "2", "batch.micro: the run has 2, but the plan has 1"),
        (["environment", "device"], "NVIDIA A100-SXM4-80GB", "the job ran on NVIDIA A100"),
        (["is_gpu"], False, "cluster.device"),
    ],
)
def test_damaged_or_foreign_file_is_one_clear_error(folder, tmp_path, path, value, message):
    def edit(document):
        reduce(getitem, path[:-1], document)[path[-1]] = value

    with pytest.raises(PlanError, match=message) as error:
        read_edited(folder, tmp_path, edit)
    assert (len(error.value.faults), error.value.exit_code) == (1, 2)


def test_file_that_is_cut_off_exits_with_code_2(folder, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(PLAN.dump())
    Path("cut.json").write_text((folder / "one-rank.json").read_text()[:900])

    assert exit_code(["calibrate", "--from-run", "plan.toml", "cut.json"]) == 2
    assert "is not valid JSON" in capsys.readouterr().err
    assert not Path("site.toml").exists()
