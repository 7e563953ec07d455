"""An export names every key that it loses, and its import restores them."""

import json

import pytest

from rehearsal import Plan, export_one_rank, export_plan, import_plan
from tests.simulator.interop.exporting.helpers import make_plan

FILE_NAMES = {
    "megatron-lm": "job.sh",
    "torchtitan": "job.sh",
    "deepspeed": "job.json",
    "accelerate": "job.yaml",
}
FOUR_LAYERS = {
    "model": {"name": "qwen2.5-7b", "layers": 4, "sequence_length": 2048},
    "batch": {"global": 8, "micro": 1},
    "training": {"library": "hf-fsdp"},
    "cluster": {"device": "h100", "gpus_per_node": 4},
}
GRPO = {
    "model": {"name": "qwen2.5-0.5b"},
    "batch": {"global": 32},
    "training": {"library": "hf-fsdp", "tool": "verl", "objective": "grpo"},
    "rollout": {
        "prompts": 8,
        "samples_per_prompt": 4,
        "prompt_length": 100,
        "response_length": 40,
        "max_response_length": 128,
    },
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 2},
}
UNAPPLIED_VALUES = {
    "cluster.network.bus_bandwidth": "50 GB/s",
    "cluster.network.latency": "7 us",
    "cluster.stragglers": [{"nodes": [1], "slowdown": 1.5}],
    "run.prices": {"h100": 2.5},
    "run.tokens": 1e9,
}


def import_text(text, path):
    path.write_text(text)
    return import_plan(path).plan


@pytest.mark.parametrize("target", FILE_NAMES)
@pytest.mark.parametrize("has_file", [False, True])
def test_shape_overrides_survive_a_round_trip(target, has_file, tmp_path):
    plan = Plan.from_mapping(FOUR_LAYERS)
    if has_file:
        config = {"model_type": "llama", "num_hidden_layers": 8, "hidden_size": 64}
        config |= {"num_attention_heads": 2, "intermediate_size": 64, "vocab_size": 64}
        path = tmp_path / "shape.json"
        path.write_text(json.dumps(config))
        plan = plan.replace({"model.name": None, "model.file": str(path), "model.vocabulary": 128})

    text = export_plan(plan, target)

    model = import_text(text, tmp_path / FILE_NAMES[target]).build_model()
    assert "  model.layers = 4" in text or "--num-layers 4" in text
    assert (model.shape.layers, model.parameters) == (4, plan.build_model().parameters)


def test_verl_script_lists_the_bus_bandwidth_and_is_otherwise_the_same(tmp_path):
    plain = Plan.from_mapping(GRPO)
    plan = plain.replace({"cluster.network.bus_bandwidth": "50 GB/s"})

    script = export_plan(plan)

    changed = set(script.splitlines()) ^ set(export_plan(plain).splitlines())
    assert [line for line in changed if "Predicted step time" not in line] == [
        '#   cluster.network.bus_bandwidth = {2 = "50 GB/s"}'
    ]
    assert import_text(script, tmp_path / "job.sh").cluster == plan.cluster


@pytest.mark.parametrize("target", [*FILE_NAMES, "transformers", "torchtitan-0.4"])
def test_values_of_every_type_are_named_and_restored(target, tmp_path):
    model = {"name": "llama3-8b", "layers": 2}
    plan = make_plan("hf-fsdp", model, nodes=2).replace(UNAPPLIED_VALUES)

    text = export_plan(plan, target)

    assert [key for key in UNAPPLIED_VALUES if f"  {key} = " not in text] == []
    if target in FILE_NAMES:
        imported = import_text(text, tmp_path / FILE_NAMES[target])
        assert (imported.cluster, imported.run) == (plan.cluster, plan.run)


def test_one_rank_job_lists_the_keys_that_it_changes():
    plan = Plan.from_mapping(FOUR_LAYERS).replace({"cluster.read_rate": 500.0})

    assert "#   cluster.read_rate = 500.0\n" in export_one_rank(plan).partition("set -e")[0]


@pytest.mark.parametrize(
    ("keys", "stages"),
    [
        ({}, (1, 1, 1, 1)),
        ({"stages": [2, 1, 1, 0]}, (2, 1, 1, 0)),
        ({"pipeline": 2, "schedule": "interleaved", "virtual_stages": 2}, (1, 1, 1, 1)),
    ],
)
def test_torchtitan_import_reads_the_modules_of_each_stage(keys, stages, tmp_path):
    tables = {"training": {"library": "torchtitan"}, "parallelism": {"pipeline": 4} | keys}
    plan = Plan.from_mapping(FOUR_LAYERS | tables)

    text = export_plan(plan)

    assert "parallelism.stages" not in text
    assert import_text(text, tmp_path / "job.sh").parallelism.stages == stages


def test_key_that_only_the_launched_job_sets_is_listed_as_unset(tmp_path):
    plan = Plan.from_mapping(GRPO).replace({"training.tool": None})

    script = export_plan(plan)

    # verl offloads the reference model even if it fits. The other choices are the plan's own.
    assert [line for line in script.splitlines() if "(unset)" in line] == [
        "#   rollout.offload = (unset)"
    ]
    assert not import_text(script, tmp_path / "job.sh").is_written("rollout.offload")


def test_verl_script_with_a_token_budget_lists_no_micro_batch_size():
    assert "#   batch." not in export_plan("plans/grpo-qwen3-32b-128gpu.toml")


def test_dpo_export_keeps_the_fused_loss_of_unsloth():
    plan = Plan.from_mapping(FOUR_LAYERS).replace(
        {"model.kernels": "unsloth", "training.objective": "dpo", "training.library": "deepspeed"}
    )

    assert "  model.fused_loss = true" in export_plan(plan)


def test_experts_of_transformers_4_are_not_stacked_after_the_import(tmp_path):
    plan = Plan.from_mapping(FOUR_LAYERS).replace(library="hf-ddp", experts=4, top_k=2)

    config = export_plan(plan, "accelerate")

    assert "#   training.stacked_experts = (unset)" in config
    assert import_text(config, tmp_path / "job.yaml").training.stacked_experts is None
