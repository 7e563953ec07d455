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
from rehearsal.models.transformer_elements import norm

_BLOCK = "mtp block"


def with_mtp_layers(model: Model, count: int) -> Model:
    """The model with `count` MTP layers after its last block.

    Raises:
        ValueError: it is not a causal language model; the message begins with the key.
    """
    shape = model.shape
    if shape is None or model.attention != "causal" or shape.has_encoder:
        raise ValueError(f"mtp_layers: requires a decoder-only language model, not {model.name}")
    *before, head = model.layers
    tokens, hidden = shape.sequence_length, shape.hidden
    joined = (
        Embedding("mtp embedding", shape.vocabulary, hidden, tokens, owns_table=False),
        norm("mtp embedding norm", shape),
        norm("mtp hidden norm", shape),
        Linear("mtp projection", tokens, 2 * hidden, hidden, bias=False),
    )
    block = replace(before[-1], name=_BLOCK, operators=joined + before[-1].operators)
    operators = tuple(map(_sharing_logits, head.operators))
    shared = replace(head, name="mtp head", operators=operators, tied_to=None)
    # One layer of the last stage stands for its copy of the embedding table.
    first = shared if head.tied_to else replace(shared, tied_to=before[0].name)
    return replace(
        model,
        layers=(*before, *[block] * count, first, *[shared] * (count - 1), head),
        notes=tuple(note for note in model.notes if "mtp_layers" not in note),
    )


def _sharing_logits(operator: Operator) -> Operator:
    if isinstance(operator, Linear) and operator.name == "logits":
        return replace(operator, owns_weight=False, bias=False)
    return operator


def num_mtp_layers(model: Model) -> int:
    """MTP layers among the model's blocks; they are the last ones [1]."""
    return sum(count for layer, count in model.counts.items() if layer.name == _BLOCK)
