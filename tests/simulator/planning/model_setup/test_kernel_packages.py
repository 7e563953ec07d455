"""Every way of asking names the optional packages whose kernels a prediction assumes."""

import json
import subprocess

import pytest

import rehearsal
from rehearsal import Plan, export_plan, simulate
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.simulator.interop.exporting.exporter import create_job
from rehearsal.simulator.interop.exporting.one_rank import build_full_depth_job
from rehearsal.simulator.interop.exporting.requirements import list_requirements
from rehearsal.simulator.prediction.resolve import resolve_plan

PLAN = Plan.from_mapping(
    {
        "model": {"name": "qwen3.5-0.8b", "sequence_length": 512},
        "batch": {"global": 7, "micro": 7},
        "parallelism": {"recompute": "none"},
        "training": {"library": "hf-ddp-5"},
        "cluster": {"device": "rtx-5090", "gpus_per_node": 1},
    }
)
PACKAGES = ("flash-linear-attention", "causal-conv1d")
NEEDS = "flash-linear-attention and causal-conv1d must be installed"


def flatten(text):
    return " ".join(text.split())


def test_report_names_the_packages_on_the_screen():
    result = simulate(PLAN, engine="analytical")
    assert f"needs {NEEDS}; otherwise" in flatten(result.text())
    assert result.required_packages == PACKAGES
    assert result.to_json()["required_packages"] == list(PACKAGES)


@pytest.mark.parametrize(
    ("changes", "packages"),
    [
        ({"training.library": "deepspeed"}, PACKAGES),
        ({"training.library": "hf-fsdp", "model.kernels": "compiled"}, PACKAGES),
        ({"training.library": "megatron-bridge"}, ("flash-linear-attention",)),
        ({"model.name": "qwen3-0.6b"}, ()),
        ({"cluster.device": "tpu-v5p"}, ()),
    ],
)
def test_packages_follow_from_the_layers_the_library_and_the_device(changes, packages):
    result = simulate(PLAN.replace(changes), engine="analytical")
    assert result.required_packages == packages
    assert ("\n  needs " in result.text()) == bool(packages)


def test_json_of_a_result_does_not_read_its_config_again(tmp_path):
    path = tmp_path / "config.json"
    path.write_text(json.dumps(build_config("qwen3.5-0.8b")))
    changes = {"model.name": None, "model.file": str(path), "cluster.device": "h100"}
    result = simulate(PLAN.replace(changes), engine="analytical")
    path.unlink()
    assert result.to_json()["required_packages"] == list(PACKAGES)


def test_tables_name_the_packages():
    sweep = rehearsal.scale(PLAN, {"model.name": ["qwen3-0.6b", "qwen3.5-0.8b"]})
    comparison = rehearsal.compare(PLAN, PLAN.replace({"batch.micro": 1}))
    search = rehearsal.search(PLAN)
    for table in (sweep, comparison, search):
        assert flatten(table.text()).count(NEEDS) == 1
    for table in (sweep, comparison):
        assert any(NEEDS in note for note in table.to_json()["notes"])
    assert search.to_json()["required_packages"] == list(PACKAGES)


@pytest.mark.parametrize("target", ["transformers", "accelerate"])
def test_header_of_an_export_says_how_to_install_them(target):
    header = export_plan(PLAN, target)
    assert "# Needs flash-linear-attention and causal-conv1d" in header
    assert "#   pip install flash-linear-attention\n" in header


def test_verl_script_stops_before_it_starts_the_trainer(tmp_path):
    rollout = {"prompts": 7, "samples_per_prompt": 2, "prompt_length": 64}
    rollout |= {"response_length": 64, "max_response_length": 128}
    changes = {f"rollout.{key}": value for key, value in rollout.items()}
    changes |= {"training.objective": "grpo", "training.library": "hf-fsdp", "batch.global": 14}
    python = tmp_path / "python3"
    python.write_text('#!/bin/sh\necho "$@"\nexit 1\n')
    python.chmod(0o755)

    script = export_plan(PLAN.replace(changes), "verl")
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    process = subprocess.run(
        ["bash", "-c", script], env=environment, capture_output=True, text=True, check=False
    )

    assert (process.returncode, process.stdout) == (1, "-c import fla, causal_conv1d\n")


def test_one_rank_job_requires_them_except_on_the_mock_gpu():
    on_gpu = list_requirements(create_job(PLAN, "transformers"))
    on_mock = build_full_depth_job(resolve_plan(PLAN))
    assert set(PACKAGES) <= {each["name"] for each in on_gpu}
    assert not set(PACKAGES) & {each["name"] for each in on_mock.description["requirements"]}
    assert "flash-linear-attention" not in on_mock.programs["train.py"]
