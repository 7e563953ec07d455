"""Exports satisfy the checks that libraries make when a job starts, or name the key that cannot.

`against_libraries.py` and `against_verl.py` run the libraries' own checks.
"""

import json
import re

import pytest

from rehearsal import PlanError, export_plan, simulate
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import size_generators
from tests.simulator.interop.exporting.helpers import job_settings, make_plan
from tests.simulator.interop.exporting.verl_jobs import make_rl_plan
from tests.simulator.interop.importing.helpers import import_files

SMALL_GPUS = {
    "model.name": "llama3.2-3b",
    "model.lora_rank": 32,
    "batch.global": 16,
    "batch.micro": 1,
    "rollout.prompts": 8,
    "rollout.samples_per_prompt": 8,
    "rollout.prompt_length": 200,
    "rollout.response_length": 400,
    "rollout.max_response_length": 1024,
    "cluster.device": "rtx-4090",
    "cluster.nodes": 1,
    "cluster.gpus_per_node": 2,
}
GRAPHS = {"training.cuda_graph_modules": ["attention", "router"]}
SELECTIVE = {"parallelism.recompute": "selective"}
OVERLAP = {"parallelism.expert": 2, "parallelism.overlap_passes": True}
UNSUPPORTED_LAYOUTS = [
    ("megatron-lm", "recompute", GRAPHS | {"parallelism.recompute": "full"}),
    ("megatron-lm", "recompute", GRAPHS | SELECTIVE | {"parallelism.recompute_modules": ["moe"]}),
    ("megatron-lm", "overlap_passes", OVERLAP | {"training.moe_dispatcher": "allgather"}),
    (
        "megatron-lm",
        "recompute_modules",
        SELECTIVE | {"parallelism.recompute_modules": ["moe_act"], "training.grouped_gemm": "loop"},
    ),
    ("torchtitan", "pipeline", {"parallelism.pipeline": 2, "training.precision": "fp8"}),
    (
        "torchtitan-compiled",
        "tensor",
        {"parallelism.tensor": 2, "training.precision": "mxfp8", "cluster.device": "b200"},
    ),
    ("torchtitan-0.4", "context", {"parallelism.context": 2, "model.sequence_length": 1152}),
]
MEGATRON_REMEDIES = [
    ({"training.grouped_gemm": "loop"}, "--no-moe-grouped-gemm"),
    ({"cluster.device": "v100", "training.precision": "fp16"}, "--no-moe-grouped-gemm"),
    ({"model.name": "gpt-oss-20b"}, "--no-bias-dropout-fusion"),
    (GRAPHS | {"training.expandable_segments": True}, "export NCCL_GRAPH_REGISTER=0"),
]


def make_small_plan(library, changes):
    return make_plan(library, {"name": "mixtral-8x7b", "layers": 2}, nodes=1).replace(changes)


def read_overrides(plan):
    """Return the integer overrides of a verl script by the last part of their names."""
    pairs = re.findall(r"\.(\w+)=(\d+)$", export_plan(plan), re.MULTILINE)
    return {name: int(value) for name, value in pairs}


def list_refused_keys(plan, to=None):
    with pytest.raises(PlanError) as error:
        export_plan(plan, to)
    return [issue.key for issue in error.value.faults]


def test_vllm_gets_the_length_of_the_job_and_not_the_models_context():
    plan = make_rl_plan(SMALL_GPUS)
    options = read_overrides(plan)
    assert simulate(plan).fits
    assert options["max_model_len"] == options["max_prompt_length"] + 1024


def test_vllms_length_stays_within_a_small_cache():
    lengths = {"rollout.prompt_length": 17_000, "rollout.tensor": 1}
    plan = make_rl_plan(SMALL_GPUS | lengths | {"rollout.memory_fraction": 0.45})
    length = read_overrides(plan)["max_model_len"]
    assert size_generators(resolve_plan(plan)).fits
    assert size_generators(resolve_plan(plan.replace({"rollout.max_context_length": length}))).fits


def test_vllms_length_stays_within_the_context_of_the_checkpoint(tmp_path):
    config = build_config("llama3.2-1b") | {"max_position_embeddings": 1500}
    (path := tmp_path / "config.json").write_text(json.dumps(config))
    plan = make_rl_plan(SMALL_GPUS | {"model.name": None, "model.file": str(path)})
    assert read_overrides(plan)["max_model_len"] == 1500
    key = "rollout.max_response_length"
    assert list_refused_keys(plan.replace({key: 1400})) == [key]


def test_verls_limits_agree_with_each_other():
    changes = {"training.objective": "ppo", "batch.max_tokens": 400, "model.layers": 2}
    options = read_overrides(make_rl_plan(changes | {"rollout.max_batched_tokens": 128}))
    assert options["max_model_len"] == options["ppo_infer_max_token_len_per_gpu"] == 400
    assert options["max_num_seqs"] == 128


def test_verls_experimental_trainers_have_no_critic():
    changes = {"training.objective": "ppo", "rollout.gpus": 4, "rollout.max_staleness": 1}
    assert list_refused_keys(make_rl_plan(changes)) == ["training.objective"]


@pytest.mark.parametrize(("library", "key", "changes"), UNSUPPORTED_LAYOUTS)
def test_the_record_excludes_layouts_that_do_not_start(library, key, changes):
    issues = check_library_support(make_small_plan(library, changes))
    assert [issue.key for issue in issues] == [f"parallelism.{key}"]


@pytest.mark.parametrize(("changes", "line"), MEGATRON_REMEDIES)
def test_megatron_gets_the_option_that_it_requires(changes, line):
    script = export_plan(make_small_plan("megatron-lm", changes))
    assert line in map(str.strip, script.splitlines())


@pytest.mark.parametrize(
    ("library", "key", "changes"),
    [
        (
            "megatron-lm",
            "model.capacity_factor",
            {
                "parallelism.expert": 8,
                "training.moe_dispatcher": "deepep",
                "model.capacity_factor": 1,
            },
        ),
        (
            "deepspeed",
            "training.gradient_precision",
            {
                "parallelism.zero": 0,
                "training.precision": "fp16",
                "training.gradient_precision": "fp32",
            },
        ),
        ("hf-fsdp", "parallelism.tensor", {"model.name": "llama3-8b", "parallelism.tensor": 2}),
        (
            "hf-fsdp",
            "parallelism.context",
            {"parallelism.context": 2, "training.attention_kernel": "flash-2"},
        ),
    ],
)
def test_export_refuses_what_does_not_start(library, key, changes):
    assert list_refused_keys(make_small_plan(library, changes)) == [key]


def test_deepspeed_derives_the_global_batch_under_tp(tmp_path):
    plan = make_small_plan("deepspeed", {"model.name": "llama3-8b", "parallelism.tensor": 2})
    text = export_plan(plan)
    assert "train_batch_size" not in json.loads(text)
    assert import_files(tmp_path, {"job.json": text}).plan.batch.global_ == plan.batch.global_


def test_torchtitan_gets_hybridep_and_equal_loss_chunks():
    changes = {"parallelism.expert": 8, "training.moe_dispatcher": "hybridep"}
    plan = make_small_plan("torchtitan-0.4", changes | {"model.sequence_length": 4100})
    job = job_settings(export_plan(plan))
    assert (job["token_dispatcher"], job["loss_chunks"]) == ("HybridEPTokenDispatcher", 10)
