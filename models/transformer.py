"""Transformers of any dimensions: GPT, BERT, Llama and their kin, layer by layer.

What is modelled is Megatron-LM's block of 2021-22 (fused bias-GELU, fused
bias-dropout-residual, fused scale-mask-softmax) for GPT and BERT, and the RMSNorm,
SwiGLU, rotary, grouped-query block with flash attention for Llama, whose feed-forward
part may be a mixture of experts and whose attention may be latent.

Limits: unless it is a flash kernel, attention stores its s x s scores, and a causal
mask saves no FLOP, as in the kernels of that time. BERT predicts every token, not the
masked 15 % that some implementations gather first. Windows of local attention and soft
caps of scores and logits are not modelled: attention is over the whole sequence.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle, islice

from rehearsal.models.compressed_attention import last_streams
from rehearsal.models.cross_attention import prefixed
from rehearsal.models.functions import Activation, Addition, Loss
from rehearsal.models.kernel_bytes import LOSS, SOFTCAP
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split
from rehearsal.models.transformer_block import block, reads
from rehearsal.models.transformer_elements import activation, dropout, norm, norm_of
from rehearsal.models.transformer_shape import Family, Kind, TransformerShape
from rehearsal.models.wiring import CHAIN, FIRST_TOKEN, INPUT, Reads

__all__ = ["Family", "TransformerShape", "transformer"]

_BERT_READS: Reads = {"pooler": (FIRST_TOKEN,), "mlm transform": (INPUT,)}


def transformer(name: str, shape: TransformerShape) -> Model:
    """Layer table: an embedding, L blocks, an output head.

    Blocks are equal, but for the first of a mixture that are dense.
    """
    return Model(
        name=name,
        layers=(_embedding(shape), *_blocks(shape), _head(shape.decoder)),
        tokens_per_sample=shape.sequence_length,
        attention="causal" if shape.traits.is_causal else "full",
        family=shape.label,
        shape=shape,
    )


def _blocks(shape: TransformerShape) -> tuple[Layer, ...]:
    if shape.kinds:
        made = {
            kind: _block_of(kind, replace(shape, kinds=(), **dict(kind.changes)))
            for kind in dict.fromkeys(shape.kinds)
        }
        kinds = islice(cycle(shape.kinds), shape.layers)
        return tuple(made[kind] for kind in kinds)
    elements = shape.sequence_length * shape.hidden
    num_dense = shape.experts.dense_layers if shape.experts else 0
    layer = Layer("block", block(shape), elements, reads=reads(shape))
    if not num_dense:
        return (layer,) * shape.layers
    dense = Layer(
        "dense block", block(shape, is_dense=True), elements, reads=reads(shape, is_dense=True)
    )
    return (dense,) * num_dense + (layer,) * (shape.layers - num_dense)


def _block_of(kind: Kind, shape: TransformerShape) -> Layer:
    elements = shape.sequence_length * shape.hidden * shape.streams
    if shape.side in {"first target", "target"}:
        return _target_block(kind.name, shape, elements)
    return Layer(kind.name, block(shape), elements, reads=reads(shape))


def _target_block(name: str, shape: TransformerShape, elements: int) -> Layer:
    """A block of a decoder, which passes on what the encoder gave.

    The first ends the encoder and looks up the target in the table of the source.
    """
    first: tuple[Operator, ...] = ()
    decoder = shape.decoder
    if shape.side == "first target":
        tables, _ = _looked_up(decoder)
        ended = (norm("source norm", shape),) if shape.traits.has_final_norm else ()
        first = (*ended, *prefixed("target", (_shared(table) for table in tables)))
    passed_by = elements if shape.side == "target" else 0
    operators = (*first, *block(decoder))
    own = decoder.sequence_length * shape.hidden
    return Layer(name, operators, elements + own, passed_by=passed_by)


def _shared(operator: Operator) -> Operator:
    if isinstance(operator, Embedding) and operator.split is Split.VOCABULARY:
        return replace(operator, owns_table=False)
    return operator


def _embedding(shape: TransformerShape) -> Layer:
    operators, tables = _looked_up(shape)
    return Layer(
        "embedding",
        operators,
        shape.sequence_length * shape.hidden,
        role="embedding",
        reads=dict.fromkeys(tables, (INPUT,)) | {"embedding sum": tables},
    )


def _looked_up(shape: TransformerShape) -> tuple[tuple[Operator, ...], tuple[str, ...]]:
    """What turns tokens into features, and the names of its tables."""
    tokens, hidden = shape.sequence_length, shape.hidden
    operators: list[Operator] = [Embedding("word embedding", shape.vocabulary, hidden, tokens)]
    if shape.positions:
        operators.append(
            Embedding("position embedding", shape.positions, hidden, tokens, split=Split.NONE)
        )
    if shape.layer_inputs:
        operators += _layer_inputs(shape)
    if types := shape.traits.token_types:
        operators.append(Embedding("token types", types, hidden, tokens, split=Split.NONE))
    tables = tuple(operator.name for operator in operators)
    if shape.traits.has_dropout or shape.positions or types:
        # The sum of the looked-up rows reads two and writes one; its gradient is free.
        summed = 6.0 * tokens * hidden
        operators.append(
            Elementwise("embedding sum", summed, 0.0, launches=(1, 0), function=Addition())
        )
    if shape.traits.has_embedding_norm:
        operators.append(norm("embedding norm", shape))
    if shape.traits.has_dropout:
        operators.append(dropout("embedding dropout", tokens * hidden, Split.NONE))
    return tuple(operators), tables


def _layer_inputs(shape: TransformerShape) -> tuple[Operator, ...]:
    """Second embeddings of all blocks: looked up, and projected from the first."""
    tokens, width = shape.sequence_length, shape.layers * shape.layer_inputs
    return (
        Embedding("layer inputs", shape.layer_vocabulary, width, tokens),
        Linear("layer input projection", tokens, shape.hidden, width, bias=False),
        norm_of("layer input norm", tokens * width, shape.layer_inputs, None),
    )


def _head(shape: TransformerShape) -> Layer:
    tokens, hidden, vocabulary = (shape.sequence_length, shape.hidden, shape.vocabulary)
    is_bert = shape.family == "bert"
    final = (norm("final norm", shape),) if shape.traits.has_final_norm else ()
    final = (*last_streams(shape), *final) if shape.streams > 1 else final
    before = _bert_heads(shape) if is_bert else final
    has_pooler = shape.traits.has_pooler
    logits = Linear(
        "logits",
        tokens,
        hidden,
        vocabulary,
        bias=is_bert or shape.traits.head_bias,
        split=Split.COLUMN,
        owns_weight=not shape.tied,
    )
    elements = float(tokens * vocabulary)
    moved, code = LOSS[shape.loss_kernels], shape.transformers_code
    if code and code.has_softcap and shape.loss_kernels == shape.kernels:
        moved = SOFTCAP.then(moved)
    metrics = (_metrics(elements, shape.loss_metrics),) if shape.loss_metrics else ()
    loss = Elementwise(
        "cross entropy",
        forward_bytes=elements * moved.forward,
        backward_bytes=elements * moved.backward,
        kept_bytes=elements * moved.kept / shape.loss_chunks,
        temporary_bytes=elements * moved.temporary / shape.loss_chunks,
        split=Split.INNER,
        launches=moved.launches,
        scales=False,
        kind="loss",
        function=Loss("cross entropy", shape.loss_chunks),
    )
    return Layer(
        "head",
        (*before, logits, *metrics, loss),
        tokens,
        role="head",
        tied_to="embedding" if shape.tied else None,
        reads=_BERT_READS if has_pooler else CHAIN,
        leaves=("next sentence",) if has_pooler else (),
    )


def _metrics(elements: float, count: int) -> Elementwise:
    """Losses that metrics compute again, which keep nothing.

    Each is the forward of torch's `cross_entropy`, whatever kernels the loss has: under
    autocast it copies the logits to fp32 and writes the logarithms of the softmax.

    Limits: Composer does so after the backward, when the activations are gone, so what
    it holds of logits meanwhile (10 bytes an element) is not in the peak.

    Source: mosaicml/composer v0.16.4, `composer/trainer/trainer.py`
    (`_eval_train_metrics`) and `composer/metrics/nlp.py`.

    Args:
        elements: of the logits of a sample [1].
        count: of metrics [1].
    """
    moved = LOSS["eager"]
    return Elementwise(
        "metrics",
        forward_bytes=elements * moved.forward * count,
        backward_bytes=0.0,
        split=Split.INNER,
        launches=(moved.launches[0] * count, 0),
        scales=False,
        kind="loss",
        function=Loss("cross entropy"),
    )


def _bert_heads(shape: TransformerShape) -> tuple[Operator, ...]:
    """Pre-training heads ahead of the logits.

    Next-sentence prediction pools the first token, so its matrices see one row a
    sample; masked-language prediction transforms every token.
    """
    tokens, hidden = shape.sequence_length, shape.hidden
    pooled = (
        Linear("pooler", 1, hidden, hidden),
        # tanh reads and writes once; its output is kept as the next product's input.
        Elementwise(
            "pooler tanh",
            forward_bytes=4.0 * hidden,
            backward_bytes=6.0 * hidden,
            function=Activation("tanh"),
        ),
        Linear("next sentence", 1, hidden, 2),
    )
    return (
        *(pooled if shape.traits.has_pooler else ()),
        Linear("mlm transform", tokens, hidden, hidden),
        activation("mlm gelu", tokens * hidden, Split.NONE),
        norm("mlm norm", shape),
    )
