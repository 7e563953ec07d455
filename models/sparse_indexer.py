"""The indexer of DeepSeek's sparse attention, which selects the keys of each query.

A few small heads score every key for every query, and the top w keys are selected. The scores stay
inside the kernel, which writes only the indices. All attention heads share the selection, so every
TP rank computes it.

Assumes: the indexer is trained with the model, so its backward pass is that of a matmul.

Source: DeepSeek-V3.2, arXiv:2512.02556, section 2.1, from memory; its tensors are those
of huggingface/transformers.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.context_parallel import full_score_block
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.transformer_elementwise import build_parameter
from rehearsal.models.transformer_shape import IndexerShape, TransformerShape

_INDEX_BYTES = 4


@dataclass(frozen=True, slots=True)
class IndexerScores:
    """A kernel that scores all keys for each query and writes the top-k indices.

    Fields:
        compression_ratio: Tokens per key.
    """

    name: str
    heads: int
    seq_len: int
    head_dim: int
    top_k: int
    compression_ratio: int = 1

    split = Split.NONE
    parameters = 0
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
        return (self._kernel("I", shard, 2),)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because there is no weight."""
        del shard
        return ()

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the selected indices."""
        rows = self.seq_len * shard.samples / shard.sp_size
        return _INDEX_BYTES * rows * min(self.top_k, self.seq_len)


def build_indexer(shape: TransformerShape, indexer: IndexerShape) -> tuple[Operator, ...]:
    """Build the indexer's projections, norm and scoring kernel."""
    seq_len, hidden = shape.sequence_length, shape.hidden
    rank = shape.latent.query_rank if shape.latent else hidden
    heads, head_dim, has_weights = indexer
    query_projection = Linear("index queries", seq_len, rank, heads * head_dim, bias=False)
    out_features = head_dim + heads * has_weights
    key_projection = Linear(
        "index keys", seq_len, hidden, out_features, bias=False, saves_input=False
    )
    return (
        query_projection,
        key_projection,
        build_parameter("index norm", 2 * head_dim),
        IndexerScores("index scores", heads, seq_len, head_dim, shape.window),
    )
