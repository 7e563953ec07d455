"""The manual's commands for one GPU work as written, and calibration improves a prediction.

These tests compare times, so nothing else may use the GPU meanwhile.
"""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

import rehearsal
from rehearsal.calibration.nccl_tests.cluster_inference import match_catalogue_device

pytestmark = pytest.mark.gpu

EXAMPLE = "llama-480m-validation"
TRAINER_JOB = {
    "model": {"name": "llama3.2-1b", "sequence_length": 2048},
    "batch": {"global": 16, "micro": 2},
    "parallelism": {"zero": 3},
    "training": {"library": "hf-fsdp"},
    "cluster": {"gpus_per_node": 8},
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def gpu():
    name = match_catalogue_device(torch.cuda.get_device_name())
    return name or pytest.skip("this GPU is not in the catalogue")


def run_module(command_line):
    command = [sys.executable, "-m", *command_line.split()]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    sys.stdout.write(output)
    return output


def simulate(arguments):
    return run_module(f"rehearsal {arguments}")


def test_calibration_times_kernels_without_their_launches(gpu):
    simulate("calibrate --device cuda --quick --format bf16")

    profile = tomllib.loads(Path("machine.toml").read_text())
    assert profile["device"]["name"] == gpu
    assert profile["parameters"]["software.host_launch"] > 0
    # A backward call takes the host a hundred times as long as a small GEMM takes the GPU.
    slowdowns = profile["kernels"]["bf16"]["slowdowns"]
    for direction in ("forward", "input", "weight"):
        assert max(slowdowns[f"product {direction}"]) < 5


def test_validated_sweep_calibrates_a_profile(gpu):
    simulate(f"init {EXAMPLE}")
    sweep = "--over gpus=1,2,4,8 --over parallelism=data,fsdp,tensor,pipeline"

    simulate(f"validate {EXAMPLE}.toml --device cuda --set device={gpu} {sweep} --plot scaling.svg")
    simulate(f"calibrate --from-run {EXAMPLE}.toml validation.json")

    assert Path("scaling.svg").exists()
    assert tomllib.loads(Path("site.toml").read_text())["calibration"]["runs"]


def test_one_rank_job_measures_kernels_and_calibrates_a_profile(gpu):
    pytest.importorskip("accelerate")
    Path("plan.toml").write_text(rehearsal.Plan.from_mapping(TRAINER_JOB, {"device": gpu}).dump())
    Path("one-rank.sh").write_text(simulate("export plan.toml --one-rank"))

    subprocess.run(["env", f"PYTHON={sys.executable}", "bash", "one-rank.sh"], check=True)
    report = simulate("calibrate --from-run plan.toml one-rank.json")

    assert "kernels are missing" not in report
    assert json.loads(Path("one-rank.json").read_text())
    assert tomllib.loads(Path("site.toml").read_text())["calibration"]["runs"]


def test_suite_calibrates_and_runs_a_layout_and_steps():
    run_module("rehearsal.calibration.gpu_suite results --budget 20")

    results = tomllib.loads(Path("results/results.toml").read_text())
    assert results["failed"] == []
    assert results["splits"]
    assert results["steps"]
