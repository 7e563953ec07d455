"""`simulate validate --library` runs real training libraries on the mock GPU."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tomlkit

from tests.paths import ROOT

pytest.importorskip("torch")

from rehearsal import Plan, calibrate, simulate, validate_in_library
from tests.library_jobs.measured_jobs import measure_job, read_jobs
from tests.simulator.memory.test_sharded_qlora import QLORA

pytestmark = pytest.mark.mock_gpu

GIB = 2**30
# Without checkpointing, ZeRO-3 keeps the 13.5 GiB of this job's experts gathered. The stored job
# 1019 is OOM in the same way with all 48 layers.
MOE_JOB = {
    "model": {"name": "qwen3-30b-a3b", "layers": 12, "sequence_length": 1024},
    "batch": {"micro": 1, "global": 8},
    "parallelism": {"zero": 3, "recompute": "none"},
    "training": {"library": "deepspeed-0.20", "tool": "hf-trainer"},
    "cluster": {"device": "l4", "gpus_per_node": 8},
}
ADAM_8_BIT_JOB = {
    "model": {"name": "llama3.2-1b", "sequence_length": 2048, "lora_rank": 16},
    "batch": {"micro": 2, "global": 8},
    "parallelism": {"zero": 2, "recompute": "full"},
    "training": {"library": "deepspeed-0.20", "tool": "axolotl", "optimizer": "adam-8bit"},
    "cluster": {"device": "l40s", "gpus_per_node": 2},
}
VALUES = """
import torch
from rehearsal.calibration.mock_gpu.values import install_values

def compute(device):
    tokens = torch.arange(12, device=device).view(3, 4)
    labels = tokens.masked_fill(tokens % 3 == 0, -100)
    is_scored = labels != -100
    weights = torch.zeros(3, 4, device=device, requires_grad=True)
    weights[is_scored].sum().backward()  # indexes by a mask in C++
    experts = (tokens.flatten() * 7 % 5).sort().values
    counts = experts.int().histc(5, 0, 4) if device == "cuda" else experts.bincount()
    results = (labels[is_scored], is_scored.sum(1).cumsum(0), counts, experts.unique())
    return [each.tolist() for each in results], weights[is_scored].shape, weights.sum().item()

expected = compute("cpu")
install_values(has_deepspeed=False)
assert compute("cuda") == expected, compute("cuda")
assert torch.empty(2**28, 2**8).shape == (2**28, 2**8)  # a table of 256 GiB on the host
"""


def run_python(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_integer_tensors_have_the_values_of_the_cpu():
    process = run_python("-c", VALUES)

    assert process.returncode == 0, process.stderr


def test_wheel_finds_an_oom_whose_result_calibrates_only_memory(tmp_path, monkeypatch):
    pytest.importorskip("deepspeed")
    monkeypatch.chdir(ROOT)
    run_python("-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path))
    (wheel,) = tmp_path.glob("*.whl")
    shutil.unpack_archive(wheel, tmp_path / "installed", "zip")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "installed"), prepend=os.pathsep)
    monkeypatch.delenv("LD_PRELOAD")  # the command must start the mock by itself
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(tomlkit.dumps(MOE_JOB))

    process = run_python("-m", "rehearsal", "validate", "plan.toml", "--library", "--json")

    assert process.returncode == 0, process.stderr
    (run,) = json.loads(process.stdout)["plans"]
    assert (run["mock"]["oom_step"], run["mock"]["predicted_fit"]) == (1, "no")
    assert abs(run["peak"]["error"]) < 0.05
    tensors = run["mock"]["largest_tensors"]
    gathered = [each["bytes"] for each in tensors if "partition_parameters" in each["source"]]
    assert sum(gathered) > 13.5 * GIB
    Path("mock.json").write_text(process.stdout)
    calibrate([("plan.toml", "mock.json")]).save("site.toml")
    before, after = (simulate("plan.toml", overrides=o) for o in ({}, {"profile": "site.toml"}))
    assert after.memory.allocated == pytest.approx(run["peak"]["measured_bytes"], rel=1e-3)
    assert after.step_time_s == before.step_time_s


@pytest.mark.parametrize(
    "changes",
    [{}, {"parallelism.fsdp_version": 1, "training.tool": "trl"}],
    ids=["fsdp2", "fsdp1-trl"],
)
def test_qlora_under_fsdp_never_has_the_whole_model_on_a_gpu(changes):
    pytest.importorskip("bitsandbytes")

    run = validate_in_library(QLORA.replace(changes))

    assert run.is_comm_as_predicted
    # FSDP1's peak is predicted 6 % too high.
    assert run.peak_memory.predicted == pytest.approx(run.peak_memory.measured, rel=0.1)
    assert run.mock.reserved.predicted == pytest.approx(run.mock.reserved.measured, rel=0.15)
    assert run.mock.reserved.measured < 3.8 * GIB  # the quantized model


@pytest.mark.parametrize("changes", [{}, {"training.tool": "trl", "parallelism.zero": 3}], ids=str)
def test_8_bit_adam_runs_under_deepspeed(changes):
    pytest.importorskip("bitsandbytes")

    run = validate_in_library(Plan.from_mapping(ADAM_8_BIT_JOB).replace(changes))

    assert run.mock.oom_step is None
    assert run.peak_memory.predicted == pytest.approx(run.peak_memory.measured, rel=0.05)


@pytest.mark.parametrize("name", [str(seed) for seed in range(1008, 1020)])
def test_stored_measurement_is_reproduced(name):
    stored = read_jobs()[name]
    if "quantization" in stored["plan"]["model"]:
        pytest.importorskip("bitsandbytes")

    job = measure_job(stored["plan"])

    assert job["allocated_bytes"] == pytest.approx(stored["allocated_bytes"], rel=0.01)
    assert job["collective_bytes"] == stored["collective_bytes"]
    assert job["oom_step"] == stored["oom_step"]
