"""Exported files pass the validators of their target training libraries.

`make test-export` installs the libraries and runs this file, which pytest does not
collect by itself. One process can import only one torchtitan, so the tests with `0.4` in their
names run in a second one.
"""

import json
import math
import shlex
from functools import cache

import pytest
import torch
from transformers import AutoConfig

from rehearsal import export_plan, search
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from tests.simulator.interop.exporting import validators
from tests.simulator.interop.exporting.helpers import (
    MOE_SOFTWARE,
    has_default_export,
    load_script,
    make_moe_plan,
    make_plan,
    random_supported_plans,
)
from tests.simulator.interop.exporting.test_start_up_checks import (
    MEGATRON_REMEDIES,
    make_small_plan,
)
from tests.simulator.interop.exporting.torchtitan_on_cpu import train_recipe

pytestmark = pytest.mark.filterwarnings("ignore")  # about missing GPU libraries
NUM_RANDOM_PLANS = 60
SEARCH_BUDGET_SECONDS = 4  # the best plan of a short search must launch too
SEARCH_JOBS = (
    ({"name": "llama3-8b", "layers": 8, "sequence_length": 2048}, 2),
    ({"name": "llama3-70b"}, 8),
    ({"name": "deepseek-v2-lite"}, 4),
    ({"name": "llama3-8b", "sequence_length": 65536}, 4),
)
MEGATRON_LIBRARIES = ("megatron-lm", "megatron-bridge", "nemo-performance")
LIBRARY_CHECKS = [
    *((library, validators.check_megatron_lm) for library in MEGATRON_LIBRARIES),
    ("torchtitan", validators.check_torchtitan),
    ("torchtitan-compiled", validators.check_torchtitan),
    ("torchtitan-0.4", validators.check_torchtitan_recipe),
    ("deepspeed", validators.check_deepspeed),
    ("hf-ddp", validators.check_accelerate),
    ("hf-fsdp", validators.check_accelerate),
    ("fsdp", validators.check_accelerate),
]


@pytest.mark.parametrize(("library", "check"), LIBRARY_CHECKS)
def test_random_supported_layouts_pass_library_validation(library, check, tmp_path):
    for plan in filter(has_default_export, random_supported_plans(library, NUM_RANDOM_PLANS)):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        check(plan, text, tmp_path)


@pytest.mark.parametrize("library", ["hf-ddp", "hf-fsdp"])
def test_random_transformers_scripts_pass_accelerate_validation(library, tmp_path):
    for plan in random_supported_plans(library, NUM_RANDOM_PLANS):
        validators.check_transformers_script(plan, export_plan(plan, "transformers"), tmp_path)


def test_fine_tuning_arguments_pass_the_parser_of_trl(tmp_path):
    model = {"name": "qwen3-30b-a3b", "lora_rank": 8, "quantization": "nf4", "kernels": "liger"}
    training = {"attention_kernel": "flash-2", "grouped_gemm": "loop", "offload_activations": True}
    plan = make_plan("hf-fsdp", model, training=training)

    validators.check_accelerate(plan, export_plan(plan), tmp_path)


TRAINER_CHANGES = [
    {"training.optimizer": "adam-8bit"},
    {"training.optimizer": "adafactor", "training.offload": True},
    {"training.offload_activations": True},
    {"model.num_labels": 3, "model.lora_rank": 8},
    {"model.task": "token-classification", "model.lora_rank": 8},
    {"training.objective": "dpo", "training.reference_model": "precomputed"},
    {"training.objective": "dpo", "model.lora_rank": 8, "training.offload_activations": True},
    {"cluster.nodes": 1, "cluster.gpus_per_node": 1, "training.offload": True},
]


@pytest.mark.parametrize("changes", TRAINER_CHANGES, ids=str)
def test_uncommon_trainer_options_pass_the_parsers_of_accelerate(changes, tmp_path):
    plan = make_plan("hf-fsdp", "llama3-8b").replace(changes)

    validators.check_accelerate(plan, export_plan(plan), tmp_path)


@pytest.mark.parametrize("changes", TRAINER_CHANGES, ids=str)
def test_uncommon_trainer_options_pass_the_parsers_of_deepspeed(changes, tmp_path):
    plan = make_plan("deepspeed", "llama3-8b", parallelism={"zero": 3}).replace(changes)
    text = export_plan(plan)
    (command,) = (line for line in json.loads(text)["_comment"] if "--deepspeed THIS_FILE" in line)

    validators.check_deepspeed(plan, text, tmp_path)
    validators.check_trl_arguments(plan, shlex.split(command.partition(" train.py")[2]))


@pytest.mark.parametrize(
    ("model", "parallelism"),
    [
        *(({"name": name}, {}) for name in ("llama3.2-1b", "qwen2.5-7b", "mistral-7b-v0.1")),
        *(({"name": name}, {"expert": 8}) for name in ("qwen3-30b-a3b", "gpt-oss-20b")),
        ({"name": "mixtral-8x7b", "shared_experts": 1, "dense_layers": 1}, {}),
        ({"name": "deepseek-v3", "mtp_layers": 1}, {"context": 2, "context_method": "ulysses"}),
        ({"name": "llama3-8b", "lora_rank": 8, "lora_targets": "qkv"}, {}),
    ],
    ids=lambda value: f"torchtitan-0.4-{value.get('name', '')}",
)
def test_recipe_builds_a_model_with_the_predicted_parameters(model, parallelism):
    plan = make_plan("torchtitan-0.4", model | {"layers": 4}, parallelism=parallelism)
    config = load_script(export_plan(plan)).recipe()

    with torch.device("meta"):
        parameters = list(config.model.build().parameters())

    count = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
    assert count == plan.build_model().parameters


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"experts": 4, "top_k": 2, "shared_experts": 1},
        {"tied_embeddings": True, "lora_rank": 4},
    ],
    ids=["0.4-dense", "0.4-moe", "0.4-lora"],
)
def test_recipe_trains_in_the_trainer_of_torchtitan(changes, tmp_path):
    model = {"family": "llama", "layers": 2, "hidden": 64, "heads": 4, "feed_forward": 64}
    plan = make_plan(
        "torchtitan-0.4",
        model | {"vocabulary": 64, "sequence_length": 128} | changes,
        batch={"global": 4, "micro": 2},
        training={"precision": "fp32"},
        cluster={"nodes": 1, "gpus_per_node": 1},
        run={"steps": 2},
    )

    losses = train_recipe(export_plan(plan), tmp_path)

    assert losses == pytest.approx([math.log(64)] * 2, rel=0.2)  # the tokens are random


@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": "bert-large"}},
        {"model": {"name": "gpt-oss-20b"}, "parallelism": {"expert": 8}},
        {"model": {"name": "gpt-oss-20b", "layers": 5}},
        {"training": {"precision": "fp16", "gradient_precision": "fp32"}},
        {"training": {"precision": "fp32", "optimizer": "sgd"}},
        {"training": {"precision": "fp8", "amax_reduction_group": "stage"}},
        {"training": {"precision": "fp8", "fused_accumulation": False}},
        {"training": {"optimizer": "muon"}},
        {"training": {"offload": True}},
        {"training": {"optimizer": "adam-bf16"}},
        {"training": {"precision_aware_optimizer": True}},
        {"training": {"cuda_graph": True}},
        {"parallelism": {"pipeline": 4, "stages": [0, 16, 16, 0]}},
        {"model": {"name": "mixtral-8x7b", "top_k": 1, "capacity_factor": 1.25}},
        {
            "model": {"name": "deepseek-v3"},
            "parallelism": {"expert": 32, "expert_neighbours": 8, "expert_nodes": 2},
        },
    ],
)
def test_uncommon_exported_options_pass_megatron_lm_argument_validation(tables, tmp_path):
    plan = make_plan("nemo", **tables)

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


@pytest.mark.parametrize("model_type", ["mistral", "qwen2", "qwen3", "qwen2_moe", "glm4_moe"])
def test_hugging_face_models_pass_megatron_validation(model_type, tmp_path):
    path = tmp_path / "config.json"
    AutoConfig.for_model(model_type).to_json_file(path, use_diff=False)
    plan = make_plan("nemo", {"file": str(path), "sequence_length": 8192})

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


@pytest.mark.parametrize("changes", [changes for changes, _ in MEGATRON_REMEDIES], ids=str)
def test_megatron_accepts_the_options_that_it_requires(changes, tmp_path):
    plan = make_small_plan("megatron-lm", changes)

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


@pytest.mark.parametrize("dispatcher", ["deepep", "hybridep"], ids="0.4-{}".format)
def test_recipe_replaces_the_token_dispatcher(dispatcher):
    changes = {"parallelism.expert": 8, "training.moe_dispatcher": dispatcher}
    script = load_script(export_plan(make_small_plan("torchtitan-0.4", changes)))

    config = script.recipe().model.layers[0].feed_forward.routed_experts.token_dispatcher

    assert type(config).__qualname__.lower().startswith(dispatcher)


@cache
def top_search_plans(library):
    """Return the three best plans that a search finds per `SEARCH_JOBS` job for a library."""
    plans = []
    for model, num_nodes in SEARCH_JOBS:
        base_plan = make_plan(library, model, num_nodes).replace({"batch.micro": None})
        plans += [
            candidate.plan
            for candidate in search(base_plan, budget=SEARCH_BUDGET_SECONDS).ranked[:3]
        ]
    return plans


@pytest.mark.parametrize(("library", "check"), LIBRARY_CHECKS)
def test_top_search_results_pass_library_validation(library, check, tmp_path):
    assert top_search_plans(library)
    for plan in filter(has_default_export, top_search_plans(library)):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        assert check_library_support(plan) == []
        check(plan, text, tmp_path)


@pytest.mark.parametrize(("library", "changes"), MOE_SOFTWARE)
def test_moe_software_passes_library_validation(library, changes, tmp_path):
    plan = make_moe_plan(library, changes)
    check = validators.check_torchtitan if library == "torchtitan" else validators.check_megatron_lm
    check(plan, export_plan(plan), tmp_path)
