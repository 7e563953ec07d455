"""Default attention and optional packages of each type, against tiny models of transformers.

A model keeps the head sizes and the kinds of blocks of its class's default config. It runs on a
sequence that is longer than its windows, and on one that is shorter.
"""

import inspect
import json
import re
from collections import Counter
from dataclasses import replace
from importlib import import_module
from unittest.mock import patch

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

import torch
import transformers

from rehearsal import Plan
from rehearsal.models.attention_layers.attention import build_qkv_layout
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.model_types import MODEL_TYPES, detect_model_type
from rehearsal.simulator.planning.model_setup.kernel_packages import list_kernel_packages
from rehearsal.simulator.planning.model_setup.model_builder import has_attention
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.backend.library_validation.library_architectures import build_config

WINDOW, SHORT, LONG = 16, 8, 32
WITHOUT_A_CLASS = {"deepseek", "kimi_k2", "mimo", "nemotron-nas"}
"""Their repositories bring their own code."""
REFUSED = {"ernie4_5_vl_moe_text"}
"""Its images have experts of their own."""
WITHOUT_ROPE_IN_SOME_LAYERS = """afmoe beam cohere2 cohere2_moe cohere_compass_text exaone4
    exaone_moe flint kolibri1 llama4_text muse_glimmer_text muse_spark_text smollm3""".split()  # noqa: SIM905
TINY_SIZES = {
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input", "decoder_vocab_size"), 64),
    **dict.fromkeys(("intermediate_size", "moe_intermediate_size", "dense_intermediate_size"), 16),
    **dict.fromkeys(("shared_expert_intermediate_size", "shared_intermediate_size"), 16),
    **dict.fromkeys(("moe_shared_expert_intermediate_size", "intermediate_size_mlp"), 16),
    **dict.fromkeys(("encoder_ffn_dim", "decoder_ffn_dim", "ffn_dim", "d_ff", "hidden_dim"), 16),
    **dict.fromkeys(
        ("sliding_window", "attention_chunk_size", "window_size", "index_topk"), WINDOW
    ),
    **dict.fromkeys(("mamba_chunk_size", "chunk_size", "mamba_d_state", "state_size"), 8),
    **dict.fromkeys(("n_groups", "mamba_n_groups", "o_groups"), 1),
    **dict.fromkeys(("linear_num_key_heads", "linear_num_value_heads", "index_n_heads"), 4),
    **dict.fromkeys(("index_block_size", "index_topk_blocks"), 4),
}
HIDDEN_KEYS = ("hidden_size", "n_embd", "d_model", "dim", "word_embed_proj_dim")
HEADS_KEYS = (
    *("num_attention_heads", "n_head", "num_heads", "n_heads", "num_sliding_attention_heads"),
    *("encoder_attention_heads", "decoder_attention_heads"),
)
NUM_HEADS = 4
CLASS_NAMES = {
    "mllama_text_model": "MllamaTextModel",
    "qwen2_5_omni_text": "Qwen2_5OmniThinkerTextModel",
    "qwen3_omni_moe_text": "Qwen3OmniMoeThinkerTextModel",
    "step3p5": "Step3p7TextModel",
}
"""The classes that `AutoModel` does not know."""
COMPLETIONS = {
    "bamba": {"mamba_n_heads": 16},
    "cohere_compass_text": {"rope_parameters": {"full_attention": None}},
    "falcon": {"num_kv_heads": 1, "ffn_hidden_size": 16},
    "glm4v_moe_text": {"head_dim": 128},
    "glm4v_text": {"rope_parameters": {"rope_type": "default", "mrope_section": [16, 24, 24]}},
    "gpt_neo": {"attention_types": [[["global", "local", "global"], 1]]},
    "granitemoehybrid": {"mamba_n_heads": 16},
    "laguna": {"num_attention_heads_per_layer": None},
    "mamba2": {"num_heads": 4},
    "mllama_text_model": {"cross_attention_layers": []},
    "olmo_hybrid": {"linear_key_head_dim": 8, "linear_value_head_dim": 8},
    "phi4_multimodal": {
        "vision_config": {"num_hidden_layers": 1},
        "audio_config": {"num_blocks": 1},
    },
    "qwen3_omni_moe_text": {"head_dim": 128},
    "step3p5": {"sliding_window": WINDOW},
}


def list_text_types():
    """Return each class of config that describes a supported language model on its own."""
    names = []
    for name in transformers.CONFIG_MAPPING:
        if name in REFUSED or not detect_model_type(HfConfig({"model_type": name})):
            continue
        parts = transformers.CONFIG_MAPPING[name].sub_configs
        if "text_config" not in parts and "thinker_config" not in parts:
            names.append(name)
    return names


def build_tiny_config(model_type):
    """Return a class's default config with few heads of the same size, and small MLPs."""
    config = build_config(model_type)
    heads = next((config[key] for key in HEADS_KEYS if config.get(key)), NUM_HEADS)
    hidden = next(config[key] for key in HIDDEN_KEYS if key in config)
    sizes = dict(TINY_SIZES)
    sizes |= dict.fromkeys(HIDDEN_KEYS, hidden // heads * NUM_HEADS)
    sizes |= dict.fromkeys(HEADS_KEYS, NUM_HEADS)
    is_grouped = config.get("num_key_value_heads") != heads
    sizes["num_key_value_heads"] = 2 if is_grouped else NUM_HEADS
    config |= {key: size for key, size in sizes.items() if config.get(key)}
    return config | COMPLETIONS.get(model_type, {})


def build_reference(settings):
    """Return the model that transformers builds by default, without its head."""
    settings = {key: value for key, value in settings.items() if key != "time_step_limit"}
    config = transformers.CONFIG_MAPPING[settings["model_type"]].from_dict(settings)
    if class_name := CLASS_NAMES.get(config.model_type):
        module = import_module(type(config).__module__.replace("configuration_", "modeling_"))
        return getattr(module, class_name)._from_config(config).eval()
    return transformers.AutoModel.from_config(config).eval()


def record_sdpa_calls(reference, length):
    """Count a forward pass's calls of SDPA, by their head sizes and whether they pass a mask."""
    calls = Counter()

    def record(query, key, value, attn_mask=None, *_args, **_kwargs):
        calls[query.shape[-1], value.shape[-1], attn_mask is not None] += 1
        return query.new_zeros(*query.shape[:-1], value.shape[-1])

    tokens = torch.ones(1, length, dtype=torch.long)
    inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "use_cache": False}
    if reference.config.is_encoder_decoder:
        inputs["decoder_input_ids"] = tokens
    with patch("torch.nn.functional.scaled_dot_product_attention", record), torch.no_grad():
        reference(**inputs)
    return calls


def find_optional_modules(reference):
    """Return the modules that a model's code imports if they are installed, for its kernels."""
    source = inspect.getsource(inspect.getmodule(reference))
    return set(re.findall(r'@use_kernel_func_from_hub_with_fallback\(\s*"\w+",\s*"(\w+)"', source))


def build_plan(folder, settings, length):
    (folder / "config.json").write_text(json.dumps(settings))
    tables = {
        "model": {"file": str(folder), "sequence_length": length},
        "batch": {"micro": 1, "global": 1},
        "training": {"library": "hf-ddp-5"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 1},
    }
    return resolve_plan(Plan.from_mapping(tables))


def predict_sdpa_calls(plan):
    calls = Counter()
    for layer in plan.built_model.layers:
        for op in layer.operators:
            if isinstance(op, FlashAttention):
                head_dims = op.head_dim, op.v_head_dim or op.head_dim
                calls[(*head_dims, True)] += op.masked_fraction
                calls[(*head_dims, False)] += 1 - op.masked_fraction
    return +calls


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("model_type", WITHOUT_ROPE_IN_SOME_LAYERS)
def test_rope_runs_as_often_as_in_transformers(tmp_path, model_type):
    settings = build_tiny_config(model_type)
    reference = build_reference(settings)
    module = inspect.getmodule(reference)
    name = "apply_rotary_emb" if model_type == "llama4_text" else "apply_rotary_pos_emb"
    with patch.object(module, name, wraps=getattr(module, name)) as rope:
        record_sdpa_calls(reference, SHORT)
    shape = build_plan(tmp_path, settings, SHORT).built_model.shape
    never, predicted, always = (
        build_qkv_layout(replace(shape, rotary_fraction=fraction), shape.hidden).forward_bytes
        for fraction in (0.0, shape.rotary_fraction, 1.0)
    )

    assert rope.call_count < shape.layers
    assert (predicted - never) / (always - never) == pytest.approx(rope.call_count / shape.layers)


def test_every_supported_type_has_a_case():
    checked = {detect_model_type(HfConfig({"model_type": name})) for name in list_text_types()}
    assert set(MODEL_TYPES) - checked == WITHOUT_A_CLASS


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("model_type", list_text_types())
def test_kernels_are_those_that_transformers_calls(tmp_path, model_type):
    settings = build_tiny_config(model_type)
    reference = build_reference(settings)
    for length in (SHORT, LONG):
        plan = build_plan(tmp_path, settings, length)
        assert predict_sdpa_calls(plan) == pytest.approx(record_sdpa_calls(reference, length))
    modules = {package.module for package in list_kernel_packages(plan.source, plan.built_model)}
    assert modules == find_optional_modules(reference)
    if has_attention(plan.built_model):
        assert plan.built_model.shape.has_hf_flash_attention == reference._supports_flash_attn
    shape = plan.built_model.shape
    assert bool(shape.has_window or shape.mixers) != reference.supports_context_parallel
