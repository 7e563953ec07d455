"""Architectures whose blocks differ: states, or keys that earlier blocks made."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.models.huggingface.draft import Draft, drafted, num_heads
from rehearsal.models.huggingface.layer_kinds import Changes, layer_types, with_kinds
from rehearsal.models.huggingface.rows import LLAMA, of_row, read_experts
from rehearsal.models.huggingface.values import ConfigError, ConfigValues
from rehearsal.models.recurrence import Recurrence, SelectiveScan
from rehearsal.models.transformer_shape import Compression, Indexer, Kind

_PATTERN = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}
_SAME = {"linear_attention": "mamba", "full_attention": "attention"}


def nemotron_h(values: ConfigValues) -> Draft:
    """A Nemotron-H: each block is a Mamba-2, attention, an MLP or experts."""
    pattern = [_PATTERN.get(c, c) for c in values.text("hybrid_override_pattern")]
    names = values.names("layers_block_type", "layer_types") or pattern
    types = [_SAME.get(name, name) for name in names]
    state = Recurrence(
        rule="decay",
        heads=values.integer("mamba_num_heads"),
        width=values.integer("mamba_head_dim"),
        groups=values.integer(values.first("n_groups", "mamba_n_groups"), 8),
        state=values.integer("ssm_state_size"),
        taps=values.integer(values.first("conv_kernel", "mamba_d_conv"), 4),
        has_bias=values.flag("use_conv_bias", default=True),
        projection_bias=values.flag("use_bias", default=False),
        chunk=values.integer(values.first("chunk_size", "mamba_chunk_size"), 128),
    )
    kinds: Mapping[str, Changes] = {
        "mamba": {"half": "mixer", "recurrence": state},
        "attention": {"half": "mixer"},
        "mlp": {"half": "feed forward", "experts": None},
        "moe": {"half": "feed forward"},
    }
    if unknown := sorted(set(types) - kinds.keys()):
        raise ConfigError(f"layers_block_type: {unknown[0]!r} is not one of {list(kinds)}")
    if not types:
        raise ConfigError("layers_block_type: is missing")
    traits = replace(
        LLAMA,
        label="nemotron_h",
        is_gated=False,
        is_rotary=False,
        feed_forward_bias=values.flag("mlp_bias", default=False),
    )
    draft = drafted(
        values.changed({"num_hidden_layers": len(types)}),
        family="llama",
        traits=traits,
        kv_heads=values.integer("num_key_value_heads", num_heads(values)),
        head_width=values.integer(values.first("head_dim", "attention_head_dim"), 128),
    )
    shape = draft.shape
    if "moe" in types:
        width = values.integer("moe_latent_size", 0, least=0)
        shape = replace(shape, experts=read_experts(values, latent=width))
    return draft._replace(shape=with_kinds(shape, [kinds[name] for name in types]))


def mamba2(values: ConfigValues) -> Draft:
    """A Mamba-2."""
    state = Recurrence(
        rule="decay",
        heads=values.integer("num_heads"),
        width=values.integer("head_dim"),
        groups=values.integer("n_groups", 8),
        state=values.integer("state_size"),
        taps=values.integer("conv_kernel", 4),
        has_bias=values.flag("use_conv_bias", default=True),
        projection_bias=values.flag("use_bias", default=False),
        chunk=values.integer("chunk_size", 256),
    )
    return _of_states(values, state, is_tied=False)


def mamba(values: ConfigValues) -> Draft:
    """A Mamba, the first."""
    hidden = values.integer("hidden_size")
    inner = values.integer("expand", 2) * hidden
    rank = values.content.get("time_step_rank")
    state = SelectiveScan(
        inner=values.integer("intermediate_size", inner),
        state=values.integer("state_size", 16),
        rank=-(-hidden // 16) if rank == "auto" else values.integer("time_step_rank"),
        taps=values.integer("conv_kernel", 4),
        has_bias=values.flag("use_conv_bias", default=True),
        projection_bias=values.flag("use_bias", default=False),
    )
    return _of_states(values, state, is_tied=True)


def _of_states(values: ConfigValues, state: Recurrence | SelectiveScan, *, is_tied: bool) -> Draft:
    """A network of nothing but states."""
    draft = drafted(
        values.over({"num_attention_heads": 1}),
        family="llama",
        traits=replace(LLAMA, label="mamba"),
        kv_heads=1,
        feed_forward=1,
        is_tied=is_tied,
    )
    shape = replace(draft.shape, recurrence=state, half="mixer")
    return draft._replace(shape=shape)


def mimo_v2(values: ConfigValues) -> Draft:
    """A MiMo-V2: blocks with a window have more keys, and sinks."""
    draft = of_row("mimo_v2_flash", values)
    shape, kv_heads = draft.shape, draft.shape.kv_heads
    narrow = {
        "window": shape.window,
        "windowed": 1.0,
        "kv_heads": values.integer("swa_num_key_value_heads", 2 * kv_heads),
        "variant": replace(shape.traits, has_sinks=True),
    }
    types = layer_types(values, shape.layers)
    if not values.names("layer_types"):
        listed = values.numbers("hybrid_layer_pattern")
        every = [bool(i and (i + 1) % 6) for i in range(shape.layers)]
        types = ["local" if is_local else "full_attention" for is_local in listed or every]
    changes = [narrow if name != "full_attention" else {} for name in types]
    num_dense = shape.experts.dense_layers if shape.experts else 0
    dense: list[Changes] = [{"experts": None}] * num_dense
    sparse: list[Changes] = [{}] * (shape.layers - num_dense)
    whole = replace(shape, window=0, value_width=values.integer("v_head_dim", shape.head))
    return draft._replace(shape=with_kinds(whole, changes, dense + sparse))


def gemma4(values: ConfigValues) -> Draft:
    """A Gemma 4: wider heads where attention is full, and inputs for every layer.

    Its last blocks may use the keys and values of earlier ones.
    """
    values = values.over({"head_dim": 256, "tie_word_embeddings": True})
    experts = ("num_experts", "top_k_experts", "moe_intermediate_size")
    has_experts = values.flag("enable_moe_block", default=False)
    plain = {k: v for k, v in values.content.items() if k not in experts}
    draft = of_row("gemma4", ConfigValues(plain))
    shape = replace(
        draft.shape,
        window=0,
        windowed=1.0,
        layer_inputs=values.integer("hidden_size_per_layer_input", 256, least=0),
        layer_vocabulary=values.integer("vocab_size_per_layer_input", 262_144),
    )
    if has_experts:
        both = {"shared_width": shape.feed_forward, "has_norms": True}
        shape = replace(shape, experts=read_experts(values, **both))
    types = layer_types(values, shape.layers, 6)
    types[-1] = "full_attention"
    same = values.flag("attention_k_eq_v", default=False)
    few = values.integer("num_global_key_value_heads", shape.kv_heads)
    local = {"window": draft.shape.window}
    whole = {
        "head_width": values.integer("global_head_dim", 512),
        "kv_heads": few if same else shape.kv_heads,
        "kv_products": 1 if same else 2,
    }
    own = values.part("per_layer_config")
    first_shared = shape.layers - values.integer("num_kv_shared_layers", 0, least=0)
    wide = 2 if values.flag("use_double_wide_mlp", default=False) else 1
    shared = {"kv_products": 0, "feed_forward": wide * shape.feed_forward}
    changes = [whole if name == "full_attention" else local for name in types]
    return draft._replace(
        shape=with_kinds(
            shape,
            changes,
            [_own(own, index) for index in range(shape.layers)],
            [shared if index >= first_shared else {} for index in range(shape.layers)],
        )
    )


_RATES = {"compressed_sparse_attention": 4, "heavily_compressed_attention": 128}


def deepseek_v4(values: ConfigValues) -> Draft:
    """A DeepSeek-V4: compressed attention, and several residual streams."""
    of_indexer = {"index_topk", "index_n_heads", "kv_lora_rank", "layer_types"}
    plain = {k: v for k, v in values.content.items() if k not in of_indexer}
    draft = of_row("deepseek_v4", ConfigValues(plain))
    indexer = Indexer(values.integer("index_n_heads"), values.integer("index_head_dim"))
    whole = Compression(
        query_rank=values.integer("q_lora_rank"),
        output_groups=values.integer("o_groups"),
        output_rank=values.integer("o_lora_rank"),
    )
    given = values.part("compress_rates")
    rates = {name: given.integer(name, rate) for name, rate in _RATES.items()}
    types = values.names("layer_types")
    ratios = [rates.get(name, 0) for name in types] or values.numbers("compress_ratios")
    layers = draft.shape.layers
    if len(ratios) < layers:
        raise ConfigError(f"compress_ratios: has {len(ratios)} entries for {layers} layers")
    chosen = values.integer("index_topk")
    least = min((ratio for ratio in ratios if ratio), default=0)
    kinds = {
        ratio: whole._replace(
            rate=ratio,
            chosen=chosen if ratio == least else 0,
            indexer=indexer if ratio == least else None,
        )
        for ratio in set(ratios)
    }
    changes: list[Changes] = [{"compression": kinds[r]} for r in ratios[:layers]]
    shape = replace(draft.shape, windowed=1.0, streams=values.integer("hc_mult", 4), kinds=())
    shape = with_kinds(shape, changes)
    if not shape.kinds:  # whose layers pass several streams on
        shape = replace(shape, kinds=(Kind("block"),))
    return draft._replace(shape=shape)


def _own(layers: ConfigValues, index: int) -> Changes:
    """What a file of transformers 5 says of one layer."""
    fields = {"head_dim": "head_width", "num_key_value_heads": "kv_heads"}
    layer = layers.part(next((k for k in layers.content if k in _keys(index)), ""))
    return {fields[key]: layer.integer(key) for key in fields if key in layer.content}


def _keys(index: int) -> tuple[str, str]:
    return f"{index}", f"{index:02d}"
