"""The dimensions of a transformer, and what must hold between them.

Every message of a ValueError begins with the key of the plan that does not fit.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, get_args

from rehearsal.models.modeling import LLAMA, Modeling
from rehearsal.models.recurrence import Recurrence, SelectiveScan
from rehearsal.models.transformer_traits import TRAITS, Family, Traits

__all__ = [
    "Attention",
    "Compression",
    "Experts",
    "Family",
    "Indexer",
    "Kernels",
    "Kind",
    "Latent",
    "TransformerShape",
]

Attention = Literal["materialized", "flash", "masked"]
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

_POSITIVE = (
    "layers",
    "hidden",
    "heads",
    "sequence_length",
    "vocabulary",
    "feed_forward",
    "kv_heads",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """Feed-forward parts of which every token uses a few: a mixture of experts.

    Fields:
        experts: E, that a router chooses from in a block [1].
        top_k: k, that it chooses for a token [1].
        expert_feed_forward: inner width of one [1].
        shared_experts: further ones that every token uses; they are one wider part [1].
        dense_layers: first blocks that have a plain feed-forward part instead [1].
        capacity_factor: rows that an expert computes over those at balance: above 1
            it pads up to its capacity, below 1 it drops tokens [1].
        shared_width: inner width of what every token uses; 0 for that of the shared
            experts together [1].
        has_shared_gate: whether a number a token scales what the shared part gives.
        latent: features to which tokens are projected for experts; 0 for none [1].
        has_latent_norm: whether what comes back is normalised before it is projected.
        has_bias: whether router and experts have biases.
        has_norms: whether what experts read, and what they and the shared part give,
            is normalised by itself (Gemma 4).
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
    has_bias: bool = False
    has_norms: bool = False

    @property
    def shared(self) -> int:
        """Inner width of the part that every token uses [1]."""
        return self.shared_width or self.shared_experts * self.expert_feed_forward

    def __post_init__(self) -> None:
        """Refuse dimensions that no mixture has."""
        _refuse_below(self, ("experts", "top_k", "expert_feed_forward"), 1)
        _refuse_below(self, ("shared_experts", "dense_layers"), 0)
        if self.top_k > self.experts:
            raise ValueError(f"top_k: {self.top_k} exceeds the number of experts ({self.experts})")
        if not 0 < self.capacity_factor < float("inf"):
            raise ValueError(f"capacity_factor: {self.capacity_factor} is not positive")


@dataclass(frozen=True, slots=True, kw_only=True)
class Latent:
    """Attention whose keys and values come from a narrow latent vector (MLA).

    Fields:
        query_rank: width of the queries' latent vector; 0 without one [1].
        kv_rank: width of that of keys and values [1].
        plain_width: features of a head's query and key without a position [1].
        rotary_width: features that carry the position, if any; all heads share the
            key's [1].
        value_width: features of a head's value [1].

    Source: DeepSeek-V2, arXiv:2405.04434, section 2.1, from memory.
    """

    query_rank: int
    kv_rank: int
    plain_width: int
    rotary_width: int
    value_width: int

    def __post_init__(self) -> None:
        """Refuse dimensions that no such attention has."""
        _refuse_below(self, ("query_rank",), 0)
        _refuse_below(self, ("rotary_width",), 0)
        _refuse_below(self, ("kv_rank", "plain_width", "value_width"), 1)

    @property
    def key_width(self) -> int:
        """Features of a head's query and key [1]."""
        return self.plain_width + self.rotary_width


class Indexer(NamedTuple):
    """What chooses the keys that a query of sparse attention meets.

    Fields:
        heads: that score a key [1].
        width: features of one [1].
        has_weights: whether a token weighs the heads' scores.

    Source: DeepSeek-V3.2, arXiv:2512.02556, section 2.1, from memory.
    """

    heads: int
    width: int
    has_weights: bool = True


class Compression(NamedTuple):
    """Attention over a window, and over vectors that stand for several tokens.

    Fields:
        query_rank: width of the queries' latent vector [1].
        output_groups: of heads, projected apart [1].
        output_rank: width of what each gives [1].
        rate: tokens of a compressed vector; 0 without any [1].
        chosen: of them that a query meets; 0 for all [1].
        indexer: that chooses them, if any.
    """

    query_rank: int
    output_groups: int
    output_rank: int
    rate: int = 0
    chosen: int = 0
    indexer: Indexer | None = None


class Kind(NamedTuple):
    """Blocks that are not as the shape says in every field.

    Fields:
        name: of their layers.
        changes: fields of the shape, each with its value here.
    """

    name: str
    changes: tuple[tuple[str, Any], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TransformerShape:
    """Dimensions of a transformer; a ValueError names the one that does not fit.

    Fields:
        family: `gpt`, `bert` or `llama`.
        layers, hidden, heads: L, h, a [1].
        sequence_length: s [tokens].
        vocabulary: V, padded as it is trained [1].
        feed_forward: inner width; 4h for gpt and bert [1].
        kv_heads: key-value heads; a unless grouped [1].
        positions: rows of the learned position table; 0 for rotary [1].
        tied: whether the output layer shares the embedding table.
        attention: `materialized` stores the scores, as Megatron-LM did until 2022;
            `flash` is one fused kernel; `masked` is that with a dense mask for sliding
            windows, as transformers passes it to SDPA.
        kernels: between products: those of a training `library` (Megatron-LM), one for
            every operation of PyTorch (`eager`), the same but for the norm
            (`fused-norm`), those of Hugging Face's Llama (`huggingface`), also where
            torch.autocast has sums and norms in fp32 (`huggingface-autocast`), those
            that torch.compile makes (`compiled`) or XLA (`xla`), or Transformer
            Engine's (`engine`).
        has_liger: whether Liger's Triton kernels replace the norms, RoPE and gated
            activations of the `huggingface` kernels.
        fused_loss: whether one kernel makes loss and gradient of the logits; None for
            Transformer Engine's alone.
        loss_chunks: parts of the logits that are made one after another, each with its
            gradient [1].
        loss_metrics: losses computed again from the logits, for metrics alone [1].
        head_width: features of a head; 0 for h / a [1].
        experts: a mixture in place of the feed-forward part, if any.
        latent: of latent attention, if it is that.
        variant: traits that differ from those of the family, if any.
        modeling: how transformers implements the model type; None for Llama's, or for
            a GPT or BERT of no known type.
        window: tokens that flash attention looks back; 0 for all [1].
        windowed: share of the blocks that have this window [1].
        is_chunked: whether that looks back to the start of a chunk of as many tokens.
        value_width: features of a head's value; 0 for those of its key [1].
        kv_products: of keys and values, how many a block projects: 1 where values are
            the keys, 0 where both are an earlier block's [1].
        indexer: of sparse attention, whose window is the number of chosen keys.
        recurrence: what mixes tokens instead of attention, if anything.
        half: the one part that a block has, where it has not both.
        matrices: parts of which a search has left a single matrix.
        layer_inputs: features of a second embedding that every block adds to its own;
            0 without one [1].
        layer_vocabulary: rows of its table [1].
        compression: of attention that keeps several tokens as one, if it is that.
        streams: residual streams that blocks mix; 1 where there is nothing to mix [1].
        mixed_residuals: earlier states of the residual stream that each half of the
            last block weighs and adds; 0 where it reads the stream as it is [1].
        buckets: of distances between tokens, for each of which a head of this block has
            a trained score; 0 without any [1].
        side: of an encoder-decoder, what a block reads: its source, or its target and
            what the encoder gave. The first of the latter looks up the target.
        decoder_length: tokens of an encoder-decoder's target; 0 for s [1].
        encoder_length: in the shape of a decoder block, tokens of the source [1].
        kinds: of the blocks in turn; none where all are as the fields above say.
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
    attention: Attention = "materialized"
    kernels: Kernels = "library"
    has_liger: bool = False
    fused_loss: bool | None = None
    loss_chunks: int = 1
    loss_metrics: int = 0
    head_width: int = 0
    experts: Experts | None = None
    latent: Latent | None = None
    variant: Traits | None = None
    modeling: Modeling | None = None
    window: int = 0
    windowed: float = 1.0
    is_chunked: bool = False
    value_width: int = 0
    kv_products: int = 2
    indexer: Indexer | None = None
    recurrence: Recurrence | SelectiveScan | None = None
    half: Literal["mixer", "feed forward"] | None = None
    matrices: tuple[str, ...] = ()
    layer_inputs: int = 0
    layer_vocabulary: int = 0
    compression: Compression | None = None
    streams: int = 1
    mixed_residuals: int = 0
    buckets: int = 0
    side: Literal["source", "first target", "target"] | None = None
    decoder_length: int = 0
    encoder_length: int = 0
    kinds: tuple[Kind, ...] = ()

    def __post_init__(self) -> None:
        """Refuse dimensions that no such network has."""
        if self.family not in get_args(Family):
            allowed = ", ".join(get_args(Family))
            raise ValueError(f"family: {self.family!r} is not one of {allowed}")
        if self.attention not in get_args(Attention):
            allowed = ", ".join(get_args(Attention))
            raise ValueError(f"attention: {self.attention!r} is not one of {allowed}")
        _refuse_below(self, _POSITIVE, 1)
        _refuse_below(self, ("head_width",), 0)
        self._check_heads()
        self._check_parts()
        if 0 < self.positions < self.sequence_length:
            raise ValueError(
                f"sequence_length: {self.sequence_length} exceeds the"
                f" {self.positions} learned position embeddings"
            )

    @property
    def loss_kernels(self) -> Kernels:
        """Whose loss it is; without its own, Transformer Engine has a library's."""
        if self.fused_loss or (self.fused_loss is None and self.kernels == "engine"):
            return "engine"
        return "library" if self.kernels == "engine" else self.kernels

    @property
    def decoder(self) -> TransformerShape:
        """The shape as the decoder and the head see it: with the target's length."""
        source = self.sequence_length
        target = self.decoder_length or source
        return replace(self, sequence_length=target, encoder_length=source)

    @property
    def has_encoder(self) -> bool:
        """Whether some blocks read a source, and others write a target."""
        return any("side" in dict(kind.changes) for kind in self.kinds)

    @property
    def has_fused_attention(self) -> bool:
        """Whether one kernel computes attention, without storing the scores."""
        return self.attention != "materialized"

    @property
    def masked_share(self) -> float:
        """Share of the blocks for which transformers gives SDPA a dense mask [1]."""
        if self.modeling and self.modeling.always_masks:
            return 1.0
        return self.windowed if 0 < self.window <= self.sequence_length else 0.0

    @property
    def transformers_code(self) -> Modeling | None:
        """The implementation in transformers, if that is what runs."""
        if self.kernels not in {"huggingface", "huggingface-autocast"}:
            return None
        return self.modeling or (LLAMA if self.family == "llama" else None)

    @property
    def multiplies_apart(self) -> bool:
        """Whether queries, keys and values have a matrix each.

        As the Llamas of PyTorch have, and those of training libraries have not.
        """
        if code := self.transformers_code:
            return not code.fuses_qkv
        return self.traits.is_gated and self.kernels not in {"library", "engine"}

    @property
    def gates_apart(self) -> bool:
        """Whether the gate and up projections have a matrix each."""
        code = self.transformers_code
        return not code.fuses_gate_up if code else self.multiplies_apart

    def _check_heads(self) -> None:
        if not self.head_width and self.latent is None and self.hidden % self.heads:
            raise ValueError(
                f"heads: hidden size {self.hidden} is not divisible by {self.heads} attention heads"
            )
        if self.heads % self.kv_heads:
            raise ValueError(
                f"kv_heads: {self.heads} attention heads are not divisible by"
                f" {self.kv_heads} key-value heads"
            )

    def _check_parts(self) -> None:
        if self.experts is not None and self.experts.dense_layers > self.layers:
            first = self.experts.dense_layers
            raise ValueError(f"dense_layers: {first} exceeds the number of layers ({self.layers})")
        if self.experts is not None and self.family != "llama":
            raise ValueError(f"experts: MoE layers are not supported for the {self.family} family")
        if self.latent is None:
            return
        if not self.traits.is_rotary:
            raise ValueError(
                f"kv_rank: latent attention (MLA) is not supported for the {self.family} family"
            )
        if self.kv_heads != self.heads:
            raise ValueError(
                "kv_heads: latent attention (MLA) cannot be combined with GQA"
                f" ({self.kv_heads} key-value heads for {self.heads} heads)"
            )

    @property
    def traits(self) -> Traits:
        """Which operators a block is made of."""
        return self.variant or TRAITS[self.family]

    @property
    def kept(self) -> float:
        """What windows leave of a causal triangle, the mean over blocks [1].

        1 - v (1 - w / s)², where a share v of the blocks has a window of w tokens;
        1 - v (1 - w / s) where these are chunks.
        """
        if not 0 < self.window < self.sequence_length:
            return 1.0
        exponent = 1 if self.is_chunked else 2
        return 1 - self.windowed * (1 - self.window / self.sequence_length) ** exponent

    @property
    def head(self) -> int:
        """Features of a head, where attention is not latent [1]."""
        return self.head_width or self.hidden // self.heads

    @property
    def value(self) -> int:
        """Features of a head's value, where attention is not latent [1]."""
        return self.value_width or self.head

    @property
    def label(self) -> str:
        """What kind of network it is, as profiles list what they were fitted to."""
        parts = ["experts"] if self.experts else []
        parts += ["latent attention"] if self.latent else []
        parts += ["flash attention"] if self.has_fused_attention else []
        label = self.traits.label
        return f"{label} with {', '.join(parts)}" if parts else label


def _refuse_below(record: object, names: tuple[str, ...], least: int) -> None:
    for name in names:
        value = getattr(record, name)
        if value < least:
            raise ValueError(f"{name}: {value} is below {least}")
