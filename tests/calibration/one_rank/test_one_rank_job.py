"""Exported one-rank jobs run in their real library on a CPU, and calibrate their plan.

The torchtitan and DeepSpeed cases run under `make test-export`.
"""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, capture, export_one_rank, simulate
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.interop.torchtitan_models import DEBUG_MODEL
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.installation.releases import needs_transformers_tp

CLUSTER = {"device": "epyc-7742", "gpus_per_node": 8}
MOE_PLAN = {
    "model": {
        "name": "qwen3-30b-a3b",
        "layers": 8,
        "hidden": 64,
        "heads": 2,
        "kv_heads": 2,
        "head_dim": 32,
        "experts": 8,
        "top_k": 2,
        "expert_feed_forward": 64,
        "feed_forward": 64,
        "vocabulary": 256,
        "sequence_length": 32,
    },
    "batch": {"global": 32, "micro": 2},
    "parallelism": {"zero": 3, "recompute": "none"},
    "training": {"library": "hf-fsdp", "precision": "fp32"},
    "cluster": CLUSTER,
}
MODULE = """
import os, torch

def build(batch_size):
    if os.environ.get("BREAK"):
        raise ValueError("no such layer")
    layers = [torch.nn.Linear(64, 64) for _ in range(3)]
    if fault := os.environ.get("FAULT"):
        layers[0].register_forward_hook(globals()[fault])
    return torch.nn.Sequential(*layers), torch.randn(batch_size, 64)

def plant_nans(module, inputs, output):
    return output * torch.nan

def fail_while_tensors_are_tracked(*_):
    if "Tracker" in str(torch.utils._python_dispatch._get_current_dispatch_mode()):
        raise NotImplementedError("no rule for this mode")
"""


def run_script(script, *arguments, **variables):
    Path("one-rank.sh").write_text(script)
    return subprocess.run(
        ["bash", "one-rank.sh", "--steps", "3", *arguments],
        env=os.environ | {"PYTHON": sys.executable, "HF_HUB_OFFLINE": "1", **variables},
        capture_output=True,
        text=True,
        check=False,
    )


def set_quiet_step_times():
    document = json.loads(Path("one-rank.json").read_text())
    for run, layers in zip(document["runs"], (2, 4), strict=True):
        assert (run["layers"], len(run["step_times_s"])) == (layers, 3)
        run["step_times_s"] = [0.01 * (1 + layers)]  # so that the machine's load decides nothing
        run["collective_copies_s"] = 0.0
    Path("one-rank.json").write_text(json.dumps(document))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def module_plan():
    Path("net.py").write_text(MODULE)
    scope = {}
    exec(MODULE, scope)
    capture(scope["build"], device="cpu").save("net.json")
    return Plan.from_mapping(
        {
            "model": {"file": "net.json"},
            "batch": {"global": 64, "micro": 4},
            "training": {"precision": "fp32", "framework": "torch"},
            "cluster": CLUSTER,
        }
    )


def needs(package):
    return pytest.mark.skipif(not find_spec(package), reason=f"needs {package}")


def dense_plan(library, **parallelism):
    return {
        "model": {**DEBUG_MODEL, "sequence_length": 32},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"recompute": "none", **parallelism},
        "training": {"library": library, "precision": "fp32"},
        "cluster": CLUSTER,
    }


@pytest.mark.parametrize(
    ("package", "tables"),
    [
        pytest.param(package, tables, marks=needs(package), id=package)
        for package, tables in (
            ("accelerate", MOE_PLAN),
            ("torchtitan", dense_plan("torchtitan", tensor=2)),
        )
    ],
)
def test_library_job_measures_the_plans_traffic_and_calibrates_it(package, tables):
    plan = Plan.from_mapping(tables)

    process = run_script(export_one_rank(plan))

    assert process.returncode == 0, process.stderr
    assert package in json.loads(Path("one-rank.json").read_text())["environment"]
    set_quiet_step_times()
    calibration = calibrate([(plan, "one-rank.json")])
    calibration.save("site.toml")
    assert calibration.notes == ()  # no collective differs
    assert calibration.runs[0].after_s == pytest.approx(
        0.01 * (1 + tables["model"]["layers"]), rel=0.01
    )
    measured = read_measurement("one-rank.json", resolve_plan(plan)).allocated_bytes
    calibrated = simulate(plan.replace({"cluster.profile": "site.toml"}))
    assert calibrated.memory.allocated == pytest.approx(measured, rel=1e-3)
    assert simulate(plan).memory.allocated == pytest.approx(measured, rel=0.2)


@needs("torchtitan")
def test_compiled_torchtitan_job_calibrates_its_time_and_checks_its_traffic():
    plan = Plan.from_mapping(dense_plan("torchtitan-compiled", tensor=2))

    process = run_script(export_one_rank(plan))

    assert process.returncode == 0, process.stderr
    set_quiet_step_times()
    calibration = calibrate([(plan, "one-rank.json")])
    (note,) = calibration.notes
    assert "compiled code can be measured only on a GPU" in note
    assert calibration.runs[0].after_s == pytest.approx(calibration.runs[0].measured_s, rel=0.01)


@needs("accelerate")
def test_job_with_varying_lengths_keeps_the_worst_case_peak():
    sizes = {"hidden": 64, "heads": 8, "kv_heads": 8, "head_dim": 8, "feed_forward": 256}
    model = {"name": "gemma2-9b", "layers": 4, "vocabulary": 512, "sequence_length": 256, **sizes}
    batch = {"global": 16, "micro": 2, "mean_length": 60, "padding": "longest"}
    plan = Plan.from_mapping(MOE_PLAN | {"model": model, "batch": batch})

    process = run_script(export_one_rank(plan))

    assert process.returncode == 0, process.stderr
    calibrate([(plan, "one-rank.json")]).save("site.toml")
    assert "transient_scale" in Path("site.toml").read_text()
    calibrated = simulate(plan.replace({"cluster.profile": "site.toml"}))
    # At full length the job holds 6 % less than predicted; a random step would hold about half.
    assert calibrated.memory.allocated == pytest.approx(simulate(plan).memory.allocated, rel=0.1)


@needs("accelerate")
@needs_transformers_tp
def test_deep_job_with_a_sharded_embedding_stays_finite():
    # With tokens of other ranks' shards, this job has NaNs after its first step.
    sizes = {"hidden": 256, "heads": 8, "kv_heads": 8, "head_dim": 32, "feed_forward": 256}
    model = {"name": "gemma3-4b", "layers": 12, "vocabulary": 512, "sequence_length": 32, **sizes}
    plan = Plan.from_mapping(
        MOE_PLAN | {"model": model}, {"parallelism.tensor": 8, "batch.global": 2}
    )

    process = run_script(export_one_rank(plan))

    assert process.returncode == 0, process.stderr
    assert json.loads(Path("one-rank.json").read_text())["runs"][0]["has_finite_weights"]


def test_missing_library_is_named_before_any_work():
    script = export_one_rank(Plan.from_mapping(dense_plan("megatron-lm")))

    process = run_script(script)

    assert process.returncode == 2
    assert all(name in process.stderr for name in ("pretrain_gpt.py", "Transformer Engine"))
    assert not Path("one-rank-logs").exists()


@needs("deepspeed")
def test_zero3_job_measures_whole_steps_although_each_sub_group_calls_the_optimizer():
    tables = dense_plan("deepspeed", zero=3)
    plan = Plan.from_mapping(tables).replace({"model.layers": 2, "synchronization.bucket": "2 MB"})
    script = export_one_rank(plan).replace('"stage": 3,', '"stage": 3, "sub_group_size": 60000,')

    process = run_script(script)

    assert "sub_group_size" in script
    assert process.returncode == 0, process.stderr
    (run,) = json.loads(Path("one-rank.json").read_text())["runs"]
    reductions = [row for row in run["collectives"] if row["op"] == "reduce-scatter"]
    reduced_bytes = sum(row["bytes"] * row["calls"] for row in reductions)
    assert reduced_bytes == 2 * 4 * plan.build_model().parameters  # two micro-batches in fp32
    assert {row["group_size"] for row in reductions} == {8}


def test_own_module_runs_under_ddp_with_the_plans_traffic_and_memory(module_plan):
    process = run_script(export_one_rank(module_plan, module="net.py:build"), "--out", "m.json")

    assert process.returncode == 0, process.stderr
    measurement = read_measurement("m.json", resolve_plan(module_plan))
    assert measurement.notes == ()
    predicted = simulate(module_plan).memory.allocated
    assert measurement.allocated_bytes == pytest.approx(predicted, rel=0.05)


def test_failing_program_shows_its_error_and_writes_nothing(module_plan):
    process = run_script(export_one_rank(module_plan, module="net.py:build"), BREAK="1")

    assert process.returncode == 1
    assert "ValueError: no such layer (see one-rank-logs/train.log)" in process.stderr
    assert "Traceback" in Path("one-rank-logs/train.log").read_text()
    assert not Path("one-rank.json").exists()


def test_job_whose_last_observation_fails_still_calibrates(module_plan):
    script = export_one_rank(module_plan, module="net.py:build")

    process = run_script(script, FAULT="fail_while_tensors_are_tracked")

    assert process.returncode == 0, process.stderr
    calibration = calibrate([(module_plan, "one-rank.json")])
    for text in (process.stderr, calibration.notes[0]):
        assert "measuring the memory of the run failed" in text
        assert "no rule for this mode" in text
    assert "fail_while_tensors_are_tracked" in Path("one-rank-logs/train.log").read_text()
    assert calibration.parameters
    assert "transient_scale" not in calibration.profile


def test_job_with_nans_is_refused_by_the_job_and_by_calibration(module_plan):
    process = run_script(export_one_rank(module_plan, module="net.py:build"), FAULT="plant_nans")

    assert process.returncode == 1
    assert "the weights of the run are not finite" in process.stderr
    with pytest.raises(PlanError, match="the weights of the run are not finite"):
        calibrate([(module_plan, "one-rank.json")])
