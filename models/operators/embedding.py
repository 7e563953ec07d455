"""Embedding tables with dense or sparse gradients."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators.operator import ParameterFree, Split, num_shards

_SPARSE_TABLE_DTYPE_BYTES = 4.0
"""Tables with sparse gradients are always stored in fp32."""


@dataclass(frozen=True, slots=True)
class Embedding:
    """An embedding lookup with a dense gradient.

    Fields:
        rows_per_sample: Lookups, such as the number of tokens.
        owns_table: False if the table belongs to another layer.
    """

    name: str
    num_embeddings: int
    embedding_dim: int
    rows_per_sample: int
    split: Split = Split.VOCABULARY
    is_frozen: bool = False
    owns_table: bool = True

    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of trainable weights that the operator owns."""
        is_counted = self.owns_table and not self.is_frozen
        return self.num_embeddings * self.embedding_dim if is_counted else 0

    def _lookup_bytes(self, shard: ShardSpec) -> float:
        return 2.0 * shard.dtype_bytes * shard.samples * self.rows_per_sample * self.embedding_dim

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that look up the embedding rows.

        A vocabulary-parallel table also masks and clamps the indices, and zeroes the rows of other
        ranks.
        """
        launches = 4 if self.split is Split.VOCABULARY else 1
        name = f"{self.name} F"
        num_bytes = self._lookup_bytes(shard)
        return (memory_kernel(name, num_bytes, launches=launches, function="embedding forward"),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because indices have no gradient."""
        del shard
        return ()

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the scatter-add into the dense gradient."""
        if self.is_frozen:
            return ()
        # A dense gradient is written in full, however few rows were looked up.
        table_bytes = shard.dtype_bytes * self.num_embeddings * self.embedding_dim
        bytes_accessed = self._lookup_bytes(shard) + table_bytes / num_shards(self.split, shard)
        return (memory_kernel(f"{self.name} W", bytes_accessed, function="embedding weight"),)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the int64 lookup indices that are saved for backward."""
        return 8.0 * shard.samples * self.rows_per_sample


@dataclass(frozen=True, slots=True)
class EmbeddingBag:
    """An embedding table whose lookups are summed, as in `nn.EmbeddingBag`.

    The gradient is sparse. The table is always stored in fp32.

    Fields:
        rows_per_sample: Rows per sample that are summed into one vector.
        num_replicas: Data-parallel ranks whose samples this GPU looks up.
    """

    name: str
    num_embeddings: int
    embedding_dim: int
    rows_per_sample: int = 1
    num_replicas: int = 1

    split = Split.NONE
    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of weights in the table."""
        return self.num_embeddings * self.embedding_dim

    def _bytes_accessed(self, shard: ShardSpec) -> float:
        """Return the memory traffic: one table row per lookup and one summed vector per sample."""
        row_bytes = _SPARSE_TABLE_DTYPE_BYTES * self.rows_per_sample + shard.dtype_bytes
        return shard.samples * self.num_replicas * self.embedding_dim * row_bytes

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel that gathers the rows and sums them per sample."""
        return (memory_kernel(f"{self.name} F", self._bytes_accessed(shard)),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because indices have no gradient."""
        del shard
        return ()

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel that writes one gradient row per lookup."""
        return (memory_kernel(f"{self.name} W", self._bytes_accessed(shard)),)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the int64 lookup indices that are saved for backward."""
        return 8.0 * shard.samples * self.num_replicas * self.rows_per_sample


@dataclass(frozen=True, slots=True)
class EmbeddingAllToAll(ParameterFree):
    """The all-to-all that sends embeddings from the tables' GPUs to the samples' GPUs.

    Gradients travel in the opposite direction.

    Fields:
        elements: Embedding elements that the GPU with the most tables sends if each data-parallel
            rank has one sample.
    """

    name: str
    elements: int

    split = Split.NONE
    is_core_attention = False

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because the operator only communicates."""
        del shard
        return ()

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because the operator only communicates."""
        del shard
        return ()

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return 0, because nothing is saved for backward."""
        del shard
        return 0.0

    def exchanged_bytes(self, shard: ShardSpec) -> float:
        """Return the largest per-GPU buffer of the all-to-all, in bytes."""
        return shard.dtype_bytes * shard.samples * self.elements
