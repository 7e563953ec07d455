"""Multi-token prediction (MTP): further layers that each predict one token more.

An MTP layer embeds the shifted tokens, normalizes them and the previous hidden state,
projects both to the hidden size, and runs a block like the model's last. It shares the
embedding and the output matrix, but has its own logits and loss. A last pipeline stage
therefore holds a copy of the embedding table.

Source: DeepSeek-V3, arXiv:2412.19437, section 2.2; Megatron-LM,
core/transformer/multi_token_prediction.py; both from memory.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.model import Model
from rehearsal.models.operators import Embedding, Linear, Operator
from rehearsal.models.transformer_layers.transformer_elementwise import build_hidden_norm

_MTP_BLOCK_NAME = "mtp block"


def add_mtp_layers(model: Model, num_layers: int) -> Model:
    """Return the model with `num_layers` MTP layers after its last block.

    Raises:
        ValueError: The model is not decoder-only. The message starts with the plan key.
    """
    shape = model.shape
    if shape is None or model.attention != "causal" or shape.has_encoder:
        raise ValueError(f"mtp_layers: requires a decoder-only language model, not {model.name}")
    *backbone, head = model.layers
    seq_len = shape.sequence_length
    hidden = shape.hidden
    input_operators = (
        Embedding("mtp embedding", shape.vocabulary, hidden, seq_len, owns_table=False),
        build_hidden_norm("mtp embedding norm", shape),
        build_hidden_norm("mtp hidden norm", shape),
        Linear("mtp projection", seq_len, 2 * hidden, hidden, bias=False),
    )
    block = replace(
        backbone[-1], name=_MTP_BLOCK_NAME, operators=input_operators + backbone[-1].operators
    )
    operators = tuple(map(_tie_logits_weight, head.operators))
    mtp_head = replace(head, name="mtp head", operators=operators, tied_to=None)
    # One layer of the last stage stands for its copy of the embedding table.
    first_mtp_head = mtp_head if head.tied_to else replace(mtp_head, tied_to=backbone[0].name)
    return replace(
        model,
        layers=(
            *backbone,
            *[block] * num_layers,
            first_mtp_head,
            *[mtp_head] * (num_layers - 1),
            head,
        ),
        # Drop the config parser's note that the MTP layers are not applied.
        notes=tuple(note for note in model.notes if "mtp_layers" not in note),
    )


def _tie_logits_weight(operator: Operator) -> Operator:
    if isinstance(operator, Linear) and operator.name == "logits":
        return replace(operator, owns_weight=False, bias=False)
    return operator


def num_mtp_layers(model: Model) -> int:
    """Return the number of MTP layers, which are the model's last blocks."""
    return sum(
        count for layer, count in model.layer_counts.items() if layer.name == _MTP_BLOCK_NAME
    )
