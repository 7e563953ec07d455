"""DeepSeek's compressed attention (V4) and the indexer of its sparse attention (V3.2).

In V4, all heads share one vector per token as key and value. A query attends to the last w tokens,
and to compressed vectors of m tokens each: to all of them if m is large, and to the top k if m is
small. For s tokens, the fraction of the causal triangle is

    1 - (1 - w / s)² + (1 - (1 - k m / s)²) / m

The head outputs are projected in groups to a low rank, and then to the hidden size.

Limits: V4 blocks do not support tensor parallelism.

Source: the tensors of DeepseekV4ForCausalLM in huggingface/transformers, which the tests count.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from rehearsal.models.attention_layers.context_parallel import full_score_block
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise.elementwise_functions import Normalisation
from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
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
    rank = compression.q_lora_rank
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
    q_lora_rank = compression.q_lora_rank
    head_weights = Linear("index weights", seq_len, shape.hidden, indexer.heads, bias=False)
    return (
        *_build_compressor_projection(
            "compressor", shape, compression_ratio, 2 * head_dim, head_dim
        ),
        *_build_compressor_projection(
            "index compressor", shape, compression_ratio, 2 * index_head_dim, index_head_dim
        ),
        Linear(
            "index queries", seq_len, q_lora_rank, query_features, bias=False, saves_input=False
        ),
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


_INDEX_BYTES = 4
_FP32_BYTES = 4
_EAGER_SCORE_PASSES = 5
"""Transformers scales each head's fp32 score, applies a ReLU, and reads it again for the sum."""
_TOP_K_PASSES = 6
"""The summed fp32 scores are written, read for each of their four bytes, and read for the result.

That is the radix selection of `torch.topk` (`mbtopk` in aten/src/ATen/native/cuda/TensorTopK.cu).
"""
_EAGER_INDEXER_LAUNCHES = 60
"""With its norms, RoPE, masks and top-k: 37 to 88 in Mistral Large 4, Hy4, GLM-5.3 and Qwen4."""


@dataclass(frozen=True, slots=True)
class IndexerScores(ParameterFree):
    """A kernel that scores all keys for each query and writes the top-k indices.

    Fields:
        compression_ratio: Tokens per key.
        is_eager: Whether it runs as in Transformers: unfused, in fp32 and without a backward pass.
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
        """Return the kernel for the scores, which runs one matmul, and those of the selection."""
        matmul = self._kernel("F", shard, 1)
        score_bytes = _FP32_BYTES * self._count_pairs(shard) / shard.sp_size
        top_k = memory_kernel(f"{self.name} top-k F", _TOP_K_PASSES * score_bytes)
        if not self.is_eager:
            return matmul, top_k
        num_bytes = _EAGER_SCORE_PASSES * _FP32_BYTES * self.heads * self._count_pairs(shard)
        name = f"{self.name} sum F"
        head_sum = memory_kernel(name, num_bytes, launches=_EAGER_INDEXER_LAUNCHES - 1)
        return replace(matmul, is_fp32=True), head_sum, top_k

    def _count_pairs(self, shard: ShardSpec) -> float:
        return shard.samples * self.seq_len**2 / self.compression_ratio

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel for dQ and dK, which runs two matmuls."""
        return () if self.is_eager else (self._kernel("I", shard, 2),)

    def score_bytes(self, shard: ShardSpec) -> float:
        """Return the peak bytes of the scores, which only the eager code materializes."""
        if not self.is_eager:
            return 0.0
        # With several samples, `matmul` copies the keys for each query. Scaling and ReLU then copy
        # the scores twice.
        copied_key = self.head_dim if shard.samples > 1 else 0
        elements_per_pair = self.heads + max(copied_key, 2 * self.heads)
        return _FP32_BYTES * elements_per_pair * self._count_pairs(shard)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the saved top-k key indices; Transformers saves a mask instead."""
        if self.is_eager:
            return 0.0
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
    heads = indexer.heads
    head_dim = indexer.head_dim
    operators: list[Operator] = [*_build_index_projections(shape, indexer)]
    operators.append(build_parameter("index norm", 2 * head_dim))
    if indexer.has_head_weights:
        operators.append(
            Linear("index weights", seq_len, hidden, heads, bias=False, saves_input=False)
        )
    if indexer.has_pool_gates:
        operators += [
            Linear("index pool gates", seq_len, hidden, head_dim, bias=False, saves_input=False),
            build_parameter("index pool places", indexer.pool_size * head_dim),
        ]
    if shape.traits.has_query_scales:
        operators.append(build_parameter("index input norm and scales", 2 * (hidden + heads)))
    top_k = shape.window // indexer.pool_size
    scores = IndexerScores("index scores", heads, seq_len, head_dim, top_k, indexer.pool_size)
    return *operators, scores


def _build_index_projections(shape: TransformerShape, indexer: IndexerShape) -> tuple[Linear, ...]:
    """Build the indexer's queries, from MLA's query latent if there is one, and its single key."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    query_features = indexer.heads * indexer.head_dim
    keys = Linear("index keys", seq_len, hidden, indexer.head_dim, bias=False, saves_input=False)
    if indexer.is_fused:
        out_features = query_features + indexer.head_dim
        return (replace(keys, name="index queries and keys", out_features=out_features),)
    q_lora_rank = shape.latent.q_lora_rank if shape.latent else 0
    return Linear("index queries", seq_len, q_lora_rank or hidden, query_features, bias=False), keys
