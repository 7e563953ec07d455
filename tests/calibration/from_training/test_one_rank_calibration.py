"""`calibrate --from-run` with the file of a one-rank job, on simulated GPUs of known speed."""

import json
from dataclasses import replace
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, scale, search, simulate
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.calibration.one_rank.result_file import EMPTY_FIELDS
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from tests.calibration.from_training.calibration_helpers import (
    exit_code,
    predict,
    step_time,
    with_profile,
)
from tests.calibration.from_training.one_rank_twin import simulate_one_rank_job

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 4096},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"tensor": 2, "pipeline": 2, "zero": 1, "recompute": "none"},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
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


def test_host_times_that_version_0_5_stored_as_kernel_times_are_ignored(folder, tmp_path):
    def store_host_times(document):
        # Launching a GEMM takes the host about a fiftieth of the time that the GPU needs for it.
        for run in document["runs"]:
            run["kernels_s"] = {name: time / 50 for name, time in run["kernels_s"].items()}

    whole, damaged = (read_edited(folder, tmp_path, edit) for edit in (len, store_host_times))

    assert whole.components
    assert (damaged.components, damaged.step_time) == ({}, pytest.approx(whole.step_time))
    assert any("faster than the GPU's peak rate" in note for note in damaged.notes)


def test_one_rank_run_leaves_communication_to_the_site_layer(folder, calibration):
    before, after = (resolve_plan(p) for p in (PLAN, with_profile(PLAN, folder / "site.toml")))
    fitted = {name for name in calibration.parameters if name.startswith("site.")}

    assert not any(slowdown_parameters()[name].needs for name in fitted)
    assert {"site.network", "site.nvlink"} <= set(calibration.unknown)
    assert after.profile.is_layered
    for name in ("links", "network_slowdown", "overlap_slowdown", "device_spread"):
        assert getattr(after.profile, name) == getattr(before.profile, name)
    assert calibration.notes == ()


def test_advice_goes_from_one_gpu_to_two_nodes(folder, calibration):
    calibrated = with_profile(PLAN, folder / "site.toml")

    assert "--one-rank" in simulate(PLAN).text(explain=True)
    assert "--one-rank" not in simulate(calibrated).text(explain=True)
    assert "two nodes" in simulate(calibrated).text(explain=True)
    assert not calibration.next_run.is_one_rank


@pytest.mark.usefixtures("calibration")
def test_search_and_scale_use_the_profile(folder):
    plan = with_profile(PLAN, folder / "site.toml")
    best = search(plan, budget=1).ranked[0].plan
    uncalibrated = best.replace({"cluster.profile": None})

    assert step_time(best) > 1.1 * step_time(uncalibrated)
    assert predict(best).fits
    table = scale(plan, {"cluster.nodes": [1, 2]}).text()
    assert table != scale(PLAN, {"cluster.nodes": [1, 2]}).text()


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


@pytest.mark.parametrize("observation", ["time", "memory", "collectives", "kernels"])
def test_observation_that_failed_at_one_depth_is_named_and_the_others_are_used(
    folder, tmp_path, observation
):
    def fail(document):
        run = document["runs"][0]
        run.update(EMPTY_FIELDS[observation], failures={observation: "OSError: x"}, log="a.log")

    whole, partial = (read_edited(folder, tmp_path, edit) for edit in (len, fail))

    (note,) = partial.notes
    assert note.endswith(f"{observation} of the run of 2 layers failed: OSError: x (see a.log)")
    assert partial.step_time == whole.step_time
    assert partial.allocated_bytes == (None if observation == "memory" else whole.allocated_bytes)
    assert partial.components == ({} if observation == "kernels" else whole.components)


def test_failed_host_probe_leaves_the_other_runs(folder, tmp_path):
    def fail(document):
        document["runs"][-1].update(step_times_s=[], failures={"time": "OSError: x"})

    measurement = read_edited(folder, tmp_path, fail)

    assert measurement.components
    assert not measurement.companions
    assert "the host probe of 8 layers failed" in measurement.notes[0]


@pytest.mark.parametrize("on_side_stream", [0.0, 0.01, 0.03])
def test_copies_of_fake_collectives_do_not_count_on_any_stream(folder, tmp_path, on_side_stream):
    def add_copies(document):
        for run in document["runs"][:2]:
            run.update(collective_copies_s=0.03, side_stream_copies_s=on_side_stream)
            run["kernels_s"]["elementwise"] += 0.03
            run["step_times_s"][0] += 0.03 - on_side_stream

    clean, with_copies = (read_edited(folder, tmp_path, edit) for edit in (len, add_copies))

    assert with_copies.step_time == pytest.approx(clean.step_time)
    assert with_copies.components == pytest.approx(clean.components)


def convert_to_version_1(document):
    document["version"] = 1
    document["environment"]["accelerate"] = "1.16.0"
    for key in ("gpu_sms", "gpu_memory_bytes", "has_full_length"):
        del document[key]
    for run in document["runs"]:
        for key in ("side_stream_copies_s", "has_finite_weights", "failures", "log"):
            del run[key]


def test_file_of_version_1_gives_the_same_measurement_with_a_note_on_nans(folder, tmp_path):
    new, old = (read_edited(folder, tmp_path, edit) for edit in (len, convert_to_version_1))

    assert replace(old, notes=(), plan=None, companions=()) == replace(
        new, plan=None, companions=()
    )
    assert "did not check its weights for NaNs" in old.notes[0]


@pytest.mark.parametrize(
    ("training", "named", "ran"),
    [
        ({"library": "hf-ddp", "precision": "fp32"}, "huggingface-autocast", "huggingface"),
        ({"library": "hf-ddp-5", "tool": "hf-trainer"}, "huggingface", "huggingface"),
    ],
)
def test_file_with_the_autocast_default_of_0_10_is_read_as_it_ran(tmp_path, training, named, ran):
    cluster = {"device": "h100", "gpus_per_node": 2}
    plan = Plan(model={"name": "gpt2"}, batch={"global": 4}, training=training, cluster=cluster)
    path = tmp_path / "one-rank.json"
    path.write_text(simulate_one_rank_job(plan.replace(kernels=named)))

    measurement = read_measurement(path, resolve_plan(plan))

    assert plan.model.kernels != named
    assert measurement.plan.model.kernels == ran


def calibrate_scaled_peaks(plan, tmp_path, factor, edit=len):
    """Calibrate on a plan's own one-rank job, with a factor on all but the model states."""
    document = json.loads(simulate_one_rank_job(plan))
    for run in document["runs"]:
        for key in ("passes_peak_bytes", "reserved_bytes"):
            run[key] += (factor - 1) * (run[key] - run["optimizer_peak_bytes"])
    edit(document)
    (tmp_path / "run.json").write_text(json.dumps(document))
    calibration = calibrate([(plan, tmp_path / "run.json")])
    calibration.save(tmp_path / "site.toml")
    return calibration, predict(with_profile(plan, tmp_path / "site.toml"))


@pytest.mark.parametrize("factor", [0.3, 3])
def test_factor_beyond_its_bound_is_reported_and_not_stored(tmp_path, factor):
    calibration, result = calibrate_scaled_peaks(PLAN, tmp_path, factor)

    assert "transient_scale" not in calibration.profile
    assert "does not set transient_scale: it would be" in " ".join(calibration.text().split())
    assert result.memory.reserved >= max(factor / 2, 1) * predict(PLAN).memory.reserved
    assert any("peak memory" in note for note in result.notes)


def test_kernels_beyond_the_bound_of_their_factor_are_reported_and_not_stored(tmp_path):
    def slow_down(document):
        for run in document["runs"][:2]:
            run["step_times_s"][0] *= 100
            run["kernels_s"] = {name: 100 * time for name, time in run["kernels_s"].items()}

    calibration, result = calibrate_scaled_peaks(PLAN, tmp_path, 1, slow_down)

    assert "no factor on times is stored" in calibration.notes[0]
    assert result.step_time_s == pytest.approx(step_time(PLAN))


@pytest.mark.parametrize(("factor", "edit"), [(1, len), (0.6, convert_to_version_1)])
def test_samples_of_varying_length_keep_their_oom(tmp_path, factor, edit):
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 4096, "lora_rank": 16},
            "batch": {"global": 16, "micro": 2, "mean_length": 750, "length_deviation": 600},
            "parallelism": {"recompute": "none"},
            "training": {"library": "hf-ddp"},
            "cluster": {"device": "h100", "gpus_per_node": 8},
        }
    )
    before, (_, after) = predict(plan), calibrate_scaled_peaks(plan, tmp_path, factor, edit)

    assert before.memory_peak_bytes > plan.build_cluster().device.memory
    assert after.memory_peak_bytes == pytest.approx(before.memory_peak_bytes, rel=0.01)
    if factor == 1:
        assert after.step_time_s == pytest.approx(before.step_time_s, rel=0.01)


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        (["version"], 3, "has version 3, but this Rehearsal reads up to 2"),
        (["version"], "1", "version: expected an integer"),
        (["runs"], [], "one or two ascending depths"),
        (["runs"], {}, "runs: "),
        (["runs", 0], {}, r"runs\[0\].layers: is missing"),
        (["runs", 0, "layers"], 8, "one or two ascending depths"),
        (["runs", 0, "step_times_s"], [], "the run of 2 layers failed: it has no step times"),
        (["runs", 1, "has_finite_weights"], False, "weights of the run of 8 layers are not finite"),
        (["runs", 1, "failures"], {"power": "none"}, "allowed: time"),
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
        (["environment", "device"], "NVIDIA H100 PCIe", "the job ran on NVIDIA H100 PCIe"),
        (["environment", "device"], "NVIDIA GB10", "the job ran on NVIDIA GB10"),
        (["gpu_sms"], 60, "60 SMs"),  # a MIG slice
        (["gpu_memory_bytes"], 40 * 2**30, "40.0 GiB"),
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
