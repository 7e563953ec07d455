"""Qwen4, GLM-5.3-Flash, Mistral Large 4, Muse and Hy4, against the models of transformers."""

import json
import re

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

import torch
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.libraries import transformers_memory
from rehearsal import Plan, export_plan, simulate
from rehearsal.models.attention_layers.hf_indexer import freeze_indexers
from rehearsal.models.huggingface import build_from_config
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection
from tests.models.huggingface.newest_configs import (
    SEQUENCE_LENGTH,
    TEXT_CONFIGS,
    build_config,
    complete_config,
)
from tests.simulator.interop.exporting.helpers import load_script

pytestmark = pytest.mark.filterwarnings("ignore")
each_type = pytest.mark.parametrize("model_type", TEXT_CONFIGS)

QWEN4_EXP_KEYS = {
    **{key: value for key, value in TEXT_CONFIGS["qwen4_exp"].items() if "indexer" in key},
    "indexer_head_dim": 256,
    "ple_layer_ids": [2, 6],
    "eos_token_id": 0,
}
"""The class has no defaults for its indexer, and by default no n-gram embedding."""
UNCOUNTED_PARAMETERS = {"mistral_large4": 32}  # a learned change of each RoPE frequency


def build_reference(config, **options):
    with torch.device("meta"):
        return transformers_memory.build_module(config, **options)


def build(config, **overrides):
    return build_from_config(json.dumps(config), {"sequence_length": SEQUENCE_LENGTH, **overrides})


@each_type
def test_parameter_count_matches_transformers(model_type):
    default = {"model_type": model_type}
    if model_type == "qwen4_exp":
        default["text_config"] = QWEN4_EXP_KEYS
    for config in (complete_config(default), build_config(model_type)):
        count = sum(weight.numel() for weight in build_reference(config).parameters())
        assert build(config).parameters + UNCOUNTED_PARAMETERS.get(model_type, 0) == count


@each_type
def test_text_config_alone_describes_the_same_blocks(model_type):
    saved = complete_config(build_config(model_type))
    text_only = build(saved.get("text_config", saved)).shape
    assert text_only.kinds == build(build_config(model_type)).shape.kinds
    assert text_only.windowed == build(build_config(model_type)).shape.windowed


@each_type
def test_flop_match_transformers(model_type):
    config = build_config(model_type)
    reference = build_reference(config, attn_implementation="eager", experts_implementation="eager")
    reference.to_empty(device="cpu").init_weights()
    tokens = torch.arange(SEQUENCE_LENGTH).unsqueeze(0)
    with FlopCounterMode(display=False) as counter:
        reference(input_ids=tokens, labels=tokens).loss.backward()
    # Depthwise convolutions are memory-bound, and have no FLOP in a prediction.
    counts = counter.get_flop_counts()["Global"]
    flop = sum(count for op, count in counts.items() if "convolution" not in str(op))

    model = freeze_indexers(build(config, kernels="huggingface"))
    predicted = sum(layer.forward_flop() + layer.backward_flop() for layer in model.layers)
    # The counter misses the delta rule's triangular solves.
    assert predicted == pytest.approx(flop, rel=0.05)


@each_type
def test_saved_activations_match_transformers(model_type):
    errors = transformers_memory.block_errors(build_config(model_type))
    assert abs(errors.saved_bytes) < 0.07


@pytest.mark.parametrize("model_type", ["mistral_large4", "qwen4"])
def test_peak_with_the_indexer_of_one_long_sample_matches_fsdp2(monkeypatch, model_type):
    length = 4096
    monkeypatch.setattr(transformers_memory, "_MICRO_BATCH", 1)
    monkeypatch.setattr(transformers_memory, "_MAX_SEQ_LEN", length)
    config = build_config(model_type, max_position_embeddings=length, index_n_heads=32)
    assert abs(transformers_memory.fsdp_error(config, "full")) < 0.1


@each_type
def test_lora_has_the_parameters_of_peft(tmp_path, model_type):
    peft = pytest.importorskip("peft")
    config = build_config(model_type)
    (tmp_path / "config.json").write_text(json.dumps(config))
    lora_config = peft.LoraConfig(r=4, target_modules="all-linear")
    reference = peft.get_peft_model(build_reference(config), lora_config)

    def count_adapters(targets):
        keys = {"sequence_length": 8, "lora_rank": 4, "lora_targets": targets}
        return build_model(ModelSection(file=str(tmp_path), **keys)).parameters

    assert count_adapters("all-linear") == reference.get_nb_trainable_parameters()[0]
    weights = {path: w for path, w in reference.named_parameters() if w.requires_grad}
    for name in {path.rpartition(".")[2] for path in reference.targeted_module_names}:
        count = sum(w.numel() for path, w in weights.items() if f".{name}.lora_" in path)
        assert count_adapters([name]) == count, name


@each_type
def test_exported_script_builds_the_predicted_weights_and_adapters(tmp_path, model_type):
    peft = pytest.importorskip("peft")
    (tmp_path / "config.json").write_text(json.dumps(build_config(model_type)))
    section = {"file": str(tmp_path), "sequence_length": 64, "layers": 3}
    plan = Plan.from_mapping(
        {
            "model": section | {"lora_rank": 4, "lora_targets": "attention"},
            "batch": {"global": 1, "micro": 1},
            "training": {"library": "hf-ddp-5"},
            "cluster": {"device": "h100", "gpus_per_node": 1},
        }
    )
    script = load_script(export_plan(plan, "transformers"))
    lora_config = peft.LoraConfig(r=4, target_modules=script.JOB["lora"]["target_modules"])
    reference = peft.get_peft_model(script.build_model(script.JOB), lora_config)

    model = build_model(plan.model)
    total = model.parameters + model.frozen_parameters + UNCOUNTED_PARAMETERS.get(model_type, 0)
    assert reference.get_nb_trainable_parameters() == (model.parameters, total)


def test_default_qwen4_moe_is_predicted_with_lora(tmp_path):
    config = complete_config({"model_type": "qwen4_moe"})
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "plan.toml").write_text("""
model = { file = "config.json", sequence_length = 4096, lora_rank = 16, lora_targets = "attention" }
batch = { global = 8, micro = 1 }
training = { library = "hf-fsdp" }
cluster = { device = "h200", gpus_per_node = 8 }
""")
    result = simulate(tmp_path / "plan.toml", overrides={"model.load_encoders": False})
    count = sum(weight.numel() for weight in build_reference(config).parameters())
    total = int(re.search(r"([\d,]+) parameters", result.text())[1].replace(",", ""))
    assert total == pytest.approx(count, rel=1e-3)  # the total includes the adapters
