"""The names that Transformers and Megatron-Core give to a layer's linear modules.

LoRA targets are chosen by these names. Where one `Linear` here stands for several
modules (q, k and v; gate and up), each module has its own share of the columns.

Source: the modeling files of huggingface/transformers 5.27; NVIDIA/Megatron-LM,
`megatron/core/transformer` (`linear_qkv` and its siblings).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Model
from rehearsal.models.operators import Linear
from rehearsal.models.recurrence import Recurrence

Names = Mapping[str, str]
"""Module names by operator name; several, separated by spaces, split its columns."""


class Module(NamedTuple):
    """One `nn.Linear`.

    Fields:
        name: the last part of its path in the checkpoint.
        columns: output features [1].
    """

    name: str
    columns: int


_LLAMA: Names = {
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
    "gate": "shared_expert_gate",
    "router": "gate",
    "experts gate up": "gate_proj up_proj",
    "experts up": "up_proj",
    "experts down": "down_proj",
    "mlm transform": "dense",
    "logits": "lm_head",
}
_GPT2: Names = {"qkv": "c_attn", "projection": "c_proj", "fc1": "c_fc", "fc2": "c_proj"}
_NEOX: Names = {
    "qkv": "query_key_value",
    "projection": "dense",
    "fc1": "dense_h_to_4h",
    "fc2": "dense_4h_to_h",
}
_OPT: Names = {"projection": "out_proj", "fc1": "fc1", "fc2": "fc2"}
_BERT: Names = {"qkv": "query key value", **dict.fromkeys(("projection", "fc1", "fc2"), "dense")}
_T5: Names = {
    "qkv": "q k v",
    "q": "q",
    "kv": "k v",
    "projection": "o",
    "fc1": "wi",
    "gate up": "wi_0 wi_1",
    "fc2": "wo",
    "down": "wo",
}
_QWEN3_5: Names = {"state projection": "in_proj_qkv in_proj_z in_proj_b in_proj_a"}
_STACKED = {"experts gate up": "", "experts down": ""}
"""Experts that were always one tensor, which PEFT does not match by module name."""
_ARCHITECTURES: Mapping[str, Names] = {
    **dict.fromkeys(("gpt", "gpt2", "gpt_bigcode", "openai-gpt"), _GPT2),
    **dict.fromkeys(("gpt_neox", "falcon", "bloom"), _NEOX),
    **dict.fromkeys(("opt", "bart", "mbart", "plbart", "m2m_100", "marian"), _OPT),
    **dict.fromkeys(("bert", "roberta", "xlm-roberta", "camembert"), _BERT),
    **dict.fromkeys(("t5", "mt5", "umt5", "switch_transformers"), _T5),
    **dict.fromkeys(("glm", "glm4"), {"gate up": "gate_up_proj"}),  # noqa: RUF024
    "distilbert": {
        "qkv": "q_lin k_lin v_lin",
        "projection": "out_lin",
        "fc1": "lin1",
        "fc2": "lin2",
    },
    "gpt_neo": {"projection": "out_proj", "fc1": "c_fc", "fc2": "c_proj"},
    "gpt_oss": {**_STACKED, "router": ""},
    "llama4": {**_STACKED, "router": "router"},
    "mixtral": {"experts gate up": "w1 w3", "experts down": "w2"},
    "qwen3_next": {"state projection": "in_proj_qkvz in_proj_ba"},
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe"), _QWEN3_5),
    "gptj": {"projection": "out_proj", "fc1": "fc_in", "fc2": "fc_out"},
    "pegasus": _OPT,
    "phi": {**_OPT, "projection": "dense"},
    "phi3": {"qkv": "qkv_proj", "gate up": "gate_up_proj"},
}
"""Names that differ from Llama's, by `model_type`."""

MEGATRON: Names = {
    "qkv": "linear_qkv",
    "projection": "linear_proj",
    **dict.fromkeys(("fc1", "gate up"), "linear_fc1"),
    **dict.fromkeys(("fc2", "down"), "linear_fc2"),
}
"""Megatron-Core fuses QKV, and gate and up, into one module each."""

FEED_FORWARD = frozenset({"gate up", "down", "fc1", "fc2", "gate", "router"})
"""Kinds of the linear layers outside attention."""


def kind_of(linear: Linear | ExpertLinear) -> str:
    """An operator's name, without what marks cross-attention or a shared expert."""
    return linear.name.removeprefix("cross ").removeprefix("shared ")


def names_of(linear: Linear | ExpertLinear, model: Model) -> list[str]:
    """Names of the modules that Transformers has for one operator of a model."""
    assert model.shape is not None
    kind, model_type = kind_of(linear), model.shape.traits.label
    if model.model_type in _ARCHITECTURES:
        model_type = model.model_type
    elif not model.model_type and model.name.startswith("mixtral"):
        model_type = "mixtral"
    table = {**_LLAMA, **_ARCHITECTURES.get(model_type, {})}
    return table.get(kind, kind.replace(" ", "_")).split()


def modules_of(linear: Linear, model: Model) -> tuple[Module, ...]:
    """The same modules, with their sizes."""
    assert model.shape is not None
    kind, names = kind_of(linear), names_of(linear, model)
    widths = list(linear.parts)
    if kind == "down projection" and model.shape.latent:
        rank = model.shape.latent.query_rank
        widths = [rank, linear.columns - rank]
    if kind == "state projection" and len(names) > 1:
        changes = (dict(each.changes) for each in model.shape.kinds)
        found = (each["recurrence"] for each in changes if each.get("recurrence"))
        state = next(found, model.shape.recurrence)
        assert isinstance(state, Recurrence)
        gates = [state.heads * state.width, state.heads, state.heads]
        gates = gates if len(names) > 2 else [2 * state.heads]
        widths = [linear.columns - sum(gates), *gates]
    if len(names) < 2 or not widths:
        return tuple(Module(name, linear.columns) for name in names[:1])
    if len(widths) > len(names):  # q_proj also computes the attention's output gate
        widths[0] += widths.pop()
    return tuple(Module(name, width) for name, width in zip(names, widths, strict=False) if width)
