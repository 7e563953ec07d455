"""Kimi Linear and Kimi K3: states with a decay a feature, and latent attention."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.draft import Draft
from rehearsal.models.huggingface.layer_kinds import (
    Changes,
    dense_changes,
    sparse_layers,
    with_kinds,
)
from rehearsal.models.huggingface.rows import of_row
from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.recurrence import Recurrence

_OF_LAYERS = ("layer_types", "mlp_layer_types", "first_k_dense_replace")


def kimi_linear(values: ConfigValues) -> Draft:
    """A Kimi Linear, or the part of a Kimi K3 that writes text.

    Source: of Kimi Linear, huggingface/transformers 5.27; of what Kimi K3 adds (gates
    of full rank, experts on narrower tokens, a mix of earlier residuals), public
    inference engines and the names and shapes of a layer's tensors.
    """
    alike = {k: v for k, v in values.content.items() if k not in _OF_LAYERS}
    draft = of_row("kimi_linear", ConfigValues(alike))
    shape, given = draft.shape, values.part("linear_attn_config")
    heads = given.integer("num_heads", values.integer("linear_num_heads", 32))
    width = given.integer("head_dim", values.integer("linear_head_dim", 128))
    taps = values.integer("linear_conv_kernel_dim", 4)
    state = Recurrence(
        rule="delta",
        heads=heads,
        width=width,
        groups=heads,
        state=width,
        taps=given.integer("short_conv_kernel_size", taps),
        decay_rank=width,
        gate_rank=0 if given.flag("use_full_rank_gate", default=False) else width,
    )
    if values.flag("mla_use_output_gate", default=False):
        shape = replace(shape, variant=replace(shape.traits, output_gate="feature"))
    if step := values.integer("attn_res_block_size", 0, least=0):
        shape = replace(shape, mixed_residuals=-(-shape.layers // step))
    if shape.experts:
        latent = values.integer("routed_expert_hidden_size", 0, least=0)
        is_normed = values.flag("latent_moe_use_norm", default=False)
        experts = replace(shape.experts, latent=latent, has_latent_norm=is_normed)
        shape = replace(shape, experts=experts)
    changes: list[list[Changes]] = [
        [
            {"recurrence": state} if name == "linear_attention" else {}
            for name in _types(values, given, shape.layers)
        ]
    ]
    if shape.experts:
        sparse = sparse_layers(values.over({"first_k_dense_replace": 1}), shape.layers)
        changes.append(dense_changes(shape, sparse))
    return draft._replace(shape=with_kinds(shape, *changes))


def _types(values: ConfigValues, given: ConfigValues, layers: int) -> list[str]:
    """Kind of each block: listed, by numbers from 1, or full at every fourth."""
    if names := values.names("layer_types"):
        return names
    listed = given.numbers("full_attn_layers")
    full = [n - 1 for n in listed] or [i for i in range(layers) if i and i % 4 == 0]
    return ["full_attention" if index in full else "linear_attention" for index in range(layers)]
