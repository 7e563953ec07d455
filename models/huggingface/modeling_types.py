"""The `Modeling` of each model type, and the keys of a config that change it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.modeling import BERT, DEEPSEEK, GPT2, LLAMA, ActivationKernels, Modeling
from rehearsal.models.transformer_shape import TransformerShape
from rehearsal.models.transformer_traits import TRAITS

_FP32_GAIN = Modeling(norm="rms-fp32-gain")
_COHERE = Modeling(norm="layer-fp32")
_LAYER_NORM = Modeling(norm="native")
_FUSED_QKV = replace(_LAYER_NORM, fuses_qkv=True)
_GLM = Modeling(fuses_gate_up=True, concatenates_rope=True)
_QWEN3_NEXT = replace(_FP32_GAIN, concatenates_rope=True)

_TYPES: Mapping[str, Modeling] = {
    **dict.fromkeys(("cohere", "cohere2"), _COHERE),
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "deepseek_v32"), DEEPSEEK),
    **dict.fromkeys(("glm_moe_dsa", "kimi_k2", "kimi_linear"), DEEPSEEK),
    **dict.fromkeys(("gemma", "gemma3", "gemma4", "olmo2", "olmo3"), _FP32_GAIN),
    **dict.fromkeys(("glm", "glm4"), _GLM),
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_next"), _QWEN3_NEXT),
    "arcee": Modeling(activation="relu2"),
    "bloom": replace(_FUSED_QKV, activation="bloom", has_sdpa=False),
    "deepseek_v4": Modeling(has_sdpa=False),
    "falcon": replace(_FUSED_QKV, always_masks=True),
    "gemma2": replace(_FP32_GAIN, has_sdpa=False, has_softcap=True),
    "glm4_moe": replace(DEEPSEEK, concatenates_rope=True),
    "gpt2": GPT2,
    "gpt_bigcode": _FUSED_QKV,
    "gpt_neo": replace(_LAYER_NORM, activation="gelu_new", softmax="fp32-scores", has_sdpa=False),
    "gpt_neox": replace(_FUSED_QKV, concatenates_rope=True),
    "gpt_oss": replace(_FP32_GAIN, activation="gpt-oss", softmax="native", has_sdpa=False),
    "gptj": replace(_LAYER_NORM, activation="gelu_new"),
    "mimo_v2_flash": Modeling(has_sdpa=False),
    "minimax_m2": Modeling(concatenates_rope=True),
    "openai-gpt": replace(GPT2, activation="native"),
    "opt": replace(_LAYER_NORM, activation="relu"),
    "phi": replace(_LAYER_NORM, activation="gelu_new", concatenates_rope=True),
    "phi3": Modeling(fuses_qkv=True, fuses_gate_up=True, concatenates_rope=True),
    "stablelm": replace(_LAYER_NORM, concatenates_rope=True),
    "starcoder2": _LAYER_NORM,
    "switch_transformers": Modeling(has_sdpa=False),
}
"""Other types are like Llama if they have an RMS norm, and else like BERT."""

_ACTIVATION_KEYS = ("hidden_activation", "hidden_act", "activation_function")
_COMPOSITE: Mapping[str, ActivationKernels] = {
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


def with_modeling(
    shape: TransformerShape, model_type: str, values: ConfigValues
) -> TransformerShape:
    """The shape with its type's implementation, and the dropout of its config."""
    modeling = _TYPES.get(model_type, LLAMA if shape.traits.norm == "rms" else BERT)
    name = values.text(values.first(*_ACTIVATION_KEYS))
    if name and modeling.activation not in {"bloom", "gpt-oss"}:
        modeling = replace(modeling, activation=_COMPOSITE.get(name, "native"))
    if _has_parallel_norms(model_type, values):
        modeling = replace(modeling, has_parallel_norms=True)
    is_default = shape.family == "llama" and modeling == LLAMA
    return _with_dropout(replace(shape, modeling=None if is_default else modeling), values)


def _has_parallel_norms(model_type: str, values: ConfigValues) -> bool:
    if model_type == "falcon":
        return values.flag("parallel_attn", default=True)
    return values.flag("use_parallel_residual", default=model_type == "gpt_neox")


def _with_dropout(shape: TransformerShape, values: ConfigValues) -> TransformerShape:
    """The shape with residual dropout exactly if the config's rate is positive."""
    rate = values.content.get(values.first(*_DROPOUT_KEYS))
    if shape.family == "llama" or not isinstance(rate, int | float):
        return shape
    traits = replace(shape.traits, has_dropout=rate > 0)
    return replace(shape, variant=None if traits == TRAITS[shape.family] else traits)
