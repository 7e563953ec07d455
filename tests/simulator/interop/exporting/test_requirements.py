"""A one-rank job names all the software that it lacks, and accepts unusual installations."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from rehearsal import export_plan
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.one_rank.requirements import check_requirements
from rehearsal.simulator.interop.exporting.exporter import create_job
from rehearsal.simulator.interop.exporting.requirements import list_requirements
from tests.simulator.interop.exporting.helpers import make_plan

TORCHTITAN_0_4 = {
    "torchtitan/distributed/activation_remat.py": "",
    "torchtitan/models/deepseek_v3/mtp.py": "get_mtp_token_counts",
}


def requirements_of(library, changes=()):
    plan = make_plan(library, {"name": "llama3-8b", "layers": 2}).replace(dict(changes))
    return json.loads(json.dumps(list_requirements(create_job(plan))))


@pytest.fixture
def find_unmet(tmp_path, monkeypatch):
    """Return a function that checks requirements on a machine with only the given files."""

    def find(requirements, files, **variables):
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
        with monkeypatch.context() as machine:
            machine.chdir(tmp_path)
            machine.setattr("os.environ", {"PATH": str(tmp_path / "bin"), **variables})
            machine.setattr(sys, "path", [str(Path.cwd())])
            for name in ("torch", "torchtitan", "triton", "megatron", "pybind11"):
                machine.delitem(sys.modules, name, raising=False)
            try:
                check_requirements(requirements)
            except UnrunnableError as error:
                return [line.partition(":")[0].strip() for line in str(error).splitlines()[1:]]
        return []

    return find


@pytest.mark.parametrize(
    ("library", "changes", "added"),
    [
        ("hf-fsdp", {"model.lora_rank": 8, "model.quantization": "nf4"}, {"peft", "bitsandbytes"}),
        ("hf-fsdp", {"model.kernels": "liger"}, {"liger-kernel", "triton", "a C compiler"}),
        ("hf-fsdp", {"training.optimizer": "adam-4bit"}, {"torchao"}),
        ("hf-fsdp", {"training.attention_kernel": "flash-2"}, {"FlashAttention 2"}),
        ("hf-fsdp", {"parallelism.tensor": 2}, {"transformers 5.27"}),
        (
            "hf-fsdp",
            {"training.library": "deepspeed"},
            {"deepspeed", "ninja", "a C++ compiler", "nvcc or hipcc"},
        ),
        ("torchtitan", {"training.precision": "fp8"}, {"torchao"}),
        ("torchtitan-0.4", {"cluster.device": "b200"}, {"FlashAttention 4"}),
        ("nemo", {"training.optimizer": "muon"}, {"emerging-optimizers"}),
    ],
)
def test_a_setting_adds_the_software_that_it_uses(library, changes, added):
    before, after = ({row["name"] for row in requirements_of(library, c)} for c in ({}, changes))

    assert after - before == added


def test_one_message_names_everything_that_megatron_lacks(find_unmet):
    assert find_unmet(requirements_of("nemo"), {"transformer_engine/pytorch/notes.txt": ""}) == [
        *("pretrain_gpt.py", "Transformer Engine", "Apex", "triton", "a C compiler", "make"),
        *("a C++ compiler", "python3-config", "pybind11"),
    ]


@pytest.mark.parametrize(("python", "num_unmet"), [(">=3.10,<4", 0), (">=3.99", 1)])
def test_megatron_checkout_with_built_helpers_needs_only_its_python(python, num_unmet, find_unmet):
    names = (
        *("pretrain_gpt.py", "megatron/core/datasets/helpers_cpp.so", "triton.py", "bin/make"),
        *("transformer_engine/__init__.py", "transformer_engine/pytorch.py", "bin/ccache"),
    )
    files = dict.fromkeys(names, "raise SystemExit('imported')")
    files["pyproject.toml"] = f'project.requires-python = "{python}"'
    requirements = requirements_of("nemo", {"training.fused_accumulation": False})

    assert len(find_unmet(requirements, files, CC="ccache gcc")) == num_unmet


@pytest.mark.parametrize(
    ("version", "source", "unmet"),
    [
        ("2.9.1", "", ["torch 2.15"]),
        ("2.15.0a0+b558c98.nv26.11", "", []),
        ("2.14.0.dev20260901", "analyze_pipeline_activation_liveness", []),
    ],
)
def test_torch_is_recognized_by_its_version_or_its_source(version, source, unmet, find_unmet):
    files = (
        dict.fromkeys(("triton.py", "bin/gcc"), "")
        | TORCHTITAN_0_4
        | {
            "torch-0.dist-info/METADATA": f"Name: torch\nVersion: {version}\n",
            "torch/distributed/pipelining.py": source,
        }
    )

    assert find_unmet(requirements_of("torchtitan-0.4"), files) == [*unmet, "FlashAttention 3"]
    assert find_unmet(requirements_of("torchtitan"), files) == ["torchtitan 0.2.2"]


def installed_as(version):
    return {"torchtitan-0.dist-info/METADATA": f"Name: torchtitan\nVersion: {version}\n"}


@pytest.mark.parametrize(
    ("files", "is_met"),
    [
        ({}, True),
        (installed_as("0.4.0"), True),
        (installed_as("0.4.1.dev20261201"), True),
        (installed_as("0.5.0"), False),
        (installed_as("0.40.0"), False),
        ({"torchtitan/models/deepseek_v3/mtp.py": ""}, False),  # a checkout of 0.5
    ],
)
def test_one_rank_job_notices_another_torchtitan(files, is_met, find_unmet):
    unmet = find_unmet(requirements_of("torchtitan-0.4"), TORCHTITAN_0_4 | files)

    assert unmet.count("torchtitan 0.4") == (not is_met)


@pytest.mark.parametrize(
    ("library", "release", "other"),
    [("torchtitan-0.4", "0.4.0", "0.5.0"), ("torchtitan", "0.2.2", "0.4.0")],
)
def test_export_stops_with_one_line_under_another_torchtitan(library, release, other, tmp_path):
    text = export_plan(make_plan(library, {"name": "llama3-8b"}, nodes=1))
    (tmp_path / "job").write_text(text)
    (tmp_path / "torch.py").write_text("raise SystemExit('started')")
    (tmp_path / "torchrun").write_text("#!/bin/sh\necho started >&2; exit 1")
    (tmp_path / "torchrun").chmod(0o755)
    variables = {"PYTHON": sys.executable, "PYTHONPATH": str(tmp_path), "CONFIG_FILE": "unread"}
    variables["PATH"] = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"

    def run_under(version):
        for name, metadata in installed_as(version).items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(metadata)
        command = ["bash" if text.startswith("#!/bin/bash") else sys.executable, tmp_path / "job"]
        process = subprocess.run(
            command, env=variables, capture_output=True, text=True, check=False
        )
        assert process.returncode == 1
        return process.stderr.splitlines()

    (line,) = run_under(other)
    assert line.endswith(f"found {other}: pip install torchtitan=={release}")
    assert run_under(release) == ["started"]
