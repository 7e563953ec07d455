"""Exported files pass the validators of their target training libraries.

`make test-export` installs the libraries and runs this file, which pytest does not
collect by itself. Megatron-LM's argument parser is not on PyPI: its checks run if a
checkout is first on the path, as with `make test-export MEGATRON_LM=DIRECTORY`.
"""

from functools import cache
from importlib.util import find_spec

import pytest
from transformers import AutoConfig

from rehearsal import export_plan, search
from rehearsal.simulator.planning.libraries import check_library_support
from tests.exporting import validators
from tests.exporting.helpers import make_plan, random_supported_plans

pytestmark = pytest.mark.filterwarnings("ignore")  # about missing GPU libraries
needs_megatron_checkout = pytest.mark.skipif(
    find_spec("megatron").submodule_search_locations is None or not find_spec("megatron.training"),
    reason="MEGATRON_LM is not set",
)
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
    *((library, validators.check_megatron_core) for library in MEGATRON_LIBRARIES),
    *(
        pytest.param(library, validators.check_megatron_lm, marks=needs_megatron_checkout)
        for library in MEGATRON_LIBRARIES
    ),
    ("torchtitan", validators.check_torchtitan),
    ("torchtitan-compiled", validators.check_torchtitan),
    ("deepspeed", validators.check_deepspeed),
    ("hf-ddp", validators.check_accelerate),
    ("hf-fsdp", validators.check_accelerate),
    ("fsdp", validators.check_accelerate),
]


@pytest.mark.parametrize(("library", "check"), LIBRARY_CHECKS)
def test_random_supported_layouts_pass_library_validation(library, check, tmp_path):
    for plan in random_supported_plans(library, NUM_RANDOM_PLANS):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        check(plan, text, tmp_path)


@needs_megatron_checkout
@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": "bert-large"}},
        {"training": {"precision": "fp16", "gradient_precision": "fp32"}},
        {"training": {"precision": "fp32", "optimizer": "sgd"}},
        {"training": {"precision": "fp8", "scale_group": "stage"}},
        {"training": {"precision": "fp8", "fused_accumulation": False}},
        {"training": {"optimizer": "muon"}},
        {"training": {"offload": True}},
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


@needs_megatron_checkout
@pytest.mark.parametrize("model_type", ["mistral", "qwen2", "qwen3", "qwen2_moe", "glm4_moe"])
def test_hugging_face_models_pass_megatron_validation(model_type, tmp_path):
    path = tmp_path / "config.json"
    AutoConfig.for_model(model_type).to_json_file(path, use_diff=False)
    plan = make_plan("nemo", {"file": str(path), "sequence_length": 8192})

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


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
    for plan in top_search_plans(library):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        assert check_library_support(plan) == []
        check(plan, text, tmp_path)
