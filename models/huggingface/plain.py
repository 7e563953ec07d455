"""Architectures like GPT: layer norms and two matrices in the feed-forward part."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.draft import Draft, drafted, num_heads
from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.transformer_traits import TRAITS

_GPT = TRAITS["gpt"]


def bert(values: ConfigValues) -> Draft:
    """A BERT with its pre-training heads."""
    return _bert(values, has_pooler=True)


def roberta(values: ConfigValues) -> Draft:
    """A RoBERTa, which predicts words alone, and whose first two positions are none."""
    longest = values.integer("max_position_embeddings", 512, least=3) - 2
    counted = values.changed({"max_position_embeddings": longest})
    return _bert(counted, extra_positions=2)


def distilbert(values: ConfigValues) -> Draft:
    """A DistilBERT, with names of its own for keys."""
    names = {
        "num_hidden_layers": "n_layers",
        "hidden_size": "dim",
        "num_attention_heads": "n_heads",
        "intermediate_size": "hidden_dim",
    }
    return _bert(values.renamed(names).changed({"type_vocab_size": 0}))


def _bert(values: ConfigValues, *, has_pooler: bool = False, extra_positions: int = 0) -> Draft:
    types = values.integer("type_vocab_size", 2, least=0)
    return drafted(
        values,
        family="bert",
        traits=replace(TRAITS["bert"], has_pooler=has_pooler, token_types=types),
        kv_heads=num_heads(values),
        is_tied=True,
        extra_positions=extra_positions,
    )


def openai_gpt(values: ConfigValues) -> Draft:
    """A GPT, the first, which normalises nothing after its last block."""
    draft = gpt2(values)
    traits = replace(_GPT, has_final_norm=False)
    return draft._replace(shape=replace(draft.shape, variant=traits))


def phi(values: ConfigValues) -> Draft:
    """A Phi, whose attention and feed-forward part share a norm."""
    values.refuse("qk_layernorm", False)
    traits = replace(_GPT, label="phi", norms=1, is_rotary=True, has_dropout=False, head_bias=True)
    kv_heads = values.integer("num_key_value_heads", num_heads(values))
    return drafted(values, family="gpt", traits=traits, kv_heads=kv_heads)


def gpt2(values: ConfigValues) -> Draft:
    """A GPT-2, whose keys have names of their own."""
    names = {
        "num_hidden_layers": "n_layer",
        "hidden_size": "n_embd",
        "num_attention_heads": "n_head",
        "max_position_embeddings": "n_positions",
    }
    return drafted(
        values.renamed(names),
        family="gpt",
        traits=_GPT,
        kv_heads=values.integer("n_head"),
        feed_forward=values.integer("n_inner", 4 * values.integer("n_embd")),
        is_tied=True,
        extra_positions=0,
    )


def opt(values: ConfigValues) -> Draft:
    """An OPT, whose position table has two rows more than a sample tokens."""
    values.refuse("word_embed_proj_dim", values.integer("hidden_size"))
    values.refuse("do_layer_norm_before", True)
    return drafted(
        values,
        family="gpt",
        traits=_GPT,
        kv_heads=num_heads(values),
        feed_forward=values.integer("ffn_dim"),
        is_tied=True,
        extra_positions=2,
    )


def gpt_neox(values: ConfigValues) -> Draft:
    """A GPT-NeoX; attention and feed-forward side by side cost the same."""
    has_bias = values.flag("attention_bias", default=True)
    traits = replace(
        _GPT,
        label="gpt-neox",
        is_rotary=True,
        has_dropout=False,
        qkv_bias=has_bias,
        projection_bias=has_bias,
    )
    return drafted(values, family="gpt", traits=traits, kv_heads=num_heads(values))


def falcon(values: ConfigValues) -> Draft:
    """A Falcon: one key-value head, or groups in its later architecture.

    Its first files have names of their own for some keys.
    """
    old = {"n_layer": "num_hidden_layers", "n_head": "num_attention_heads"}
    old |= {"n_head_kv": "num_kv_heads"}
    given = {name: values.content.get(key) for key, name in old.items()}
    values = values.over({name: n for name, n in given.items() if n is not None})
    has_groups = "n_head_kv" in values.content
    is_new = values.flag("new_decoder_architecture", default=has_groups)
    is_parallel = is_new or values.flag("parallel_attn", default=True)
    norms = values.integer("num_ln_in_parallel_attn", 2) if is_new else 1
    has_bias = values.flag("bias", default=False)
    traits = replace(
        _GPT,
        label="falcon",
        norms=norms if is_parallel else 2,
        is_rotary=not values.flag("alibi", default=False),
        has_dropout=False,
        qkv_bias=has_bias,
        projection_bias=has_bias,
        feed_forward_bias=has_bias,
    )
    heads = num_heads(values)
    single = 1 if values.flag("multi_query", default=True) else heads
    return drafted(
        values,
        family="gpt",
        traits=traits,
        kv_heads=values.integer("num_kv_heads", heads) if is_new else single,
        feed_forward=values.integer("ffn_hidden_size", 4 * values.integer("hidden_size")),
        is_tied=True,
    )
