"""Exports pass the validators of the libraries that they are for.

`make test-export` installs the libraries and runs this file, which pytest does not
collect by itself. Megatron-LM's argument parser is not on PyPI: its checks run if a
checkout is first on the path, as with `make test-export MEGATRON_LM=DIRECTORY`.
"""

from functools import cache
from importlib.util import find_spec

import pytest
from transformers import AutoConfig

from rehearsal import export_plan, search
from rehearsal.simulator.planning.libraries import unsupported
from tests.exporting import validators
from tests.exporting.jobs import plan_of, supported_plans

pytestmark = pytest.mark.filterwarnings("ignore")  # about missing GPU libraries
needs_checkout = pytest.mark.skipif(
    find_spec("megatron").submodule_search_locations is None or not find_spec("megatron.training"),
    reason="MEGATRON_LM is not set",
)
COUNT = 60
SECONDS = 4  # of a search; an early winner has to launch too
SEARCHED = (
    ({"name": "llama3-8b", "layers": 8, "sequence_length": 2048}, 2),
    ({"name": "llama3-70b"}, 8),
    ({"name": "deepseek-v2-lite"}, 4),
    ({"name": "llama3-8b", "sequence_length": 65536}, 4),
)
MEGATRON = ("megatron-lm", "megatron-bridge", "nemo-performance")
CHECKS = [
    *((library, validators.check_megatron_core) for library in MEGATRON),
    *(
        pytest.param(library, validators.check_megatron_lm, marks=needs_checkout)
        for library in MEGATRON
    ),
    ("torchtitan", validators.check_torchtitan),
    ("torchtitan-compiled", validators.check_torchtitan),
    ("deepspeed", validators.check_deepspeed),
    ("hf-ddp", validators.check_accelerate),
    ("hf-fsdp", validators.check_accelerate),
    ("fsdp", validators.check_accelerate),
]


@pytest.mark.parametrize(("library", "check"), CHECKS)
def test_random_supported_layouts(library, check, tmp_path):
    for plan in supported_plans(library, COUNT):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        check(plan, text, tmp_path)


@needs_checkout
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
def test_rare_megatron_options(tables, tmp_path):
    plan = plan_of("nemo", **tables)

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


@needs_checkout
@pytest.mark.parametrize("kind", ["mistral", "qwen2", "qwen3", "qwen2_moe", "glm4_moe"])
def test_hugging_face_models_in_megatron(kind, tmp_path):
    path = tmp_path / "config.json"
    AutoConfig.for_model(kind).to_json_file(path, use_diff=False)
    plan = plan_of("nemo", {"file": str(path), "sequence_length": 8192})

    validators.check_megatron_lm(plan, export_plan(plan), tmp_path)


@cache
def winners(library):
    """The three best layouts of each job that fits under a library."""
    plans = []
    for model, nodes in SEARCHED:
        job = plan_of(library, model, nodes).replace({"batch.micro": None})
        plans += [each.plan for each in search(job, budget=SECONDS).ranked[:3]]
    return plans


@pytest.mark.parametrize(("library", "check"), CHECKS)
def test_winners_of_a_search(library, check, tmp_path):
    assert winners(library)
    for plan in winners(library):
        text = export_plan(plan)
        print(text)  # noqa: T201 - pytest shows the last one on failure

        assert unsupported(plan) == []
        check(plan, text, tmp_path)
