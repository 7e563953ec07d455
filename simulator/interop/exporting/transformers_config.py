"""Describe a plan's model as the `config.json` from which Transformers builds it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from rehearsal.models.built_in.open_weight_models import OPEN_WEIGHT_MODELS, build_config
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.model_types import language_model_config
from rehearsal.models.huggingface.qwen4 import QWEN4_TYPES
from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.planning.model_setup.model_source import resolve_model_source
from rehearsal.simulator.planning.sections.model import ModelSection

Config = dict[str, Any]

_CONFIG_KEYS = {
    "layers": ("num_hidden_layers", "n_layer", "n_layers", "num_layers", "encoder_layers"),
    "hidden": ("hidden_size", "n_embd", "d_model", "dim"),
    "heads": ("num_attention_heads", "n_head", "n_heads", "num_heads"),
    "kv_heads": ("num_key_value_heads", "num_kv_heads"),
    "stated_head_dim": ("head_dim", "d_kv"),
    "feed_forward": ("intermediate_size", "n_inner", "ffn_dim", "d_ff", "hidden_dim"),
    "vocabulary": ("vocab_size",),
    "positions": ("max_position_embeddings", "n_positions"),
    "tied": ("tie_word_embeddings",),
    "experts.experts": ("num_local_experts", "n_routed_experts", "num_experts"),
    "experts.top_k": ("num_experts_per_tok",),
    "experts.expert_feed_forward": ("moe_intermediate_size", "intermediate_size"),
    "experts.shared_experts": ("n_shared_experts",),
    "experts.dense_layers": ("first_k_dense_replace",),
    "latent.q_lora_rank": ("q_lora_rank",),
    "latent.kv_lora_rank": ("kv_lora_rank",),
    "latent.qk_nope_head_dim": ("qk_nope_head_dim",),
    "latent.qk_rope_head_dim": ("qk_rope_head_dim",),
    "latent.v_head_dim": ("v_head_dim",),
}
"""The config keys that can hold each field of a shape. The first is the default."""
_MODEL_TYPES = {
    "gemma3": "gemma3_text",
    "llama4": "llama4_text",
    "glm4v_text": "glm4",
    "glm4v_moe_text": "glm4_moe",
    "mllama_text_model": "llama",
    "qwen3_vl_text": "qwen3",
    **{name: f"{name}_text" for name in QWEN4_TYPES},
    **dict.fromkeys(("hy_v4_vl", "hy_v4_vl_text"), "hy_v4"),
    **dict.fromkeys(("kimi_k2", "mistral4"), "deepseek_v3"),
    **dict.fromkeys(("phi4_multimodal", "phi4mm"), "phi3"),
    **dict.fromkeys(("qwen2_vl_text", "qwen2_5_vl_text", "qwen2_5_omni_text"), "qwen2"),
    **dict.fromkeys(("qwen3_vl_moe_text", "qwen3_omni_moe_text"), "qwen3_moe"),
}
"""The types with which `AutoModelForCausalLM` builds the modelled layers of other types."""
_MULTIMODAL_ONLY_TYPES = ("glm5_next", "mistral_large4", "muse_glimmer", "muse_spark")
"""Only their multimodal class has an LM head. The script builds it and removes the encoders."""
_DROPOUT_KEYS = {
    "gpt2": ("resid_pdrop", "attn_pdrop", "embd_pdrop"),
    "bert": ("hidden_dropout_prob", "attention_probs_dropout_prob"),
}
_DEFAULT_DROPOUT = 0.1
_CHECKPOINT_KEYS = ("quantization_config", "auto_map", "torch_dtype", "dtype", "_name_or_path")
"""They describe a checkpoint, which the script does not load."""
_TOKEN_KEYS = ("pad_token_id", "bos_token_id", "eos_token_id")


def build_transformers_config(section: ModelSection, model: Model) -> Config:
    """Return the config of the model that a `[model]` section describes.

    Raises:
        ValueError: No config describes the model. The message gives the reason.
    """
    shape = model.shape
    source = resolve_model_source(section)
    if shape is None:
        raise ValueError("it is not a transformer with known dimensions")

    # Start from the model's own config if it has one, and otherwise from the closest class.
    if source.config is not None:
        config = _language_model_config(json.loads(source.config, object_hook=_decode_float))
    elif any(source.name == published.name for published in OPEN_WEIGHT_MODELS):
        config = _language_model_config(build_config(source.name))
    else:
        config = _config_of_family(shape)

    # Parsing that config shows which dimensions the plan overrides.
    original = _parse(config, shape).shape
    assert original is not None
    config |= _changed_dimensions(config, original, shape)
    if section.dropout is not None:
        rate = _DEFAULT_DROPOUT if section.dropout else 0.0
        config |= dict.fromkeys(_DROPOUT_KEYS.get(config["model_type"], ()), rate)
    if original.has_window and not shape.has_window:
        # Some classes cannot do without a window, so it gets longer than the sequence.
        key = "attention_chunk_size" if original.is_chunked else "sliding_window"
        config[key] = shape.sequence_length + 1
    if shape.is_classifier or original.is_classifier:
        config = _with_head(config, shape)

    # A class may ignore a key or lack a feature, so the result is parsed again and compared.
    _check_same_model(_parse(config, shape), shape)
    config = _with_explicit_defaults(config, shape)
    if shape.traits.label in _MULTIMODAL_ONLY_TYPES:
        return _as_multimodal_config(config, shape)
    return config


def get_class_suffix(shape: TransformerShape) -> str:
    """Return what follows `AutoModelFor` in the name of the class with a shape's head."""
    if shape.is_classifier:
        return shape.task.title().replace("-", "")
    if shape.has_encoder:
        return "Seq2SeqLM"
    if shape.traits.has_pooler:
        return "PreTraining"
    if shape.traits.label in _MULTIMODAL_ONLY_TYPES:
        return "ImageTextToText"
    return "CausalLM" if shape.traits.is_causal else "MaskedLM"


def _as_multimodal_config(text_config: Config, shape: TransformerShape) -> Config:
    """Return the config of a multimodal class with this language model and default encoders."""
    model_type = shape.traits.label
    if shape.is_classifier:
        raise ValueError(f"Transformers has no classifier for {model_type}")
    config = {
        "model_type": model_type,
        "text_config": text_config | {"model_type": f"{model_type}_text"},
        "tie_word_embeddings": shape.tied,
    }
    if model_type == "muse_spark":  # its class checks that the audio encoder fits
        config["audio_config"] = {"out_hidden_size": shape.hidden}
    return config


def _decode_float(value: Config) -> Config | float:
    """Decode an infinity or NaN, which Transformers saves as `{"__float__": "Infinity"}`."""
    is_float = value.get("__float__") in ("Infinity", "-Infinity", "NaN")
    return float(value["__float__"]) if is_float else value


def _with_head(config: Config, shape: TransformerShape) -> Config:
    """Return the config with the plan's output head instead of the checkpoint's."""
    head_keys = {"id2label", "label2id", "num_labels", "problem_type"}
    config = {key: value for key, value in config.items() if key not in head_keys}
    config["architectures"] = [f"AutoModelFor{get_class_suffix(shape)}"]
    if shape.is_classifier:
        config["num_labels"] = shape.num_labels
        # A decoder finds the last token of each sample by its padding.
        config["pad_token_id"] = config.get("pad_token_id") or 0
    return config


def _parse(config: Config, shape: TransformerShape) -> Model:
    return build_from_config(json.dumps(config), {"sequence_length": min(shape.sequence_length, 2)})


def _language_model_config(config: Config) -> Config:
    """Return the language model's part of a config, without the keys of its checkpoint."""
    content = language_model_config(HfConfig(config)).content
    if content is not config:
        # Transformers tells a null from a missing key, and needs no class for a sub-config.
        config = {**HfConfig(config).get_subconfig("text_config").content, **content}
        config.pop("architectures", None)
    if not config.get("model_type"):
        raise ValueError("its config has no model_type")
    return {key: value for key, value in config.items() if key not in _CHECKPOINT_KEYS}


def _config_of_family(shape: TransformerShape) -> Config:
    """Return a config of the Transformers class that is closest to a shape."""
    # A placeholder value selects the class's spelling of a key, which `_config_key` then finds.
    if shape.family == "gpt":
        keys = ("n_layer", "n_embd", "n_head", "n_inner", "n_positions", "vocab_size")
        config: Config = {"model_type": "gpt2", **dict.fromkeys(keys)}
    elif shape.family == "bert":
        config = {"model_type": "bert"}
    elif shape.latent:
        # One group of experts makes any number of them valid.
        config = {"model_type": "deepseek_v3", "n_routed_experts": 1, "n_group": 1, "topk_group": 1}
        if not shape.experts:
            config |= {"first_k_dense_replace": shape.layers, "num_experts_per_tok": 1}
    elif not shape.experts:
        config = {"model_type": "llama"}
    elif shape.traits.has_head_norms:
        config = {"model_type": "qwen3_moe", "num_experts": None}
    elif shape.experts.shared_experts or shape.experts.dense_layers:
        config = {"model_type": "glm4_moe", "n_routed_experts": 1, "n_group": 1, "topk_group": 1}
    else:
        config = {"model_type": "mixtral", "intermediate_size": None}

    is_mixtral = config["model_type"] == "mixtral"
    for name, value in _dimensions(shape):
        # Where these are 0, the class derives the value or has no such key.
        is_implied = name in {"stated_head_dim", "positions"} or (is_mixtral and "experts." in name)
        if is_implied and not value:
            continue
        if name == "kv_heads" and shape.family != "llama":  # GPT-2 and BERT have no GQA
            continue
        config[_config_key(config, name, is_mixtral=is_mixtral)] = value
    return config


def _dimensions(shape: TransformerShape) -> Iterator[tuple[str, Any]]:
    """Yield the fields of `_CONFIG_KEYS` with their values, except those of absent parts."""
    for name in _CONFIG_KEYS:
        part, _, field = name.rpartition(".")
        owner = getattr(shape, part) if part else shape
        if owner is not None:
            yield name, getattr(owner, field)


def _config_key(config: Config, name: str, *, is_mixtral: bool) -> str:
    """Return the key under which a config holds a field of the shape."""
    keys = _CONFIG_KEYS[name]
    if name == "experts.expert_feed_forward":
        # Mixtral has no dense MLP, and uses that key for the size of its experts.
        moe_key, dense_key = keys
        return dense_key if is_mixtral else moe_key
    return next((key for key in keys if key in config), keys[0])


def _changed_dimensions(
    config: Config, original: TransformerShape, shape: TransformerShape
) -> Config:
    """Return the config keys that the plan's overrides change."""
    before = dict(_dimensions(original))
    changes = {}
    is_mixtral = "moe_intermediate_size" not in config
    for name, value in _dimensions(shape):
        if value != before.get(name):
            key = _config_key(config, name, is_mixtral=is_mixtral)
            changes[key] = shape.head_dim if name == "stated_head_dim" else value  # which may be 0
    if shape.layers != original.layers:
        # A list with one item per layer, such as `layer_types`, is cut or repeated to the depth.
        changes |= {
            key: [value[index % len(value)] for index in range(shape.layers)]
            for key, value in config.items()
            if isinstance(value, list) and len(value) == original.layers
            if "layer" in key or key == "indexer_types"
        }
        if layer_numbers := config.get("ple_layer_ids"):
            changes["ple_layer_ids"] = [n for n in layer_numbers if n <= shape.layers]
    return changes


def _check_same_model(parsed: Model, shape: TransformerShape) -> None:
    """Raise `ValueError` unless the config, read back, has the plan's parameters."""
    planned = build_transformer(parsed.name, replace(shape, kernels="library"))
    has_same_total = parsed.parameters == planned.parameters
    if not (has_same_total and parsed.active_parameters == planned.active_parameters):
        raise ValueError(
            f"the closest model in Transformers has {parsed.parameters:,} parameters, not"
            f" {planned.parameters:,}"
        )


def _with_explicit_defaults(config: Config, shape: TransformerShape) -> Config:
    """Add the values for which a configuration class has the default of one particular model."""
    config = config | {"model_type": _MODEL_TYPES.get(config["model_type"], config["model_type"])}
    if shape.family == "llama":
        # Rotary positions have no parameters, so the limit can grow to the plan's length.
        max_positions = HfConfig(config).get_int("max_position_embeddings", 1)
        config["max_position_embeddings"] = max(max_positions, shape.sequence_length)
        config["tie_word_embeddings"] = shape.tied
    if config["model_type"] in {"mistral", "mixtral", "phi3"}:
        config.setdefault("sliding_window", None)
    if config["model_type"] == "glm4_moe":
        config.setdefault("head_dim", shape.head_dim)
    if shape.latent:  # None, and not 0, stands for uncompressed queries
        config["q_lora_rank"] = shape.latent.q_lora_rank or None
    if shape.traits.label in {"glm5_next", "hy_v4"} or config["model_type"] == "phi3":
        config.setdefault("pad_token_id", None)
    if config.get("ple_layer_ids"):  # n-grams end at this token
        config.setdefault("eos_token_id", 0)
    for key in _TOKEN_KEYS:  # a smaller vocabulary may no longer contain them
        if isinstance(config.get(key), int) and config[key] >= shape.vocabulary:
            config[key] = 0
    return config
