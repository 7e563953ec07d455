"""The names that Transformers and Megatron-Core give to a layer's linear modules.

LoRA targets are chosen by these names. If one `Linear` here stands for several modules (q, k and v;
gate and up), each module gets a slice of its output features.

Source: the modeling files of huggingface/transformers 5.27; NVIDIA/Megatron-LM,
`megatron/core/transformer` (`linear_qkv` and its siblings).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.models.attention_layers.state_space_scan import ChunkedScanShape
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Model
from rehearsal.models.operators import Linear

ModuleNames = Mapping[str, str]
"""Module names by operator name; several, separated by spaces, split its columns."""


class LinearModule(NamedTuple):
    """One `nn.Linear`, named by the last component of its path in the checkpoint."""

    name: str
    out_features: int


_LLAMA: ModuleNames = {
    "qkv": "q_proj k_proj v_proj",
    "projection": "o_proj",
    "gate up": "gate_proj up_proj",
    "down": "down_proj",
    "fc1": "up_proj",
    "fc2": "down_proj",
    "q": "q_proj",
    "kv": "k_proj v_proj",
    "down projection": "q_a_proj kv_a_proj_with_mqa",
    "q up": "q_b_proj",
    "kv up": "kv_b_proj",
    "gates": "gate_proj",
    "index queries": "wq_b",
    "index keys": "wk",
    "index weights": "weights_proj",
    # These weights are bare parameters, and not modules.
    **dict.fromkeys(("index pool gates", "streams weights"), ""),
    "gate": "shared_expert_gate",
    "router": "gate",
    "experts gate up": "gate_proj up_proj",
    "experts up": "up_proj",
    "experts down": "down_proj",
    "state projection": "in_proj",
    "selection": "x_proj",
    "time step": "dt_proj",
    "state output": "out_proj",
    "mlm transform": "dense",
    "logits": "lm_head",
}
_GPT2: ModuleNames = {"qkv": "c_attn", "projection": "c_proj", "fc1": "c_fc", "fc2": "c_proj"}
_NEOX: ModuleNames = {
    "qkv": "query_key_value",
    "projection": "dense",
    "fc1": "dense_h_to_4h",
    "fc2": "dense_4h_to_h",
}
_OPT: ModuleNames = {"projection": "out_proj", "fc1": "fc1", "fc2": "fc2"}
_BERT: ModuleNames = {
    "qkv": "query key value",
    **dict.fromkeys(("projection", "fc1", "fc2"), "dense"),
}
_T5: ModuleNames = {
    "qkv": "q k v",
    "q": "q",
    "kv": "k v",
    "projection": "o",
    "fc1": "wi",
    "gate up": "wi_0 wi_1",
    "fc2": "wo",
    "down": "wo",
}
_QWEN3_5: ModuleNames = {"state projection": "in_proj_qkv in_proj_z in_proj_b in_proj_a"}
_LFM_MLP: ModuleNames = {"gate up": "w1 w3", "down": "w2"}
_LFM2: ModuleNames = {**_LFM_MLP, "projection": "out_proj"}
_STACKED_EXPERTS = {"experts gate up": "", "experts down": ""}
"""Experts in one tensor, which PEFT does not match by module name."""
_STACKED_MOE = {**_STACKED_EXPERTS, "router": ""}
_STACKED_MOE_TYPES = (
    *("aria", "axk1", "deepseek_v4", "flint", "gpt_oss", "granitemoe", "hy_v3", "jamba"),
    *("kolibri1", "mimo_v2_flash", "mistral3", "mistral4", "param2moe", "qwen3_vl_moe"),
    *("hy_v4", "mistral_large4", "sarvam_moe"),
)
_GRANITE_MOE = {**_STACKED_MOE, "gate up": "input_linear", "down": "output_linear"}
_GATED_ATTENTION: ModuleNames = {"qkv": "q_proj k_proj v_proj gate_proj"}
_KIMI_DELTA_MOE: ModuleNames = {
    **_STACKED_MOE,
    "state projection": "q_proj k_proj v_proj b_proj g_proj",
    "state decay down": "f_a_proj",
    "state decay up": "f_b_proj",
    "state gate down": "g_a_proj",
    "state gate up": "g_b_proj",
    "state output": "o_proj",
}
_MUSE: ModuleNames = {
    **_GATED_ATTENTION,
    **_STACKED_MOE,
    "latent down": "pre_expert_proj",
    "latent up": "post_expert_proj",
}
_QWEN4: ModuleNames = {
    **_QWEN3_5,
    **_STACKED_MOE,
    "index queries and keys": "index_qk_proj",
    "streams gate down": "input_mix_weight_down",
    "streams gate up": "input_mix_weight_up",
    "streams injection": "block_inject_weight",
    "ngram keys": "key_proj",
    "ngram values": "value_proj",
}
_ARCHITECTURES: Mapping[str, ModuleNames] = {
    **dict.fromkeys(("gpt", "gpt2", "gpt_bigcode", "openai-gpt"), _GPT2),
    **dict.fromkeys(("gpt_neox", "falcon", "bloom"), _NEOX),
    **dict.fromkeys(("opt", "bart", "mbart", "plbart", "m2m_100", "marian"), _OPT),
    **dict.fromkeys(("bert", "roberta", "xlm-roberta", "camembert"), _BERT),
    **dict.fromkeys(("t5", "mt5", "umt5", "switch_transformers"), _T5),
    **dict.fromkeys(("glm", "glm4"), {"gate up": "gate_up_proj"}),  # noqa: RUF024
    **dict.fromkeys(("afmoe", "beam"), _GATED_ATTENTION),
    **dict.fromkeys(("glm5_next", "kimi_linear"), _KIMI_DELTA_MOE),
    **dict.fromkeys(("muse_glimmer", "muse_spark"), _MUSE),
    **dict.fromkeys(("qwen4", "qwen4_exp", "qwen4_moe"), _QWEN4),
    "codegen": {"qkv": "qkv_proj", "projection": "out_proj", "fc1": "fc_in", "fc2": "fc_out"},
    "laguna": {**_STACKED_MOE, "qkv": "q_proj k_proj v_proj g_proj"},
    "minicpm5_moe": {**_STACKED_MOE, "qkv": "q_gate_proj k_proj v_proj"},
    "distilbert": {
        "qkv": "q_lin k_lin v_lin",
        "projection": "out_lin",
        "fc1": "lin1",
        "fc2": "lin2",
    },
    "gpt_neo": {"projection": "out_proj", "fc1": "c_fc", "fc2": "c_proj"},
    **dict.fromkeys(_STACKED_MOE_TYPES, _STACKED_MOE),
    "gemma4": {**_STACKED_EXPERTS, "router": "proj"},
    **dict.fromkeys(("granitemoe_swa", "granitemoehybrid", "granitemoeshared"), _GRANITE_MOE),
    "lara_mini": {**_QWEN3_5, **_STACKED_MOE},
    "lfm2": _LFM2,
    "lfm2_moe": {**_LFM2, **_STACKED_MOE},
    "lfm3": {**_LFM_MLP, "qkv": "q_proj k_proj v_proj g_proj"},
    "nanochat": {"fc1": "fc1", "fc2": "fc2"},
    **dict.fromkeys(("llama4", "phimoe"), {**_STACKED_EXPERTS, "router": "router"}),  # noqa: RUF024
    "minimax_m3": {
        **_STACKED_MOE,
        "gate up": "gate_up_proj",
        "index queries": "q_proj",
        "index keys": "k_proj",
    },
    "mixtral": {"experts gate up": "w1 w3", "experts down": "w2"},
    "qwen3_next": {"state projection": "in_proj_qkvz in_proj_ba"},
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe"), {**_QWEN3_5, **_STACKED_MOE}),  # noqa: RUF024
    "gptj": {"projection": "out_proj", "fc1": "fc_in", "fc2": "fc_out"},
    "pegasus": _OPT,
    "phi": {**_OPT, "projection": "dense"},
    "phi3": {"qkv": "qkv_proj", "gate up": "gate_up_proj"},
}
"""Names that differ from Llama's, by `model_type`."""

MEGATRON_MODULE_NAMES: ModuleNames = {
    "qkv": "linear_qkv",
    "projection": "linear_proj",
    **dict.fromkeys(("fc1", "gate up"), "linear_fc1"),
    **dict.fromkeys(("fc2", "down"), "linear_fc2"),
}
"""Megatron-Core fuses QKV, and gate and up, into one module each."""

_FEED_FORWARD_KINDS = frozenset(
    {"gate up", "down", "fc1", "fc2", "gate", "router", "latent down", "latent up"}
)


def linear_kind(linear: Linear | ExpertLinear) -> str:
    """Return the operator's name without the prefix that says which of several it is."""
    if " streams " in linear.name:
        return linear.name.partition(" ")[2]
    return linear.name.removeprefix("cross ").removeprefix("shared ")


def find_sublayer(linear: Linear | ExpertLinear) -> str | None:
    """Return the LoRA group `attention` or `mlp` of a block's linear layer, if it is in either."""
    kind = linear_kind(linear)
    if isinstance(linear, ExpertLinear) or kind in _FEED_FORWARD_KINDS:
        return "mlp"
    return None if kind.startswith(("streams ", "ngram ")) else "attention"


def get_module_names(linear: Linear | ExpertLinear, model: Model) -> list[str]:
    """Return the names of the Transformers modules that one operator stands for."""
    assert model.shape is not None
    kind = linear_kind(linear)
    model_type = model.shape.traits.label
    # The traits' label is shared by several model types, so the exact type takes precedence.
    if model.model_type in _ARCHITECTURES:
        model_type = model.model_type
    elif not model.model_type and model.name.startswith("mixtral"):
        model_type = "mixtral"
    names_by_kind = {**_LLAMA, **_ARCHITECTURES.get(model_type, {})}
    return names_by_kind.get(kind, kind.replace(" ", "_")).split()


def get_vision_modules(linear: Linear, model: Model) -> tuple[LinearModule, ...]:
    """Return the modules that an operator of the vision encoder or projector stands for."""
    assert model.vision is not None
    names = dict(model.vision.encoder.module_names).get(linear.name, "").split()
    return tuple(LinearModule(name, linear.out_features // len(names)) for name in names)


def get_linear_modules(linear: Linear, model: Model) -> tuple[LinearModule, ...]:
    """Return the Hugging Face `nn.Linear` modules that one fused operator stands for."""
    assert model.shape is not None
    kind = linear_kind(linear)
    names = get_module_names(linear, model)
    split_sizes = list(linear.split_sizes)
    if kind == "down projection" and model.shape.latent:
        q_lora_rank = model.shape.latent.q_lora_rank
        split_sizes = [q_lora_rank, linear.out_features - q_lora_rank]
    if kind == "state projection" and len(names) > 1:
        layer_overrides = (dict(layer_kind.overrides) for layer_kind in model.shape.kinds)
        recurrences = (
            overrides["recurrence"] for overrides in layer_overrides if overrides.get("recurrence")
        )
        recurrence = next(recurrences, model.shape.recurrence)
        assert isinstance(recurrence, ChunkedScanShape)
        split_sizes = _split_state_projection(linear, recurrence, len(names))
    if len(names) < 2 or not split_sizes:
        return tuple(LinearModule(name, linear.out_features) for name in names[:1])
    if len(split_sizes) > len(names):  # q_proj also computes the attention's output gate
        split_sizes[0] += split_sizes.pop()
    return tuple(
        LinearModule(name, out_features)
        for name, out_features in zip(names, split_sizes, strict=False)
        if out_features
    )


def _split_state_projection(linear: Linear, scan: ChunkedScanShape, num_modules: int) -> list[int]:
    """Return the output features of each module that projects linear attention's input."""
    inner_dim = scan.heads * scan.head_dim
    if scan.decay_rank:  # q, k, v, the step size, and an output gate of full rank
        return [inner_dim, inner_dim, inner_dim, scan.heads, 0 if scan.gate_rank else inner_dim]
    gate_features = [inner_dim, scan.heads, scan.heads] if num_modules > 2 else [2 * scan.heads]
    return [linear.out_features - sum(gate_features), *gate_features]
