"""Fused attention, which never materializes its scores.

Forward runs two matmuls per tile. Backward recomputes the scores, so it runs five instead of four.
A causal mask skips half of the tiles.

FLOP are model FLOP over the full score matrix, so that MFU means the same with and without this
kernel. The dimensions are those that the kernel executes.

With context parallelism, a rank's queries attend to all keys, either in one kernel or in one kernel
per rank whose outputs are then merged. A sliding window skips the same fraction of every rank's
work.

Limits: grouped keys and values are read once per query head.

Source: Dao, FlashAttention-2, arXiv:2307.08691, sections 2.3 and 3.1; the merge, Liu et al., Ring
Attention, arXiv:2310.01889, section 3 (from memory); its eager form, pytorch/pytorch,
torch/distributed/tensor/experimental/_attention.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from rehearsal.models.attention_layers.context_parallel import ScoreBlock, full_score_block
from rehearsal.models.kernel_work import AttentionWork, KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators import ParameterFree, Split

_FORWARD_MATMULS = 2
_LOGSUMEXP_BYTES = 4  # log-sum-exp of a row, fp32
_FP32_BYTES = 4.0
_FP32_ADD_BYTES = 3 * _FP32_BYTES  # reads two and writes one


class _AttentionPass(NamedTuple):
    """The work of a forward or backward pass per query-key pair.

    Fields:
        num_matmuls: Executed matmuls of size `head_dim`, and of size `v_head_dim`. Model FLOP omit
            recomputation, so they use the second count for both.
        special_ops: Exponentials and equally slow arithmetic.
    """

    num_matmuls: tuple[int, int]
    special_ops: float


_FORWARD = _AttentionPass((1, 1), 1.0)
# Over the key dimension: the scores, dQ and dK. Over the value dimension: dV and dP.
_BACKWARD = _AttentionPass((3, 2), 2.5)


@dataclass(frozen=True, slots=True)
class FlashAttention(ParameterFree):
    """The FlashAttention operator, which computes softmax(Q Kᵀ) V in one fused kernel.

    Fields:
        heads: Before sharding.
        v_head_dim: 0 if equal to `head_dim`.
        kv_heads: 0 if equal to `heads`.
        window_fraction: Fraction of the unmasked scores inside the sliding window.
        masked_fraction: Fraction of the blocks that pass their mask as a tensor. The kernel then
            computes every score.
        has_own_kernel: Whether the model brings a kernel, to which no library's limits apply.
    """

    name: str
    heads: int
    seq_len: int
    head_dim: int
    is_causal: bool
    v_head_dim: int = 0
    kv_heads: int = 0
    window_fraction: float = 1.0
    masked_fraction: float = 0.0
    has_own_kernel: bool = False

    split = Split.INNER
    is_core_attention = True

    def _kernel(
        self, name: str, shard: ShardSpec, attention_pass: _AttentionPass, block: ScoreBlock
    ) -> KernelWork:
        # `shard.samples` is already divided by the CP size, and so is the block.
        heads = self.heads * shard.samples * shard.cp_size / shard.tp_size
        v_head_dim = self.v_head_dim or self.head_dim
        key_matmuls, value_matmuls = attention_pass.num_matmuls
        num_matmuls = key_matmuls + value_matmuls
        model_features = value_matmuls * (self.head_dim + v_head_dim)
        # A sliding window and shorter sequences mask the same far keys, so they do not multiply.
        attended_fraction = min(self.window_fraction, shard.attended_fraction)
        pairs_per_head = attended_fraction * (self.seq_len / shard.cp_size) * self.seq_len
        num_pairs = heads * pairs_per_head * block.flop_fraction
        # q and the output per query, k and v per key.
        operand_elements = (
            heads * (block.num_queries + block.num_keys) * (self.head_dim + v_head_dim)
        )
        executed_features = key_matmuls * self.head_dim + value_matmuls * v_head_dim
        # The windowed blocks are those that pass a mask, so the others have no window.
        computed_fraction = shard.attended_fraction if self.masked_fraction else attended_fraction
        attention = AttentionWork(
            heads,
            block.unmasked_fraction * computed_fraction,
            2.0 * executed_features,
            attention_pass.special_ops,
            heads * block.num_queries * self._exposed_bytes_per_query(shard, attention_pass),
            is_backward=attention_pass is _BACKWARD,
            head_dim=self.head_dim,
            masked_fraction=self.masked_fraction,
            v_head_dim=v_head_dim,
        )
        return KernelWork(
            name,
            "attention",
            2.0 * num_pairs * model_features,
            shard.dtype_bytes * operand_elements * num_matmuls / _FORWARD_MATMULS,
            block.num_queries,
            block.num_keys,
            executed_features / num_matmuls,
            num_matmuls * heads * block.unmasked_fraction * attended_fraction,
            # The last character of the name is the pass: F or I.
            function=f"flash attention {name[-1]}",
            attention=attention,
        )

    def _exposed_bytes_per_query(self, shard: ShardSpec, attention_pass: _AttentionPass) -> float:
        """Return the memory traffic per query that does not overlap with matmuls.

        A thread block first reads its queries and finally writes its outputs. In backward, a
        preceding kernel multiplies the outputs by their gradients and zeroes the fp32 dQ
        accumulator, and a following kernel casts that accumulator.
        """
        v_head_dim = self.v_head_dim or self.head_dim
        if attention_pass is _FORWARD:
            return shard.dtype_bytes * (self.head_dim + v_head_dim)
        return (
            shard.dtype_bytes * (2 * v_head_dim + self.head_dim) + 2 * _FP32_BYTES * self.head_dim
        )

    def _full_score_block(self, shard: ShardSpec) -> ScoreBlock:
        return full_score_block(self.seq_len, shard.cp_size, is_causal=self.is_causal)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward kernel, which runs two matmuls."""
        return (self.forward_block(self._full_score_block(shard), shard),)

    def forward_block(self, block: ScoreBlock, shard: ShardSpec) -> KernelWork:
        """Return the forward kernel for one block of scores."""
        return self._kernel(f"{self.name} F", shard, _FORWARD, block)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the backward kernel, which runs five matmuls."""
        return (self.backward_block(self._full_score_block(shard), shard),)

    def backward_block(self, block: ScoreBlock, shard: ShardSpec) -> KernelWork:
        """Return the backward kernel for one block of scores."""
        return self._kernel(f"{self.name} I", shard, _BACKWARD, block)

    def merge_outputs_kernel(self, shard: ShardSpec, *, is_eager: bool = False) -> KernelWork:
        """Return the kernel that merges a ring-attention step's output into the running output.

        It reads two tensors and writes one, rescaled by each row's log-sum-exp. With `is_eager`, an
        upcast, two subtractions and a multiplication are separate kernels, and a step that updates
        half of the rows also concatenates the halves.
        """
        v_head_dim = self.v_head_dim or self.head_dim
        num_elements = self.heads / shard.tp_size * shard.samples * self.seq_len * v_head_dim
        name = f"{self.name} sum F"
        if not is_eager:
            return memory_kernel(name, 3 * shard.dtype_bytes * num_elements)
        bytes_per_element = 2 * _FP32_ADD_BYTES + _FP32_BYTES + _FP32_BYTES + _upcast_bytes(shard)
        return memory_kernel(
            name, _mean_balanced_step_bytes(bytes_per_element) * num_elements, launches=6
        )

    def merge_gradients_kernel(self, shard: ShardSpec, *, is_eager: bool = False) -> KernelWork:
        """Return the kernels that accumulate a ring step's dQ, dK and dV.

        Eager PyTorch accumulates in fp32, and concatenates dK and dV, repeated for all heads, into
        one message.
        """
        heads = self.heads / shard.tp_size
        num_elements = heads * shard.samples * self.seq_len * self.head_dim
        name = f"{self.name} sum I"
        if not is_eager:
            num_bytes = 3 * (shard.dtype_bytes * num_elements + self.key_value_bytes(shard))
            return memory_kernel(name, num_bytes, launches=2)
        num_bytes = (
            3 * _mean_balanced_step_bytes(2 * _FP32_BYTES + shard.dtype_bytes) + 2 * 2 * _FP32_BYTES
        )
        return memory_kernel(name, num_bytes * num_elements, launches=7)

    def key_value_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the rank's local keys and values.

        If there are more TP ranks than KV heads, each rank holds one head.
        """
        heads = max((self.kv_heads or self.heads) / shard.tp_size, 1.0)
        kv_features = self.head_dim + (self.v_head_dim or self.head_dim)
        return shard.dtype_bytes * shard.samples * self.seq_len * heads * kv_features

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the log-sum-exp bytes saved for backward; the next GEMM saves the output."""
        num_query_rows = self.heads * self.seq_len * shard.samples / shard.tp_size
        return _LOGSUMEXP_BYTES * num_query_rows


def _upcast_bytes(shard: ShardSpec) -> float:
    """Return the bytes per element of a cast to fp32, or 0 if already fp32."""
    return shard.dtype_bytes + _FP32_BYTES if shard.dtype_bytes < _FP32_BYTES else 0.0


def _mean_balanced_step_bytes(bytes_per_element: float) -> float:
    """Return the mean memory traffic per element over load-balanced ring-attention steps.

    Half of the steps update only half of the rows, and then concatenate both halves.
    """
    return (bytes_per_element + bytes_per_element / 2 + 2 * _FP32_BYTES) / 2
