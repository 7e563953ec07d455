"""`simulate validate --library` on fake tensors. The torchtitan cases need `make test-export`."""

import json
import os
from importlib import metadata
from importlib.util import find_spec

import pytest
from click.testing import CliRunner

from rehearsal import Plan, PlanError, RehearsalError, validate_in_library
from rehearsal.calibration.backend.library_validation import validation
from rehearsal.simulator.cli.run import validate
from rehearsal.simulator.errors import ExpectationFailed, MissingOptional
from tests.calibration.backend.library_validation.library_plans import (
    generate_tables,
    is_as_predicted,
)
from tests.installation.releases import needs_transformers_tp

PLAN = """
[model]
name = "llama3-8b"
layers = 1
sequence_length = 4096

[batch]
micro = 1
global = 4

[parallelism]
tensor = 2

[training]
library = "hf-fsdp"

[cluster]
device = "h100"
gpus_per_node = 8
"""


@pytest.fixture(autouse=True)
def _without_mock_gpu(monkeypatch):
    monkeypatch.setattr(validation, "find_missing_prerequisite", lambda: "cc: install gcc")


@pytest.fixture
def plan_path(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(PLAN)
    return path


def has_version(package, version):
    return find_spec(package) is not None and metadata.version(package) == version


@needs_transformers_tp
def test_command_reports_the_collectives_of_transformers(plan_path):
    world_size = os.environ.get("WORLD_SIZE")

    result = CliRunner().invoke(validate, [str(plan_path), "--library", "--json"])

    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    (run,) = report["plans"]
    counts = {(row["op"], row["axis"]): row["count"] for row in run["measured"]["ledger"]}
    assert report["ledger_equal"]
    assert (counts["all-reduce", "tensor"], counts["all-gather", "tensor"]) == (9, 1)
    assert abs(run["peak"]["error"]) < 0.01
    assert set(run["versions"]) == {"transformers", "accelerate", "torch"}
    assert run["mock"] is None
    assert run["notes"][0].endswith("the mock GPU needs cc: install gcc")
    assert os.environ.get("WORLD_SIZE") == world_size


@needs_transformers_tp
def test_a_job_that_sends_other_collectives_fails(plan_path, monkeypatch):
    def build_other_file(plan, to, **options):
        return build_file(plan.replace({"parallelism.reshard": False}), to, **options)

    build_file = validation.build_file
    monkeypatch.setattr(validation, "build_file", build_other_file)

    result = CliRunner().invoke(validate, [str(plan_path), "--library"])

    assert isinstance(result.exception, ExpectationFailed)
    (row,) = (line for line in result.stdout.splitlines() if line.endswith("  UNEQUAL"))
    assert row.startswith("all-gather data")


def test_lora_under_ddp_is_as_predicted(plan_path):
    changes = {
        "training.library": "hf-ddp",
        "parallelism.tensor": 1,
        "model.lora_rank": 16,
        "batch.global": 8,
    }

    run = validate_in_library(Plan.load(plan_path).replace(changes))

    assert is_as_predicted(run), run
    assert [row.measured.op for row in run.collectives] == ["all-reduce"]


HIGH_PEAK = pytest.mark.xfail(reason="the peak with expert TP is 7.6 % above that of torch 2.16")


@pytest.mark.skipif(not has_version("torchtitan", "0.2.2"), reason="needs torchtitan 0.2.2")
@pytest.mark.parametrize("seed", [pytest.param(3, marks=HIGH_PEAK), 4, 7, 1002])
def test_generated_torchtitan_plans_are_as_predicted(seed):
    run = validate_in_library(Plan.from_mapping(generate_tables("torchtitan", seed)))

    assert is_as_predicted(run), run


def test_expert_parallel_job_is_both_run_and_predicted_with_forced_balance(monkeypatch):
    monkeypatch.setattr(validation, "find_versions", lambda *_: {})  # CI has no torchtitan

    job = validation._export(Plan.from_mapping(generate_tables("torchtitan", 1002)))

    assert job.plan.parallelism.expert_imbalance == 1
    assert "moe_force_load_balance" in job.job.script
    assert job.changes[0].key == "parallelism.expert_imbalance"


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"training.library": "megatron-lm"}, "training.library"),
        ({"training.library": None}, "training.library"),
        ({"parallelism.context": 2}, "parallelism.context"),
        ({"training.precision": "fp16"}, "training.precision"),
        ({"training.offload": True}, "training.offload"),
        ({"model.kernels": "liger"}, "model.kernels"),
        ({"parallelism.fsdp_version": 1}, "parallelism.fsdp_version"),
        ({"training.library": "torchtitan", "model.tied_embeddings": True}, "tied_embeddings"),
        ({"training.library": "torchtitan", "model.name": "deepseek-v2-lite"}, "model.name"),
    ],
)
def test_unsupported_plans_name_their_key(plan_path, changes, key):
    plan = Plan.load(plan_path).replace(changes)

    with pytest.raises(PlanError, match=rf"(?s){key}.*--library"):
        validate_in_library(plan)


@pytest.mark.parametrize(
    "changes",
    [{"training.library": "deepspeed-0.20"}, {"training.tool": "trl"}, {"training.offload": True}],
)
def test_plans_that_need_the_mock_gpu_say_how_to_get_it(plan_path, changes):
    plan = Plan.load(plan_path).replace({"parallelism.tensor": 1, "batch.global": 8, **changes})

    with pytest.raises(PlanError, match="the mock GPU needs cc: install gcc"):
        validate_in_library(plan)


def test_a_mixed_plan_runs_on_its_smallest_gpu(plan_path):
    groups = [{"device": "h100", "nodes": 1}, {"device": "a100-40gb", "nodes": 1}]
    changes = {"cluster.groups": groups, "link": "roce-100", "tensor": 1, "batch.global": 16}
    plan = Plan.load(plan_path).replace(changes)

    exported = validation._export(plan)

    assert exported.plan.built_cluster.device.name == exported.changes[0].used == "a100-sxm4-40gb"


@pytest.mark.parametrize("installed", [None, "4.57.0"])
def test_a_missing_or_old_library_names_the_install_command(plan_path, monkeypatch, installed):
    def version(package):
        if installed is None:
            raise metadata.PackageNotFoundError(package)
        return installed

    monkeypatch.setattr(metadata, "version", version)

    with pytest.raises(MissingOptional, match=r"pip install 'transformers==5\.\*'"):
        validate_in_library(plan_path)


def test_a_failure_of_the_library_is_one_message(plan_path, monkeypatch):
    script = "raise ValueError('first\\nsecond')"
    monkeypatch.setattr(validation, "build_file", lambda *_, **__: script)
    without_tp = PLAN.replace("tensor = 2", "").replace("global = 4", "global = 8")
    plan_path.write_text(without_tp)  # as the oldest transformers has no TP

    with pytest.raises(RehearsalError, match=r"transformers failed .*ValueError: first$"):
        validate_in_library(plan_path)


@pytest.mark.parametrize("option", ["--dry-run", "--shrink", "--steps=3"])
def test_options_of_other_runs_are_rejected(plan_path, option):
    result = CliRunner().invoke(validate, [str(plan_path), "--library", option])

    assert result.exit_code == 2
    assert "has no effect with --library" in result.output


def test_tp_on_an_old_transformers_names_the_release_that_it_needs(plan_path, monkeypatch):
    releases = {"transformers": "5.0.0", "accelerate": "1.16.0"}
    monkeypatch.setattr(metadata, "version", releases.get)

    with pytest.raises(MissingOptional, match=r"TP needs.*transformers>=5\.27"):
        validate_in_library(Plan.load(plan_path))


def test_fake_tensors_say_why_they_stand_in_for_an_installed_mock_gpu(plan_path, monkeypatch):
    monkeypatch.setattr(validation, "find_missing_prerequisite", lambda: None)
    monkeypatch.setattr(validation, "find_versions", lambda *_: {})
    plan = Plan.load(plan_path).replace({"training.library": "torchtitan", "model.kv_heads": 4})

    (caveat,) = validation._export(plan).caveats

    assert "for the mock GPU, training.library: torchtitan 0.2.2 has no built-in" in caveat.text
