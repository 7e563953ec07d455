"""The `HfImplementation` of each model type, and the config keys that change it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.models.hf_implementation import (
    BERT,
    DEEPSEEK,
    GPT2,
    LLAMA,
    ActivationKernels,
    HfImplementation,
)
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.transformer_shape import TransformerShape
from rehearsal.models.transformer_traits import TRAITS_BY_FAMILY

_FP32_GAIN = HfImplementation(norm="rms-fp32-gain")
_COHERE = HfImplementation(norm="layer-fp32")
_LAYER_NORM = HfImplementation(norm="native")
_FUSED_QKV = replace(_LAYER_NORM, fuses_qkv=True)
_GLM = HfImplementation(fuses_gate_up=True, concatenates_rope=True)
_QWEN3_NEXT = replace(_FP32_GAIN, concatenates_rope=True)

_IMPLEMENTATION_BY_TYPE: Mapping[str, HfImplementation] = {
    **dict.fromkeys(("cohere", "cohere2"), _COHERE),
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "deepseek_v32"), DEEPSEEK),
    **dict.fromkeys(("ernie4_5_moe", "glm_moe_dsa", "kimi_k2", "kimi_linear"), DEEPSEEK),
    **dict.fromkeys(("gemma", "gemma3", "gemma4", "gemma4_unified", "olmo2", "olmo3"), _FP32_GAIN),
    **dict.fromkeys(("glm", "glm4", "glm4v"), _GLM),
    **dict.fromkeys(("glm4_moe", "glm4v_moe"), replace(DEEPSEEK, concatenates_rope=True)),
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_next"), _QWEN3_NEXT),
    "arcee": HfImplementation(activation="relu2"),
    "bloom": replace(_FUSED_QKV, activation="bloom", has_sdpa=False),
    "deepseek_v4": HfImplementation(has_sdpa=False),
    "falcon": replace(_FUSED_QKV, always_masks=True),
    "gemma2": replace(_FP32_GAIN, has_sdpa=False, has_softcap=True),
    "gpt2": GPT2,
    "gpt_bigcode": _FUSED_QKV,
    "gpt_neo": replace(_LAYER_NORM, activation="gelu_new", softmax="fp32-scores", has_sdpa=False),
    "gpt_neox": replace(_FUSED_QKV, concatenates_rope=True),
    "gpt_oss": replace(_FP32_GAIN, activation="gpt-oss", softmax="native", has_sdpa=False),
    "gptj": replace(_LAYER_NORM, activation="gelu_new"),
    "mimo_v2_flash": HfImplementation(has_sdpa=False),
    "minimax_m2": HfImplementation(concatenates_rope=True),
    "openai-gpt": replace(GPT2, activation="native"),
    "opt": replace(_LAYER_NORM, activation="relu"),
    "phi": replace(_LAYER_NORM, activation="gelu_new", concatenates_rope=True),
    "phi3": HfImplementation(fuses_qkv=True, fuses_gate_up=True, concatenates_rope=True),
    "stablelm": replace(_LAYER_NORM, concatenates_rope=True),
    "starcoder2": _LAYER_NORM,
    "switch_transformers": HfImplementation(has_sdpa=False),
}
"""Other types are like Llama if they have an RMS norm, and else like BERT."""

_ACTIVATION_KEYS = ("hidden_activation", "hidden_act", "activation_function")
_COMPOSITE_ACTIVATIONS: Mapping[str, ActivationKernels] = {
    "gelu_fast": "gelu_fast",
    "gelu_new": "gelu_new",
    "quick_gelu": "quick_gelu",
    "relu": "relu",
    "relu2": "relu2",
}
_DROPOUT_KEYS = (
    *("resid_pdrop", "resid_dropout", "residual_dropout"),
    *("hidden_dropout", "hidden_dropout_prob", "dropout"),
)


def apply_hf_implementation(
    shape: TransformerShape, model_type: str, config: HfConfig
) -> TransformerShape:
    """Return `shape` with the Hugging Face operator choices and dropout of its config.json."""
    implementation = _IMPLEMENTATION_BY_TYPE.get(
        model_type, LLAMA if shape.traits.norm == "rms" else BERT
    )
    activation = config.get_str(config.resolve_key(*_ACTIVATION_KEYS))
    if activation and implementation.activation not in {"bloom", "gpt-oss"}:
        implementation = replace(
            implementation, activation=_COMPOSITE_ACTIVATIONS.get(activation, "native")
        )
    if _has_parallel_norms(model_type, config):
        implementation = replace(implementation, has_parallel_norms=True)
    is_default = shape.family == "llama" and implementation == LLAMA
    return _apply_dropout(replace(shape, modeling=None if is_default else implementation), config)


def _has_parallel_norms(model_type: str, config: HfConfig) -> bool:
    if model_type == "falcon":
        return config.get_bool("parallel_attn", default=True)
    return config.get_bool("use_parallel_residual", default=model_type == "gpt_neox")


def _apply_dropout(shape: TransformerShape, config: HfConfig) -> TransformerShape:
    """Enable residual dropout exactly if the config's rate is positive."""
    rate = config.content.get(config.resolve_key(*_DROPOUT_KEYS))
    if shape.family == "llama" or not isinstance(rate, int | float):
        return shape
    traits = replace(shape.traits, has_dropout=rate > 0)
    return replace(shape, variant=None if traits == TRAITS_BY_FAMILY[shape.family] else traits)
