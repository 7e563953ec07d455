"""Architectures that read one text and write another: T5, BART and their kin."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.huggingface.draft import Draft, drafted
from rehearsal.models.huggingface.layer_kinds import Changes, with_kinds
from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.transformer_shape import Experts
from rehearsal.models.transformer_traits import TRAITS, Traits


class Ends(NamedTuple):
    """What a kin of BART has before its first blocks, and after the last.

    Fields:
        has_table: whether positions are learned.
        is_normalised_first, is_normalised_last: what blocks read, and what they give.
    """

    has_table: bool = False
    is_normalised_first: bool = False
    is_normalised_last: bool = False


BART_KIN: Mapping[str, Ends] = {
    "bart": Ends(has_table=True, is_normalised_first=True),
    "m2m_100": Ends(is_normalised_last=True),
    "marian": Ends(),
    "mbart": Ends(has_table=True, is_normalised_first=True, is_normalised_last=True),
    "pegasus": Ends(is_normalised_last=True),
    "plbart": Ends(has_table=True, is_normalised_first=True),
}
_ROWS_AHEAD = 2
"""Rows of BART's position table that no token has."""


def bart(name: str, values: ConfigValues) -> Draft:
    """A BART or one of its kin, with GPT's blocks."""
    ends, heads = BART_KIN[name], values.integer("encoder_attention_heads")
    encoder = values.integer("encoder_layers")
    decoder = values.integer("decoder_layers", encoder)
    traits = replace(
        TRAITS["gpt"],
        label="bart",
        has_embedding_norm=ends.is_normalised_first,
        has_final_norm=ends.is_normalised_last,
    )
    draft = drafted(
        _counted(values, encoder + decoder, heads),
        family="gpt",
        traits=traits,
        kv_heads=heads,
        feed_forward=values.integer("encoder_ffn_dim"),
        is_tied=True,
        extra_positions=_ROWS_AHEAD if ends.has_table else None,
    )
    others = values.integer("decoder_attention_heads", heads)
    widths = {
        "feed_forward": values.integer("decoder_ffn_dim", draft.shape.feed_forward),
        "heads": others,
        "kv_heads": others,
    }
    own: list[Changes] = [{}] * encoder + [widths] * decoder
    shape = replace(draft.shape, attention="materialized")
    return draft._replace(shape=with_kinds(shape, _sides(encoder, decoder, traits), own))


def t5(values: ConfigValues) -> Draft:
    """A T5, whose scores depend on the distance of two tokens.

    One table of them serves all blocks of a side; each of a UMT5 has its own. Whether
    the output shares the embedding is what the file says, as in published checkpoints:
    transformers 5 builds all of them with one table.
    """
    kind = values.text("model_type")
    heads, encoder = values.integer("num_heads"), values.integer("num_layers")
    decoder = values.integer("num_decoder_layers", encoder)
    usual = "gated-gelu" if kind in {"umt5", "mt5"} else "relu"
    function = values.text("feed_forward_proj") or usual
    traits = replace(
        TRAITS["llama"],
        label="t5",
        is_gated=function.startswith("gated"),
        is_rotary=False,
        has_dropout=True,
    )
    draft = drafted(
        _counted(values, encoder + decoder, heads),
        family="llama",
        traits=traits,
        kv_heads=heads,
        feed_forward=values.integer("d_ff"),
        head_width=values.integer("d_kv", 64),
        is_tied=True,
    )
    buckets = values.integer("relative_attention_num_buckets", 32)
    owners = range(encoder + decoder) if kind == "umt5" else (0, encoder)
    changes: list[list[Changes]] = [
        _sides(encoder, decoder, traits),
        [{"buckets": buckets * (i in owners)} for i in range(encoder + decoder)],
    ]
    shape = replace(draft.shape, attention="materialized")
    if kind == "switch_transformers":
        count, width = values.integer("num_experts"), shape.feed_forward
        switch = Experts(experts=count, top_k=1, expert_feed_forward=width)
        shape = replace(shape, experts=switch)
        changes.append(
            _dense(encoder, values.integer("num_sparse_encoder_layers", 3, least=0))
            + _dense(decoder, values.integer("num_sparse_decoder_layers", 3, least=0))
        )
    return draft._replace(shape=with_kinds(shape, *changes))


def _counted(values: ConfigValues, layers: int, heads: int) -> ConfigValues:
    """Values with the names that most architectures have."""
    numbers = {"num_hidden_layers": layers, "num_attention_heads": heads}
    return values.renamed({"hidden_size": "d_model"}).changed(numbers)


def _sides(encoder: int, decoder: int, traits: Traits) -> list[Changes]:
    """What the blocks of both sides differ in."""
    source = {"side": "source", "variant": replace(traits, is_causal=False)}
    return [*[source] * encoder, {"side": "first target"}, *[{"side": "target"}] * (decoder - 1)]


def _dense(layers: int, sparse: int) -> list[Changes]:
    """Changes of the blocks of a side of which some have experts.

    Args:
        layers: of the side [1].
        sparse: of them with experts, evenly spread [1].
    """
    step = layers // sparse if sparse else layers
    return [{} if step == 1 or index % step == 1 else {"experts": None} for index in range(layers)]
