"""DeepSeek's compressed attention (V4) and the indexer of its sparse attention (V3.2).

In V4, all heads share one vector per token as key and value. A query attends to the last w tokens,
and to compressed vectors of m tokens each: to all of them if m is large, and to the top k if m is
small. For s tokens, the fraction of the causal triangle is

    1 - (1 - w / s)² + (1 - (1 - k m / s)²) / m

The head outputs are projected in groups to a low rank, and then to the hidden size.

There are several residual streams (hyper-connections). Each sublayer reads a weighted sum of them
and writes to all, with weights from a linear layer.

Limits: V4 blocks do not support tensor parallelism.

Source: the tensors of DeepseekV4ForCausalLM in huggingface/transformers, which the tests count; Zhu
et al., Hyper-Connections, arXiv:2409.19606, from memory.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from rehearsal.models.attention_layers.context_parallel import full_score_block
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise.elementwise_costs import TRANSFORMERS_NORM
from rehearsal.models.elementwise.elementwise_functions import Normalisation
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators import Elementwise, Linear, Operator, ParameterFree, Split
from rehearsal.models.transformer_layers.transformer_elementwise import build_norm, build_parameter
from rehearsal.models.transformer_layers.transformer_shape import (
    CompressedAttentionShape,
    IndexerShape,
    TransformerShape,
)

OUTPUT_GROUPS = "output groups"
"""Name of the grouped output projection, which tensor parallelism cannot shard."""


def build_compressed_attention(
    shape: TransformerShape, compression: CompressedAttentionShape, core: tuple[Operator, ...]
) -> tuple[Operator, ...]:
    """Build the projections, the KV compressor and `core` or else a fused attention kernel."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    head_dim = shape.head_dim
    rank = compression.query_rank
    query_features = shape.heads * head_dim
    low_rank_features = compression.output_groups * compression.output_rank
    group_features = query_features // compression.output_groups
    grouped_projection = Linear(
        OUTPUT_GROUPS, seq_len, group_features, low_rank_features, bias=False
    )
    # That GEMM is as wide as one group, but saves the input of all.
    other_bytes = 2.0 * seq_len * (query_features - group_features)
    other_groups = Elementwise("other groups", 0.0, 0.0, other_bytes, launches=(0, 0))
    attention = FlashAttention(
        "attention",
        shape.heads,
        seq_len,
        head_dim,
        is_causal=True,
        kv_heads=1,
        window_fraction=_attended_fraction(shape, compression),
        has_own_kernel=True,
    )
    return (
        Linear("q", seq_len, hidden, rank, bias=False),
        build_norm("q norm", seq_len * rank, rank, Normalisation("rms", rank)),
        Linear("q up", seq_len, rank, query_features, bias=False),
        Linear("kv", seq_len, hidden, head_dim, bias=False, saves_input=False),
        build_norm("kv norm", seq_len * head_dim, head_dim, Normalisation("rms", head_dim)),
        *(_build_compressor(shape, compression) if compression.compression_ratio else ()),
        build_parameter("sinks", shape.heads),
        *(core or (attention,)),
        other_groups,
        grouped_projection,
        Linear("projection", seq_len, low_rank_features, hidden, bias=False),
    )


def _attended_fraction(shape: TransformerShape, compression: CompressedAttentionShape) -> float:
    """Return the fraction of the causal attention scores that compressed attention computes."""
    seq_len = shape.sequence_length
    compression_ratio = compression.compression_ratio
    window_fraction = 1 - max(1 - shape.window / seq_len, 0) ** 2
    if not compression_ratio:
        return min(window_fraction, 1.0)
    # A `top_k` of 0 selects all compressed keys.
    selected_tokens = compression.top_k * compression_ratio or seq_len
    return min(
        window_fraction + (1 - max(1 - selected_tokens / seq_len, 0) ** 2) / compression_ratio, 1.0
    )


def _build_compressor(
    shape: TransformerShape, compression: CompressedAttentionShape
) -> tuple[Operator, ...]:
    """Build the KV compressor and, if there is one, the top-k indexer.

    With an indexer, neighbouring compressed vectors overlap, which doubles the features.
    """
    head_dim = shape.head_dim
    indexer = compression.indexer
    seq_len = shape.sequence_length
    compression_ratio = compression.compression_ratio
    if indexer is None:
        return _build_compressor_projection(
            "compressor", shape, compression_ratio, head_dim, head_dim
        )
    index_head_dim = indexer.head_dim
    query_features = indexer.heads * index_head_dim
    query_rank = compression.query_rank
    head_weights = Linear("index weights", seq_len, shape.hidden, indexer.heads, bias=False)
    return (
        *_build_compressor_projection(
            "compressor", shape, compression_ratio, 2 * head_dim, head_dim
        ),
        *_build_compressor_projection(
            "index compressor", shape, compression_ratio, 2 * index_head_dim, index_head_dim
        ),
        Linear("index queries", seq_len, query_rank, query_features, bias=False, saves_input=False),
        replace(head_weights, saves_input=False),
        IndexerScores(
            "index scores",
            indexer.heads,
            seq_len,
            index_head_dim,
            compression.top_k,
            compression_ratio,
        ),
    )


def _build_compressor_projection(
    name: str, shape: TransformerShape, compression_ratio: int, features: int, head_dim: int
) -> tuple[Operator, ...]:
    seq_len = shape.sequence_length
    hidden = shape.hidden
    return (
        Linear(name, seq_len, hidden, 2 * features, bias=False, saves_input=False),
        build_parameter(f"{name} places and norm", compression_ratio * features + head_dim),
    )


def build_hyper_connections(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the hyper-connections that mix residual streams before and after a sublayer.

    The streams are read three times (to compute the mixing weights, to mix and to update them) and
    written once: 4 `num_streams` + 2 values per feature.
    """
    num_streams = shape.streams
    seq_len = shape.sequence_length
    hidden = shape.hidden
    elements = seq_len * hidden
    return (
        *_build_stream_norm(f"{name} norm", shape),
        Linear(f"{name} weights", seq_len, num_streams * hidden, num_streams**2 + 2 * num_streams),
        build_parameter(f"{name} scales", 3),
        Elementwise(
            name,
            forward_bytes=2.0 * (3 * num_streams + 2) * elements,
            backward_bytes=4.0 * (3 * num_streams + 2) * elements,
            activation_bytes=2.0 * elements,
        ),
    )


def _build_stream_norm(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the fp32 norm of all streams, which only Transformers does not fuse."""
    elements = shape.sequence_length * shape.hidden * shape.streams
    norm = build_norm(name, elements, 0, None, cost=TRANSFORMERS_NORM["rms-fp32-gain"])
    return (norm,) if shape.hf_implementation else ()


def build_stream_merge(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the merge of the residual streams after the last block."""
    num_streams = shape.streams
    seq_len = shape.sequence_length
    hidden = shape.hidden
    bytes_accessed = 2.0 * (num_streams + 1) * seq_len * hidden
    return (
        *_build_stream_norm("stream norm", shape),
        Linear("stream weights", seq_len, num_streams * hidden, num_streams),
        build_parameter("stream scale", 1),
        Elementwise("streams", bytes_accessed, 2 * bytes_accessed),
    )


_INDEX_BYTES = 4
_FP32_BYTES = 4


@dataclass(frozen=True, slots=True)
class IndexerScores(ParameterFree):
    """A kernel that scores all keys for each query and writes the top-k indices.

    Fields:
        compression_ratio: Tokens per key.
        is_eager: Whether it runs as in Transformers: unfused, and without a backward pass.
    """

    name: str
    heads: int
    seq_len: int
    head_dim: int
    top_k: int
    compression_ratio: int = 1
    is_eager: bool = False

    split = Split.NONE
    is_core_attention = False

    def _kernel(self, pass_letter: str, shard: ShardSpec, num_matmuls: int) -> KernelWork:
        block = full_score_block(self.seq_len, shard.cp_size, is_causal=True)
        heads = self.heads * shard.samples * shard.cp_size / shard.sp_size
        num_keys = block.num_keys / self.compression_ratio
        pairs_per_head = self.seq_len / shard.cp_size * self.seq_len / self.compression_ratio
        operand_elements = heads * block.num_queries * self.head_dim + num_keys * self.head_dim
        return KernelWork(
            f"{self.name} {pass_letter}",
            "attention",
            2.0 * num_matmuls * heads * pairs_per_head * self.head_dim,
            shard.dtype_bytes * num_matmuls * operand_elements,
            block.num_queries,
            num_keys,
            self.head_dim,
            num_matmuls * heads * block.unmasked_fraction,
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel for the scores, which runs one matmul."""
        return (self._kernel("F", shard, 1),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel for dQ and dK, which runs two matmuls."""
        return () if self.is_eager else (self._kernel("I", shard, 2),)

    def score_bytes(self, shard: ShardSpec) -> float:
        """Return the peak bytes of the scores, which only the eager code materializes."""
        if not self.is_eager:
            return 0.0
        num_pairs = shard.samples * self.seq_len**2 / self.compression_ratio
        # `matmul` copies the keys for each query. Scaling and ReLU then copy the scores twice.
        elements_per_pair = self.heads + max(self.head_dim, 2 * self.heads)
        return _FP32_BYTES * elements_per_pair * num_pairs

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the top-k key indices that are saved for backward."""
        num_queries = self.seq_len * shard.samples / shard.sp_size
        return _INDEX_BYTES * num_queries * min(self.top_k, self.seq_len)


def build_indexer(shape: TransformerShape, indexer: IndexerShape) -> tuple[Operator, ...]:
    """Build DeepSeek's sparse-attention indexer, which selects the top keys for each query.

    All attention heads share the selection, so every TP rank computes it.

    Assumes: the indexer is trained with the model, so its backward pass is that of a matmul.

    Source: DeepSeek-V3.2, arXiv:2512.02556, section 2.1, from memory; tensors as in
    huggingface/transformers.
    """
    seq_len = shape.sequence_length
    hidden = shape.hidden
    query_rank = shape.latent.query_rank if shape.latent else hidden
    heads, head_dim, has_weights = indexer
    query_projection = Linear("index queries", seq_len, query_rank, heads * head_dim, bias=False)
    out_features = head_dim + heads if has_weights else head_dim
    key_projection = Linear(
        "index keys", seq_len, hidden, out_features, bias=False, saves_input=False
    )
    return (
        query_projection,
        key_projection,
        build_parameter("index norm", 2 * head_dim),
        IndexerScores("index scores", heads, seq_len, head_dim, shape.window),
    )
