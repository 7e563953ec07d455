"""The dimensions of a transformer, and their validation.

Every `ValueError` message starts with the offending plan key. Field names are plan keys or appear
in export messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, get_args

from rehearsal.models.attention_layers.state_space_scan import MixerShape
from rehearsal.models.transformer_layers.hf_implementation import LLAMA, HfImplementation
from rehearsal.models.transformer_layers.transformer_traits import (
    TRAITS_BY_FAMILY,
    Family,
    TransformerTraits,
)
from rehearsal.models.transformer_layers.vision_shape import IdleEncoder, VisionShape

AttentionKind = Literal["materialized", "flash", "masked"]
LossPrecision = Literal["fp32", "bf16", "fp16"]
Task = Literal["language-modeling", "sequence-classification", "token-classification"]
Kernels = Literal[
    "library",
    "eager",
    "fused-norm",
    "huggingface",
    "huggingface-autocast",
    "compiled",
    "xla",
    "engine",
]
PatchedKernels = Literal["liger", "unsloth"]
"""Libraries that patch fused norms, RoPE, gates and a chunked loss into Hugging Face's code."""

HF_KERNELS: tuple[Kernels, ...] = ("huggingface", "huggingface-autocast")
"""Backends that run Hugging Face's code without patches."""
HF_MODULE_KERNELS = (*HF_KERNELS, *get_args(PatchedKernels))
"""The values of `model.kernels` that run Hugging Face's modules, patched or not."""
UNFUSED_BACKENDS: tuple[Kernels, ...] = ("eager", "fused-norm", *HF_KERNELS)
"""Backends with one kernel per PyTorch operator, except possibly for the norm."""

_POSITIVE_FIELDS = (
    "layers",
    "hidden",
    "heads",
    "sequence_length",
    "vocabulary",
    "feed_forward",
    "kv_heads",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MoeShape:
    """The dimensions of a mixture-of-experts layer.

    Fields:
        expert_feed_forward: FFN hidden size of one expert.
        shared_experts: Experts that every token uses, merged into one shared MLP.
        dense_layers: Leading blocks that have a dense MLP instead of experts.
        capacity_factor: Above 1 experts pad to their capacity; below 1 they drop tokens.
        shared_width: FFN hidden size of the shared MLP; 0 derives it from `shared_experts`.
        has_shared_gate: Whether a per-token scalar gates the shared MLP's output.
        latent: Dimension to which tokens are projected for the experts; 0 for none.
        has_latent_norm: Whether a norm precedes the projection from `latent` back to the hidden
            size.
        has_expert_norms: Whether the latent input and each expert's output are normalised.
        has_bias: Whether the router and the experts have biases.
        has_norms: Whether the experts' input and output and the shared MLP's output are normalised
            (Gemma 4).
        has_output_norm: Whether the sum of the routed and shared experts is normalised.
        node_limit: The most nodes that the router sends a token to (`topk_group`); 0 for no limit.
    """

    experts: int
    top_k: int
    expert_feed_forward: int
    shared_experts: int = 0
    dense_layers: int = 0
    capacity_factor: float = 1.0
    shared_width: int = 0
    has_shared_gate: bool = False
    latent: int = 0
    has_latent_norm: bool = False
    has_expert_norms: bool = False
    has_bias: bool = False
    has_norms: bool = False
    has_output_norm: bool = False
    node_limit: int = 0

    @property
    def shared_ffn_hidden(self) -> int:
        """FFN hidden size of the MLP into which an MoE layer's shared experts are merged."""
        return self.shared_width or self.shared_experts * self.expert_feed_forward

    def __post_init__(self) -> None:
        """Raise `ValueError` if an expert count, size or the capacity factor is out of range."""
        _check_minimum(self, ("experts", "top_k", "expert_feed_forward"), 1)
        _check_minimum(self, ("shared_experts", "dense_layers"), 0)
        if self.top_k > self.experts:
            raise ValueError(f"top_k: {self.top_k} exceeds the number of experts ({self.experts})")
        if not 0 < self.capacity_factor < float("inf"):
            raise ValueError(f"capacity_factor: {self.capacity_factor} is not positive")


@dataclass(frozen=True, slots=True, kw_only=True)
class MlaShape:
    """The dimensions of multi-head latent attention (MLA), with their Hugging Face names.

    Fields:
        q_lora_rank: Rank of the query projection; 0 for a full-rank one.
        kv_lora_rank: Rank of the latent from which keys and values are projected.
        qk_nope_head_dim: Features of a head's query and key without RoPE.
        qk_rope_head_dim: Those with RoPE. All heads share this part of the key.
        v_head_dim: Features of a head's value.

    Source: DeepSeek-V2, arXiv:2405.04434, section 2.1, from memory.
    """

    q_lora_rank: int
    kv_lora_rank: int
    qk_nope_head_dim: int
    qk_rope_head_dim: int
    v_head_dim: int

    def __post_init__(self) -> None:
        """Raise `ValueError` if a latent rank or head dimension is too small."""
        _check_minimum(self, ("q_lora_rank", "qk_rope_head_dim"), 0)
        _check_minimum(self, ("kv_lora_rank", "qk_nope_head_dim", "v_head_dim"), 1)

    @property
    def qk_head_dim(self) -> int:
        """Head dimension of queries and keys."""
        return self.qk_nope_head_dim + self.qk_rope_head_dim


class IndexerShape(NamedTuple):
    """The dimensions of the indexer that selects keys for sparse attention.

    Fields:
        has_head_weights: Whether a linear layer weights the heads' scores.
        pool_size: Tokens whose keys are averaged into one, and selected together.
        has_pool_gates: Whether that average has learned weights.
        is_fused: Whether one linear layer computes queries and keys.

    Source: DeepSeek-V3.2, arXiv:2512.02556, section 2.1, from memory.
    """

    heads: int
    head_dim: int
    has_head_weights: bool = True
    pool_size: int = 1
    has_pool_gates: bool = False
    is_fused: bool = False


class ConnectionShape(NamedTuple):
    """How a sublayer reads and writes several residual streams.

    Fields:
        gate_rank: Rank of the gates on each feature that is read; 0 for one weight per stream.
        sinkhorn_iterations: They normalise the matrix that mixes the streams; 0 without one.
        norms_input: Whether the streams are normalised before the weights are computed from them.
        has_merge_weights: Whether the final sum of the streams has learned weights.
    """

    gate_rank: int = 0
    sinkhorn_iterations: int = 0
    norms_input: bool = True
    has_merge_weights: bool = True


class NgramShape(NamedTuple):
    """The dimensions of a block's n-gram embedding, in which each hash selects one row."""

    hashes: int
    rows: int
    row_width: int
    conv_kernel: int


class CompressedAttentionShape(NamedTuple):
    """The dimensions of attention over a window and compressed keys.

    Fields:
        output_groups: Groups of heads that have separate output projections.
        output_rank: Output features of each such projection.
        compression_ratio: Tokens per compressed key; 0 for no compression.
        top_k: Compressed keys that the indexer selects per query; 0 for all.
    """

    q_lora_rank: int
    output_groups: int
    output_rank: int
    compression_ratio: int = 0
    top_k: int = 0
    indexer: IndexerShape | None = None


class BlockKind(NamedTuple):
    """One block variant of a hybrid model: its name and the dimensions that it overrides."""

    name: str
    overrides: tuple[tuple[str, Any], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TransformerShape:
    """The dimensions of a transformer.

    Fields:
        vocabulary: Including the padding used in training.
        feed_forward: FFN hidden size.
        positions: Rows of the learned position table; 0 for RoPE.
        tied: Whether the output layer shares the embedding table.
        attention: `materialized` stores the scores. `flash` is one fused kernel. `masked` is SDPA
            with Hugging Face's dense mask for sliding windows.
        kernels: Backend of the non-GEMM kernels. `library` is Megatron-LM, `engine` Transformer
            Engine, `compiled` torch.compile, and `fused-norm` eager PyTorch with a fused norm.
            `huggingface-autocast` has fp32 residuals and norms.
        has_liger: Whether `PatchedKernels` replace Hugging Face's norms, RoPE and gates.
        fused_loss: Whether one kernel computes the loss and its gradient; None means only with
            Transformer Engine.
        loss_precision: The dtype in which an unfused loss reads the logits; see `upcasts_logits`.
        loss_chunks: Chunks of logits that are processed in turn, each with its backward.
        loss_metrics: Extra cross-entropy passes over the logits, for logged metrics.
        task: What the output head predicts.
        num_labels: Outputs of a classification head.
        stated_head_dim: Head dimension; 0 for hidden / heads.
        variant: Norms, biases and other architectural choices; None for the defaults of `family`.
        modeling: The operators that Hugging Face uses; None for Llama's, or for a GPT or BERT of
            unknown model type.
        window: Sliding-window size of fused attention; 0 for full attention.
        windowed: Fraction of the blocks that use the window.
        is_chunked: Whether tokens attend within fixed chunks of `window` tokens, which do not
            slide.
        rotary_fraction: Fraction of the blocks that apply RoPE, if the model has it.
        stated_v_head_dim: Value head dimension; 0 if equal to the key's.
        kv_products: Number of K and V projections: 1 if the values are the keys, 0 if both come
            from an earlier block. With MLA, 0 reuses an earlier block's KV latent.
        indexer: Selects `window` keys per query for sparse attention.
        recurrence: A state-space, linear-attention or convolution layer that replaces attention.
        has_both_mixers: Whether attention runs in parallel with `recurrence` instead.
        half: The block's only sublayer, where `mixer` is attention or `recurrence`; None if it has
            both.
        matrices: Sublayers (`mixer`, `feed forward`) that are replaced by one linear layer.
        layer_inputs: Dimension of an extra token embedding for each block; 0 for none.
        layer_vocabulary: Rows of the table of those embeddings.
        streams: Parallel residual streams, which sublayers reach through `connections`.
        ngrams: An embedding of the latest tokens, which the block first adds to the streams.
        mixed_residuals: Earlier blocks' outputs that each sublayer of the last block sums with
            learned weights; 0 for ordinary residuals.
        buckets: Relative-position buckets whose biases this block owns.
        side: Encoder block (`source`) or decoder block (`target`). The `first target` block also
            embeds the decoder's tokens.
        decoder_length: Decoder tokens of an encoder-decoder; 0 for `sequence_length`.
        encoder_length: Encoder tokens; set only in `decoder_shape`.
        kinds: The fields that each block overrides, repeated cyclically; empty if all blocks are
            equal.
        vision: The checkpoint's vision encoder, if it is supported. `add_vision_encoder` builds it.
        idle_encoders: The checkpoint's other encoders, of which only the weights are modelled.
    """

    family: Family
    layers: int
    hidden: int
    heads: int
    sequence_length: int
    vocabulary: int
    feed_forward: int
    kv_heads: int
    positions: int
    tied: bool
    attention: AttentionKind = "materialized"
    kernels: Kernels = "library"
    has_liger: bool = False
    fused_loss: bool | None = None
    loss_precision: LossPrecision | None = None
    loss_chunks: int = 1
    loss_metrics: int = 0
    task: Task = "language-modeling"
    num_labels: int = 2
    stated_head_dim: int = 0
    experts: MoeShape | None = None
    latent: MlaShape | None = None
    variant: TransformerTraits | None = None
    modeling: HfImplementation | None = None
    window: int = 0
    windowed: float = 1.0
    is_chunked: bool = False
    rotary_fraction: float = 1.0
    stated_v_head_dim: int = 0
    kv_products: int = 2
    indexer: IndexerShape | None = None
    recurrence: MixerShape | None = None
    has_both_mixers: bool = False
    half: Literal["mixer", "feed forward"] | None = None
    matrices: tuple[str, ...] = ()
    layer_inputs: int = 0
    layer_vocabulary: int = 0
    compression: CompressedAttentionShape | None = None
    streams: int = 1
    connections: ConnectionShape = ConnectionShape()  # noqa: RUF009 - a tuple
    ngrams: NgramShape | None = None
    mixed_residuals: int = 0
    buckets: int = 0
    side: Literal["source", "first target", "target"] | None = None
    decoder_length: int = 0
    encoder_length: int = 0
    kinds: tuple[BlockKind, ...] = ()
    vision: VisionShape | None = None
    idle_encoders: tuple[IdleEncoder, ...] = ()

    def __post_init__(self) -> None:
        """Raise `ValueError` if a dimension is out of range or inconsistent with another."""
        if self.family not in get_args(Family):
            choices = ", ".join(get_args(Family))
            raise ValueError(f"family: {self.family!r} is not one of {choices}")
        if self.attention not in get_args(AttentionKind):
            choices = ", ".join(get_args(AttentionKind))
            raise ValueError(f"attention: {self.attention!r} is not one of {choices}")
        _check_minimum(self, _POSITIVE_FIELDS, 1)
        if self.stated_head_dim < 0:
            raise ValueError(f"head_dim: {self.stated_head_dim} is below 0")
        self._check_heads()
        self._check_moe_and_mla()
        if 0 < self.positions < self.sequence_length:
            raise ValueError(
                f"sequence_length: {self.sequence_length} exceeds the"
                f" {self.positions} learned position embeddings"
            )

    @property
    def loss_kernels(self) -> Kernels:
        """Kernel backend of the loss.

        Without fusion, Transformer Engine's loss is Megatron-LM's, and a compiled model's is eager.
        """
        if self.kernels == "compiled":
            return "eager" if self.fused_loss is False else "compiled"
        if self.fused_loss or (self.fused_loss is None and self.kernels == "engine"):
            return "engine"
        return "library" if self.kernels == "engine" else self.kernels

    @property
    def has_fused_loss(self) -> bool:
        """Whether the loss reads the logits as they are, without a copy."""
        return self.loss_kernels in {"engine", "compiled", "xla"}

    @property
    def upcasts_logits(self) -> bool:
        """Whether an unfused loss runs in fp32, as it does unless the code is known not to."""
        if self.loss_precision:
            return self.loss_precision == "fp32"
        hf_impl = self.hf_implementation
        return hf_impl is None or hf_impl.upcasts_logits or self.kernels == "huggingface-autocast"

    @property
    def decoder_shape(self) -> TransformerShape:
        """The shape of the decoder and the head, with the target's sequence length."""
        source_length = self.sequence_length
        target_length = self.decoder_length or source_length
        return replace(self, sequence_length=target_length, encoder_length=source_length)

    def block_shape(self, kind: BlockKind) -> TransformerShape:
        """Return the dimensions of the blocks of one of `kinds`."""
        block = self._apply_kind(kind)
        # On its own, a block without a window would read `masked` as a mask for padding.
        if self.attention == "masked" and not block.masked_block_fraction and self.has_window:
            return replace(block, attention="flash")
        return block

    def _apply_kind(self, kind: BlockKind) -> TransformerShape:
        return replace(self, kinds=(), **dict(kind.overrides))

    def _iter_distinct_blocks(self) -> Iterator[TransformerShape]:
        return map(self._apply_kind, dict.fromkeys(self.kinds)) if self.kinds else iter([self])

    @property
    def is_decoder_block(self) -> bool:
        """Whether the shape is that of a block with cross-attention to an encoder."""
        return self.side in {"first target", "target"}

    @property
    def is_classifier(self) -> bool:
        """Whether a classification head replaces the logits over the vocabulary."""
        return self.task != "language-modeling"

    @property
    def has_encoder(self) -> bool:
        """Whether the model is an encoder-decoder."""
        return any("side" in dict(kind.overrides) for kind in self.kinds)

    @property
    def has_fused_attention(self) -> bool:
        """Whether one kernel computes attention, without storing the scores."""
        return self.attention != "materialized"

    @property
    def masked_block_fraction(self) -> float:
        """Fraction of one kind of blocks in which Hugging Face gives SDPA a dense mask."""
        if self.modeling and self.modeling.always_masks:
            return 1.0
        return self.windowed if 0 < self.window <= self.sequence_length else 0.0

    @property
    def has_masked_blocks(self) -> bool:
        """Whether Hugging Face gives SDPA a dense mask in any block, even without padding."""
        return any(block.masked_block_fraction for block in self._iter_distinct_blocks())

    @property
    def has_hf_flash_attention(self) -> bool:
        """Whether Hugging Face's code for this type can call FlashAttention's packages."""
        return self.modeling is None or self.modeling.has_flash_attention

    @property
    def mixers(self) -> list[MixerShape]:
        """The `recurrence` of each kind of block that has one."""
        return [block.recurrence for block in self._iter_distinct_blocks() if block.recurrence]

    @property
    def has_window(self) -> bool:
        """Whether any block attends only to a window, a chunk or a selection of the keys."""
        return any(block.window for block in self._iter_distinct_blocks())

    @property
    def has_sparse_attention(self) -> bool:
        """Whether any block selects or compresses its keys."""
        return any(block.indexer or block.compression for block in self._iter_distinct_blocks())

    @property
    def has_short_window(self) -> bool:
        """Whether a sliding window or a chunk is shorter than the sequence."""
        is_short = (0 < each.window < self.sequence_length for each in self._iter_distinct_blocks())
        return any(is_short) and not self.has_sparse_attention

    def without_window(self) -> TransformerShape:
        """Return the shape in which every block attends to all keys."""
        kinds = tuple(
            kind._replace(overrides=tuple(item for item in kind.overrides if item[0] != "window"))
            for kind in self.kinds
        )
        return replace(self, window=0, windowed=1.0, is_chunked=False, kinds=kinds)

    @property
    def hf_implementation(self) -> HfImplementation | None:
        """The Hugging Face implementation, if its kernels are selected."""
        if self.kernels not in HF_KERNELS:
            return None
        return self.modeling or (LLAMA if self.family == "llama" else None)

    @property
    def unmodelled_encoders(self) -> tuple[str, ...]:
        """The names of `idle_encoders`."""
        return tuple(encoder.name for encoder in self.idle_encoders)

    @property
    def has_unfused_qkv(self) -> bool:
        """Whether Q, K and V are separate GEMMs.

        PyTorch implementations of Llama keep them separate. Megatron-LM and Transformer Engine fuse
        them.
        """
        if hf_impl := self.hf_implementation:
            return not hf_impl.fuses_qkv
        return self.traits.is_gated and self.kernels not in {"library", "engine"}

    @property
    def has_unfused_gate_up(self) -> bool:
        """Whether the gate and up projections are separate GEMMs."""
        hf_impl = self.hf_implementation
        return not hf_impl.fuses_gate_up if hf_impl else self.has_unfused_qkv

    def _check_heads(self) -> None:
        if not self.stated_head_dim and self.latent is None and self.hidden % self.heads:
            raise ValueError(
                f"heads: hidden size {self.hidden} is not divisible by {self.heads} attention heads"
            )
        if self.heads % self.kv_heads:
            raise ValueError(
                f"kv_heads: {self.heads} attention heads are not divisible by"
                f" {self.kv_heads} key-value heads"
            )

    def _check_moe_and_mla(self) -> None:
        if self.experts is not None and self.experts.dense_layers > self.layers:
            num_dense = self.experts.dense_layers
            raise ValueError(
                f"dense_layers: {num_dense} exceeds the number of layers ({self.layers})"
            )
        if self.experts is not None and self.family != "llama":
            raise ValueError(f"experts: MoE layers are not supported for the {self.family} family")
        if self.latent is None:
            return
        if not self.traits.is_rotary:
            raise ValueError(
                "kv_lora_rank: latent attention (MLA) is not supported for the"
                f" {self.family} family"
            )
        if self.kv_heads != self.heads:
            raise ValueError(
                "kv_heads: latent attention (MLA) cannot be combined with GQA"
                f" ({self.kv_heads} key-value heads for {self.heads} heads)"
            )

    @property
    def traits(self) -> TransformerTraits:
        """The block's architectural choices, such as norm type, biases, RoPE and gating."""
        return self.variant or TRAITS_BY_FAMILY[self.family]

    @property
    def window_fraction(self) -> float:
        """Fraction of the causal attention scores in the sliding window, averaged over blocks."""
        if not 0 < self.window < self.sequence_length:
            return 1.0
        exponent = 1 if self.is_chunked else 2
        return 1 - self.windowed * (1 - self.window / self.sequence_length) ** exponent

    @property
    def head_dim(self) -> int:
        """Query and key head dimension, except for MLA."""
        return self.stated_head_dim or self.hidden // self.heads

    @property
    def v_head_dim(self) -> int:
        """Value head dimension, except for MLA."""
        return self.stated_v_head_dim or self.head_dim

    @property
    def label(self) -> str:
        """The family name, such as `llama with experts`, that calibration profiles record."""
        features = ["experts"] if self.experts else []
        features += ["latent attention"] if self.latent else []
        features += ["flash attention"] if self.has_fused_attention else []
        label = self.traits.label
        return f"{label} with {', '.join(features)}" if features else label


def _check_minimum(shape: object, field_names: tuple[str, ...], minimum: int) -> None:
    for name in field_names:
        value = getattr(shape, name)
        if value < minimum:
            raise ValueError(f"{name}: {value} is below {minimum}")
