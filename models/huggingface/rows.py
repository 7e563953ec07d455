"""Architectures like Llama, a row each: traits, names of keys, defaults.

A row says what a configuration class says differently. What a file has of experts,
windows, states and latent attention is read by the same functions for all.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.models.huggingface.draft import Draft, drafted, num_heads
from rehearsal.models.huggingface.layer_kinds import (
    Changes,
    dense_changes,
    layer_types,
    sparse_layers,
    with_kinds,
)
from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.recurrence import Recurrence
from rehearsal.models.transformer_shape import Experts, Indexer, Latent, TransformerShape
from rehearsal.models.transformer_traits import TRAITS, Traits

LLAMA = TRAITS["llama"]
_GEMMA = {"head_dim": 256, "tie_word_embeddings": True}
_OF_LAYERS = {"norm": "layer", "has_norm_bias": False}


class Row(NamedTuple):
    """What sets an architecture apart from Llama.

    Fields:
        traits: by name, with their values.
        defaults: of its configuration class, by key.
        dense: key of the inner width of blocks without experts, if it has its own.
        period: blocks from one with full attention to the next; 0 if all are full [1].
        experts: fields of a mixture that no key says.
        needs: keys whose default is a dimension of one published model.
    """

    traits: Mapping[str, Any] = {}
    defaults: Mapping[str, Any] = {}
    dense: str = ""
    period: int = 0
    experts: Mapping[str, Any] = {}
    needs: tuple[str, ...] = ()


_KV = ("num_key_value_heads",)
_LATE = {"use_sliding_window": False, "max_window_layers": 28}
_GATED_DELTA = Row(
    {"has_head_norms": True, "output_gate": "feature"},
    {"head_dim": 256},
    period=4,
    experts={"has_shared_gate": True},
)

_ASKED = {"cohere": "has_wide_norms", "glm4_moe": "has_head_norms"}
"""Norms of queries and keys that a file has to ask for (`use_qk_norm`)."""

ROWS: Mapping[str, Row] = {
    "arcee": Row({"is_gated": False}),
    "cohere": Row({**_OF_LAYERS, "norms": 1}, {"tie_word_embeddings": True}),
    "cohere2": Row({**_OF_LAYERS, "norms": 1}, {"tie_word_embeddings": True}, period=4),
    "deepseek_v2": Row({"label": "llama"}, {"num_experts_per_tok": 6}),
    "deepseek_v3": Row({"label": "llama"}),
    "deepseek_v32": Row({"label": "llama"}),
    "deepseek_v4": Row(),
    "ernie4_5": Row(defaults={"tie_word_embeddings": True}),
    "exaone4": Row({"has_head_norms": True}),
    "gemma": Row({}, _GEMMA, needs=_KV),
    "gemma2": Row({"norms": 4}, _GEMMA, period=2, needs=_KV),
    "gemma3": Row({"norms": 4, "has_head_norms": True}, _GEMMA, period=6),
    "gemma4": Row({"norms": 4, "has_head_norms": True}, _GEMMA, period=6),
    "glm": Row({"projection_bias": False}),
    "glm4": Row({"norms": 4, "projection_bias": False}),
    "glm4_moe": Row({"projection_bias": False}),
    "glm_moe_dsa": Row(),
    "gpt_oss": Row({"has_sinks": True}, period=2, experts={"has_bias": True}),
    "granite": Row(defaults={"tie_word_embeddings": True}),
    "granitemoe": Row(defaults={"tie_word_embeddings": True}),
    "kimi_k2": Row({"label": "llama"}),
    "kimi_linear": Row(defaults={"num_experts_per_token": 8}),
    "llama": Row(),
    "llama4": Row(defaults={"n_shared_experts": 1}, dense="intermediate_size_mlp", period=4),
    "mimo": Row({"qkv_bias": True, "projection_bias": False}),
    "mimo_v2_flash": Row({"projection_bias": False}),
    "minimax_m2": Row({"has_wide_norms": True}),
    "minimax_m3": Row({"has_head_norms": True}, dense="dense_intermediate_size"),
    "ministral3": Row(),
    "mistral": Row({"label": "llama"}, needs=_KV),
    "mixtral": Row({"label": "llama"}, needs=(*_KV, "num_local_experts")),
    "olmo2": Row({"has_wide_norms": True}),
    "olmo3": Row({"has_wide_norms": True}, period=4),
    "olmoe": Row({"has_wide_norms": True}),
    "phi3": Row(),
    "qwen2": Row({"qkv_bias": True}, _LATE, needs=_KV),
    "qwen2_moe": Row({"qkv_bias": True}, _LATE, experts={"has_shared_gate": True}),
    "qwen3": Row({"has_head_norms": True}, {"head_dim": 128, **_LATE}, needs=_KV),
    "qwen3_moe": Row({"label": "qwen3", "has_head_norms": True}, _LATE, needs=_KV),
    "qwen3_5": _GATED_DELTA,
    "qwen3_5_moe": _GATED_DELTA,
    "qwen3_next": _GATED_DELTA,
    "seed_oss": Row(),
    "smollm3": Row(defaults={"tie_word_embeddings": True}),
    "stablelm": Row({"norm": "layer"}),
    "step3p5": Row({"has_head_norms": True, "output_gate": "head"}),
}


def of_row(name: str, given: ConfigValues) -> Draft:
    """A network of a row."""
    row = ROWS[name]
    for key in row.needs:
        given.integer(key)
    values = given.over(row.defaults)
    is_latent = values.content.get("kv_lora_rank") is not None
    has_bias = values.flag("attention_bias", default=False)
    has_qkv_bias = values.flag("use_qkv_bias", default=has_bias)
    traits = replace(
        LLAMA,
        label=name,
        qkv_bias=has_qkv_bias,
        projection_bias=values.flag("attention_out_bias", default=has_bias),
        feed_forward_bias=values.flag("mlp_bias", default=False),
    )
    traits = replace(traits, **row.traits)
    if name in _ASKED and values.flag("use_qk_norm", default=False):
        asked: Mapping[str, Any] = {_ASKED[name]: True}
        traits = replace(traits, **asked)
    heads = num_heads(values)
    key = values.first("num_key_value_heads", "num_attention_groups")
    kv_heads = heads if is_latent else values.integer(key, heads)
    has_experts = values.content.get(num_experts_key(values)) is not None
    draft = drafted(
        values,
        family="llama",
        traits=traits,
        kv_heads=kv_heads,
        head_width=1 if is_latent else head_width(values, name),
        feed_forward=dense_width(values, row),
    )
    shape = draft.shape
    if is_latent:
        shape = replace(shape, latent=read_latent(values), head_width=0)
    shape, changes = mixed(shape, values, row)
    if has_experts:
        shape = replace(shape, experts=read_experts(values, **row.experts))
        changes.append(dense_changes(shape, sparse_layers(values, shape.layers)))
    return draft._replace(shape=with_kinds(shape, *changes))


def head_width(values: ConfigValues, name: str) -> int:
    """Features of a head; 0 for hidden / heads [1]."""
    floor = values.integer("hidden_size") // num_heads(values)
    return values.integer("head_dim", floor if name == "glm4_moe" else 0, least=0)


def dense_width(values: ConfigValues, row: Row) -> int:
    """Inner width of blocks without experts; where there are none, of an expert [1]."""
    for key in filter(None, (row.dense, "intermediate_size")):
        if values.content.get(key) is not None:
            return values.integer(key)
    return expert_width(values)


def read_latent(values: ConfigValues) -> Latent:
    """Latent attention."""
    return Latent(
        query_rank=values.integer("q_lora_rank", 0, least=0),
        kv_rank=values.integer("kv_lora_rank"),
        plain_width=values.integer("qk_nope_head_dim"),
        rotary_width=values.integer("qk_rope_head_dim", least=0),
        value_width=values.integer("v_head_dim"),
    )


def mixed(
    shape: TransformerShape, values: ConfigValues, row: Row
) -> tuple[TransformerShape, list[list[Changes]]]:
    """The shape with its windows, and the changes of blocks with a state.

    Blocks that differ in their window alone are the same to all but attention, which
    then has the mean of both.
    """
    types = layer_types(values, shape.layers, row.period)
    if values.first("index_topk", "index_n_heads", "sparse_attention_config") in (values.content):
        return _indexed(shape, values)
    states = [name == "linear_attention" for name in types]
    if any(states) or "linear_num_value_heads" in values.content:
        state: Changes = {"recurrence": delta_rule(values)}
        has_state = [name != "full_attention" for name in types]
        return shape, [[state if has else {} for has in has_state]]
    is_chunked = "attention_chunk_size" in values.content
    key = "attention_chunk_size" if is_chunked else "sliding_window"
    window = values.integer(key, 0, least=0)
    if not values.flag("use_sliding_window", default=True):
        window = 0
    is_narrow = [name != "full_attention" for name in types]
    other = values.part("attention_other_setting")
    heads = other.integer("num_attention_heads", shape.heads)
    heads = values.integer("num_sliding_attention_heads", heads)
    if heads != shape.heads and any(is_narrow):
        change: Changes = {"window": window, "heads": heads}
        return shape, [[change if narrow else {} for narrow in is_narrow]]
    share = sum(is_narrow) / shape.layers if row.period or any(is_narrow) else 1.0
    windowed = replace(shape, window=window, windowed=share, is_chunked=is_chunked)
    return windowed, [[{}] * shape.layers]


def _indexed(
    shape: TransformerShape, values: ConfigValues
) -> tuple[TransformerShape, list[list[Changes]]]:
    """The shape with a choice of keys, which some blocks take from the one before.

    Where single keys are chosen, all blocks do so; where blocks of keys are, some meet
    all keys.
    """
    inner = values.part("sparse_attention_config")
    named = {ours: inner.content.get(name) for ours, name in _SPARSE.items()}
    values = values.over({key: value for key, value in named.items() if value})
    has_blocks = values.content.get("index_topk") is None
    if has_blocks:
        block = values.integer("index_block_size", 128)
        chosen = block * values.integer("index_topk_blocks", 16)
    else:
        chosen = values.integer("index_topk")
    heads, width = values.integer("index_n_heads"), values.integer("index_head_dim")
    indexer = Indexer(heads, width, has_weights=not has_blocks)
    sparse: Changes = {"indexer": indexer, "window": chosen}
    if not has_blocks:
        types = values.names("indexer_types") or _sharing(values, shape.layers)
        whole = replace(shape, **sparse)
        return whole, [[{"indexer": None} if t == "shared" else {} for t in types]]
    steps = inner.numbers("sparse_attention_freq")
    names = ["indexed_attention" if step else "" for step in steps]
    types = values.names("layer_types") or names or [""] * shape.layers
    return shape, [[sparse if t == "indexed_attention" else {} for t in types]]


def _sharing(values: ConfigValues, layers: int) -> list[str]:
    """Blocks that choose keys, and those that take the choice of the one before."""
    if pattern := values.text("index_topk_pattern"):
        return ["shared" if letter == "S" else "full" for letter in pattern]
    step = values.integer("index_topk_freq", 1)
    offset = values.integer("index_skip_topk_offset", 2, least=0)
    return ["shared" if max(index - offset + 1, 0) % step else "full" for index in range(layers)]


_SPARSE = {
    "index_n_heads": "sparse_num_index_heads",
    "index_head_dim": "sparse_index_dim",
    "index_block_size": "sparse_block_size",
    "index_topk_blocks": "sparse_topk_blocks",
}
"""Keys of an indexer, and their names in a table of their own."""


def delta_rule(values: ConfigValues) -> Recurrence:
    """The state of a Qwen3-Next."""
    return Recurrence(
        rule="delta",
        heads=values.integer("linear_num_value_heads"),
        width=values.integer("linear_value_head_dim"),
        groups=values.integer("linear_num_key_heads"),
        state=values.integer("linear_key_head_dim"),
        taps=values.integer("linear_conv_kernel_dim", 4),
    )


_NUM_EXPERTS = ("num_local_experts", "n_routed_experts", "num_experts")
_CHOSEN = ("num_experts_per_tok", "num_experts_per_token", "top_k_experts", "moe_top_k")
_SHARED = ("n_shared_experts", "num_shared_experts")
_SHARED_WIDTH = (
    "shared_expert_intermediate_size",
    "moe_shared_expert_intermediate_size",
    "shared_intermediate_size",
    "share_expert_dim",
    "share_expert_dims",
)


def num_experts_key(values: ConfigValues) -> str:
    """Under which name a file has the number of its experts."""
    return values.first(*_NUM_EXPERTS, "moe_num_experts")


def expert_width(values: ConfigValues) -> int:
    """Inner width of one expert [1]."""
    return values.integer(values.first("moe_intermediate_size", "intermediate_size"))


def read_experts(values: ConfigValues, **others: Any) -> Experts:
    """A mixture, under whichever names its file has it.

    Args:
        values: of the file.
        others: fields that no key says.
    """
    mixture = Experts(
        experts=values.integer(num_experts_key(values)),
        top_k=values.integer(values.first(*_CHOSEN)),
        expert_feed_forward=expert_width(values),
        shared_experts=values.integer(values.first(*_SHARED), 0, least=0),
        shared_width=values.integer(values.first(*_SHARED_WIDTH), 0, least=0),
    )
    return replace(mixture, **others)


__all__ = ["LLAMA", "ROWS", "Traits", "of_row"]
