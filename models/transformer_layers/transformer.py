"""Build a transformer's embedding, blocks and head from its dimensions.

GPT and BERT follow Megatron-LM's block of 2021-22: fused bias-GELU, bias-dropout-add and
scale-mask-softmax. Llama has RMSNorm, SwiGLU, RoPE, GQA and FlashAttention, and optionally MoE
layers or MLA.

Byte counts are per sample, for a 16-bit dtype. With sequence length s, hidden size h and a heads, a
GPT or BERT block saves s·h·(34 + 5·a·s/h) bytes for backward (Korthikanti et al., arXiv:2205.05198,
equation 1).

Limits: without FlashAttention, the s x s scores are materialized, and neither a causal mask nor a
sliding window saves FLOP. BERT predicts every token, not only the masked 15 % that some
implementations gather first.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle, islice

from rehearsal.models.attention_layers.attention import (
    build_attention,
    build_cross_attention,
    build_eager_compressed_core,
    build_latent_attention,
    prefix_operator_names,
)
from rehearsal.models.attention_layers.compressed_attention import build_compressed_attention
from rehearsal.models.attention_layers.state_space_mixer import build_state_space_mixer
from rehearsal.models.dataflow import (
    FIRST_TOKEN,
    LAYER_INPUT,
    PREVIOUS_OUTPUT,
    SEQUENTIAL,
    OperatorInputs,
)
from rehearsal.models.elementwise.elementwise_costs import LOSS, SOFTCAP, without_upcast
from rehearsal.models.elementwise.elementwise_functions import Activation, Addition, Loss
from rehearsal.models.model import Layer, Model
from rehearsal.models.non_transformers.cross_entropy import build_cross_entropy
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split
from rehearsal.models.transformer_layers.feed_forward import build_dense_mlp, build_moe
from rehearsal.models.transformer_layers.ngram_embedding import build_ngram_embedding
from rehearsal.models.transformer_layers.residual_streams import (
    build_stream_merge,
    connect_to_streams,
)
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_activation,
    build_dropout,
    build_hidden_norm,
    build_norm,
    build_residual,
    build_swiglu,
    build_weightless_norm,
)
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS, TransformerShape

_BERT_HEAD_INPUTS: OperatorInputs = {"pooler": (FIRST_TOKEN,), "mlm transform": (LAYER_INPUT,)}


def build_block(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the operators of one pre-norm block, in Megatron's order.

    BERT's post-norm order has the same cost.
    """
    num_norms = shape.traits.norms
    has_experts = shape.experts is not None
    mixer_linears = 3 if shape.has_unfused_qkv else 1
    mlp_linears = (
        2 if shape.traits.is_gated and shape.has_unfused_gate_up and not has_experts else 1
    )
    num_norm_readers = mixer_linears
    if num_norms == 1:  # the MLP reads the attention norm too
        num_norm_readers += mlp_linears
    attention_half = (
        build_hidden_norm("attention norm", shape, num_readers=num_norm_readers),
        *_build_token_mixer(shape),
        *((_build_attention_output_norm(shape),) if num_norms == 4 else ()),
        build_residual("attention residual", shape),
    )
    if shape.is_decoder_block:
        attention_half = (*attention_half, *build_cross_attention(shape))
    hf_impl = shape.hf_implementation
    is_parallel = hf_impl is not None and hf_impl.has_parallel_norms
    mlp_norm = build_hidden_norm(
        "mlp norm",
        shape,
        is_cast=not has_experts,
        saves_input=not is_parallel,
        num_readers=mlp_linears,
    )
    mlp_half = (
        *((mlp_norm,) if num_norms > 1 else ()),
        *_build_mlp(shape),
        *((_build_output_norm("mlp output norm", shape),) if num_norms == 4 else ()),
        build_residual("mlp residual", shape),
    )
    if hf_impl and hf_impl.has_post_norms:
        attention_half = _with_post_norm(attention_half)
        mlp_half = _with_post_norm(mlp_half)
    if shape.mixed_residuals:
        residuals = _build_attention_residuals("attention residuals", shape)
        attention_half = (*residuals, *attention_half)
        mlp_half = (*_build_attention_residuals("mlp residuals", shape), *mlp_half)
    if shape.streams > 1:
        attention_half = connect_to_streams("attention", attention_half, shape)
        mlp_half = connect_to_streams("mlp", mlp_half, shape)
    if shape.ngrams:
        attention_half = (*build_ngram_embedding(shape, shape.ngrams), *attention_half)
    if shape.layer_inputs:
        mlp_half = (*mlp_half, *_build_per_layer_input(shape))
    halves = {"mixer": attention_half, "feed forward": mlp_half}
    return halves[shape.half] if shape.half else (*attention_half, *mlp_half)


def _with_post_norm(half: tuple[Operator, ...]) -> tuple[Operator, ...]:
    norm, *sublayer, residual = half
    return *sublayer, norm, residual


def _build_attention_residuals(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the learned weighted sum of earlier blocks' outputs that feeds a sublayer.

    An average block reads half of those outputs twice: to compute the weights and to sum.
    """
    elements = shape.sequence_length * shape.hidden
    read_bytes = 2.0 * elements * (shape.mixed_residuals / 2 + 1)
    return (
        Elementwise(
            name,
            forward_bytes=2 * read_bytes + 2.0 * elements,
            backward_bytes=4 * read_bytes,
            parameters=2 * shape.hidden,
            launches=(2, 3),
        ),
    )


def _build_per_layer_input(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the gated addition of a block's per-layer embedding."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    features = shape.layer_inputs
    return (
        Linear("layer input gate", seq_len, hidden, features, bias=False),
        build_swiglu("layer input", seq_len, features, shape),
        Linear("layer input projection", seq_len, features, hidden, bias=False),
        build_hidden_norm("layer input norm", shape, is_cast=False),
        build_residual("layer input residual", shape),
    )


def _build_token_mixer(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the block's attention, or the state-space or linear layer that replaces it."""
    if "mixer" in shape.matrices:
        return (_build_square_linear("attention matrix", shape),)
    if shape.recurrence:
        attention = build_attention(shape) if shape.has_both_mixers else ()
        return *build_state_space_mixer(shape, shape.recurrence), *attention
    if shape.compression:
        ratio = shape.compression.compression_ratio
        core = () if shape.has_fused_attention else build_eager_compressed_core(shape, ratio)
        return build_compressed_attention(shape, shape.compression, core)
    if shape.latent:
        return build_latent_attention(shape, shape.latent)
    return build_attention(shape)


def block_operator_inputs(shape: TransformerShape) -> OperatorInputs:
    """Map each block operator that reads more than the previous output to its inputs."""
    mlp_input = "mlp norm" if shape.traits.norms > 1 else "attention norm"
    has_experts = shape.experts is not None
    if has_experts:
        first_mlp_operator = "router"
    elif shape.traits.is_gated:
        first_mlp_operator = "gate up"
    else:
        first_mlp_operator = "fc1"
    # Entries for operators that this block lacks are never looked up.
    inputs: dict[str, tuple[str, ...]] = {
        "context": (PREVIOUS_OUTPUT, "qkv layout"),
        "attention residual": (PREVIOUS_OUTPUT, LAYER_INPUT),
        first_mlp_operator: (mlp_input,),
        "mlp residual": (PREVIOUS_OUTPUT, "attention residual"),
    }
    if shape.latent:
        query_operator = "q up" if shape.latent.q_lora_rank else "q"
        inputs["q"] = ("attention norm",)
        inputs["kv norm"] = ("down projection",)
        inputs["qkv layout"] = (query_operator, "kv up", "down projection")
    if has_experts:
        inputs["dispatch"] = (mlp_input, "routing")
        inputs["experts swiglu"] = (PREVIOUS_OUTPUT, "routing")
        inputs["combine"] = (PREVIOUS_OUTPUT, "routing")
        inputs["shared gate up"] = (mlp_input,)
        inputs["shared sum"] = (PREVIOUS_OUTPUT, "combine")
    return inputs


def _build_output_norm(name: str, shape: TransformerShape) -> Elementwise:
    """Build a norm whose output goes to a residual addition."""
    return build_hidden_norm(name, shape, is_cast=False, num_readers=0)


def _build_attention_output_norm(shape: TransformerShape) -> Elementwise:
    name = "attention output norm"
    if shape.traits.has_residual_gates:
        return build_weightless_norm(name, shape.sequence_length * shape.hidden, shape)
    return _build_output_norm(name, shape)


def _build_square_linear(name: str, shape: TransformerShape) -> Linear:
    return Linear(name, shape.sequence_length, shape.hidden, shape.hidden, bias=False)


def _build_mlp(shape: TransformerShape) -> tuple[Operator, ...]:
    if "feed forward" in shape.matrices:
        return (_build_square_linear("mlp matrix", shape),)
    if shape.experts:
        return build_moe(shape, shape.experts)
    return build_dense_mlp(shape, shape.feed_forward, "", saves_input=shape.traits.norms > 1)


def build_transformer(name: str, shape: TransformerShape) -> Model:
    """Build the model: an embedding layer, the blocks and an output head."""
    return Model(
        name=name,
        layers=(
            _build_embedding_layer(shape),
            *_build_blocks(shape),
            _build_head(shape.decoder_shape),
        ),
        tokens_per_sample=shape.sequence_length,
        attention="causal" if shape.traits.is_causal else "full",
        family=shape.label,
        shape=shape,
    )


def _build_blocks(shape: TransformerShape) -> tuple[Layer, ...]:
    if shape.kinds:
        layer_by_kind = {
            kind: _build_block_layer(kind.name, shape.block_shape(kind))
            # Build each kind once, so that equal blocks are the same object.
            for kind in dict.fromkeys(shape.kinds)
        }
        kinds = islice(cycle(shape.kinds), shape.layers)
        return tuple(layer_by_kind[kind] for kind in kinds)
    layer = _build_block_layer("block", shape)
    num_dense = shape.experts.dense_layers if shape.experts else 0
    if not num_dense:
        return (layer,) * shape.layers
    dense_layer = _build_block_layer("dense block", replace(shape, experts=None))
    return (dense_layer,) * num_dense + (layer,) * (shape.layers - num_dense)


def _build_block_layer(name: str, shape: TransformerShape) -> Layer:
    elements = shape.sequence_length * shape.hidden * shape.streams
    if shape.is_decoder_block:
        return _build_decoder_block(name, shape, elements)
    return Layer(name, build_block(shape), elements, operator_inputs=block_operator_inputs(shape))


def _build_decoder_block(name: str, shape: TransformerShape, encoder_elements: int) -> Layer:
    """Build a decoder block, which also passes on the encoder output.

    The first one applies the encoder's final norm, and embeds the target with the encoder's table.

    Limits: the all-reduce between the two copies of that table in a pipeline is not modelled.
    """
    input_operators: tuple[Operator, ...] = ()
    decoder = shape.decoder_shape
    if shape.side == "first target":
        embeddings, _ = _build_embedding_operators(decoder)
        input_operators = prefix_operator_names("target", map(_tie_embedding_table, embeddings))
        if shape.traits.has_final_norm:
            input_operators = (build_hidden_norm("source norm", shape), *input_operators)
    passthrough_elements = encoder_elements if shape.side == "target" else 0
    operators = (*input_operators, *build_block(decoder))
    decoder_elements = decoder.sequence_length * shape.hidden
    return Layer(
        name,
        operators,
        encoder_elements + decoder_elements,
        passthrough_elements=passthrough_elements,
    )


def _tie_embedding_table(operator: Operator) -> Operator:
    if isinstance(operator, Embedding) and operator.split is Split.VOCABULARY:
        return replace(operator, owns_table=False)
    return operator


def _build_embedding_layer(shape: TransformerShape) -> Layer:
    operators, table_names = _build_embedding_operators(shape)
    return Layer(
        "embedding",
        operators,
        shape.sequence_length * shape.hidden,
        role="embedding",
        operator_inputs=dict.fromkeys(table_names, (LAYER_INPUT,)) | {"embedding sum": table_names},
    )


def _build_embedding_operators(
    shape: TransformerShape,
) -> tuple[tuple[Operator, ...], tuple[str, ...]]:
    """Build the operators that embed the tokens, and return their tables' names."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    operators: list[Operator] = [Embedding("word embedding", shape.vocabulary, hidden, seq_len)]
    if shape.positions:
        operators.append(
            Embedding("position embedding", shape.positions, hidden, seq_len, split=Split.NONE)
        )
    if shape.layer_inputs:
        operators += _build_per_layer_embeddings(shape)
    if num_token_types := shape.traits.token_types:
        operators.append(
            Embedding("token types", num_token_types, hidden, seq_len, split=Split.NONE)
        )
    embedding_names = tuple(operator.name for operator in operators)
    if shape.traits.has_dropout or shape.positions or num_token_types:
        # The sum reads two tensors and writes one. Its backward is free.
        sum_bytes = 6.0 * seq_len * hidden
        operators.append(
            Elementwise("embedding sum", sum_bytes, 0.0, launches=(1, 0), function=Addition())
        )
    if shape.traits.has_embedding_norm:
        operators.append(_build_embedding_norm(shape))
    if shape.traits.has_dropout:
        operators.append(build_dropout("embedding dropout", seq_len * hidden, Split.NONE))
    return tuple(operators), embedding_names


def _build_embedding_norm(shape: TransformerShape) -> Elementwise:
    name = "embedding norm"
    if shape.traits.has_inner_norm_weight:
        return build_hidden_norm(name, shape)
    return build_weightless_norm(name, shape.sequence_length * shape.hidden, shape)


def _build_per_layer_embeddings(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the extra embeddings for each block: a lookup and a hidden-state projection."""
    seq_len = shape.sequence_length
    features = shape.layers * shape.layer_inputs
    return (
        Embedding("layer inputs", shape.layer_vocabulary, features, seq_len),
        Linear("layer input projection", seq_len, shape.hidden, features, bias=False),
        build_norm("layer input norm", seq_len * features, shape.layer_inputs, None),
    )


def _build_final_norm(shape: TransformerShape) -> tuple[Operator, ...]:
    if shape.streams > 1:
        return build_stream_merge(shape)
    return (build_hidden_norm("final norm", shape),) if shape.traits.has_final_norm else ()


def _build_head(shape: TransformerShape) -> Layer:
    seq_len = shape.sequence_length
    hidden = shape.hidden
    vocabulary = shape.vocabulary
    is_bert = shape.family == "bert"
    final_norm = _build_final_norm(shape)
    if shape.is_classifier:
        before_classifier = () if is_bert else final_norm
        operators = (*before_classifier, *_build_classifier(shape))
        return Layer("head", operators, seq_len, role="head")
    before_logits = _build_bert_heads(shape) if is_bert else final_norm
    has_pooler = shape.traits.has_pooler
    logits = Linear(
        "logits",
        seq_len,
        hidden,
        vocabulary,
        bias=is_bert or shape.traits.head_bias,
        split=Split.COLUMN,
        owns_weight=not shape.tied,
        is_padded=shape.kernels not in {*HF_KERNELS, "eager"},
    )

    # The loss costs bytes per logit, which depend on its kernels and on whether it runs in fp32.
    elements = float(seq_len * vocabulary)
    cost = LOSS[shape.loss_kernels]
    hf_impl = shape.hf_implementation
    keeps_dtype = not (shape.upcasts_logits or shape.has_fused_loss)
    if keeps_dtype:
        cost = without_upcast(cost)
    if hf_impl and hf_impl.caps_logits and shape.loss_kernels == shape.kernels:
        cost = SOFTCAP.followed_by(cost)
    metrics = (_build_metric_losses(elements, shape.loss_metrics),) if shape.loss_metrics else ()
    loss = Elementwise(
        "cross entropy",
        forward_bytes=elements * cost.forward_bytes,
        backward_bytes=elements * cost.backward_bytes,
        # A chunked loss holds the logits of one chunk at a time.
        activation_bytes=elements * cost.saved_bytes / shape.loss_chunks,
        temporary_bytes=elements * cost.temporary_bytes / shape.loss_chunks,
        split=Split.INNER,
        launches=cost.launches,
        scales_with_dtype=keeps_dtype,
        kind="loss",
        function=Loss("cross entropy", shape.loss_chunks, shape.loss_kernels == "engine"),
        passes=cost.passes(elements),
    )
    return Layer(
        "head",
        (*before_logits, logits, *metrics, loss),
        seq_len,
        role="head",
        tied_to="embedding" if shape.tied else None,
        operator_inputs=_BERT_HEAD_INPUTS if has_pooler else SEQUENTIAL,
        skip_outputs=("next sentence",) if has_pooler else (),
    )


def _build_classifier(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build a classification head and its loss, which every TP rank computes in full.

    BERT-like models and encoder-decoders classify a sequence from one token, through one hidden
    layer. Decoders score every token without a bias, and keep the last. Dropout is not counted.

    Source: transformers 5.27, `BertForSequenceClassification`, `GenericForSequenceClassification`
    and their counterparts for tokens.
    """
    seq_len = shape.sequence_length
    hidden = shape.hidden
    labels = shape.num_labels
    if shape.task == "token-classification":
        classifier = Linear("classifier", seq_len, hidden, labels)
        return classifier, build_cross_entropy("cross entropy", labels, seq_len)
    loss = build_cross_entropy("cross entropy", labels)
    if shape.family == "bert" or shape.has_encoder:
        return *_build_pooler(hidden), Linear("classifier", 1, hidden, labels), loss
    return Linear("classifier", seq_len, hidden, labels, bias=False), loss


def _build_pooler(hidden: int) -> tuple[Operator, ...]:
    """Build BERT's hidden layer on the first token of each sample."""
    return (
        Linear("pooler", 1, hidden, hidden),
        # tanh reads and writes once. The next GEMM saves its output.
        Elementwise(
            "pooler tanh",
            forward_bytes=4.0 * hidden,
            backward_bytes=6.0 * hidden,
            function=Activation("tanh"),
        ),
    )


def _build_metric_losses(elements: float, num_metrics: int) -> Elementwise:
    """Build the extra cross-entropy passes that logged metrics run on the logits.

    Each is the forward pass of torch's `cross_entropy`, whichever kernels the training loss
    uses. Under autocast it upcasts the logits and writes the log-softmax.

    Limits: Composer does this after the backward pass, when the activations are freed, so its 10
    bytes per logit do not count towards the peak.

    Source: mosaicml/composer v0.16.4, `composer/trainer/trainer.py`
    (`_eval_train_metrics`) and `composer/metrics/nlp.py`.
    """
    cost = LOSS["eager"]
    return Elementwise(
        "metrics",
        forward_bytes=elements * cost.forward_bytes * num_metrics,
        backward_bytes=0.0,
        split=Split.INNER,
        launches=(cost.launches[0] * num_metrics, 0),
        scales_with_dtype=False,
        kind="loss",
        function=Loss("cross entropy"),
        passes=cost.passes(elements * num_metrics),
    )


def _build_bert_heads(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build BERT's pre-training heads, up to the logits.

    Next-sentence prediction reads only the first token, so its GEMMs have one row per sample. The
    masked-LM head transforms every token.
    """
    seq_len = shape.sequence_length
    hidden = shape.hidden
    pooler_operators = (*_build_pooler(hidden), Linear("next sentence", 1, hidden, 2))
    return (
        *(pooler_operators if shape.traits.has_pooler else ()),
        Linear("mlm transform", seq_len, hidden, hidden),
        build_activation("mlm gelu", seq_len * hidden, Split.NONE),
        build_hidden_norm("mlm norm", shape),
    )
