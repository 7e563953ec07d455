"""The scan operator of state-space (Mamba) and linear-attention layers.

A block projects its input to queries, keys, values and gates, applies a short causal convolution,
updates one recurrent state per head, and projects the result.

The scan runs attention within chunks of c = `chunk_size` tokens, and passes a state of n x p =
`state_dim` x `head_dim` between them. Per token and head it takes 2 (w c n + v c p + d n p) FLOP,
where w, v and d count the key, value and state matmuls: 1, 1, 2 for Mamba-2, and 3, 2, 3 for the
gated delta rule. Backward recomputes each forward matmul and runs two more for it.

Limits: the masked half of a chunk is computed, as in real kernels. Mamba-1 is elementwise and has
no matmuls.

Source: Dao and Gu, arXiv:2405.21060, section 6; Yang et al., arXiv:2412.06464,
section 3, both from memory.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from rehearsal.models.kernel_work import KernelWork, ShardSpec, gemm_kernel
from rehearsal.models.operators.operator import ParameterFree, Split

_MATMUL_COUNTS = {"decay": (1, 1, 2), "delta": (3, 2, 3)}
"""The factors (w, v, d) of the formula above, by update rule."""
_PASS_COUNTS = {"decay": (4, 3, 6), "delta": (5, 10, 2), "feature-delta": (7, 24, 2)}
"""How often the forward kernels move tensors of the size of the keys, values and chunks' states."""
_FORWARD_LAUNCHES = 5


class ChunkedScanShape(NamedTuple):
    """The dimensions of a Mamba-2 or gated-delta-rule mixer.

    Fields:
        heads: Value heads, each with a state of `state_dim` x `head_dim`.
        num_groups: Query and key heads, which neighbouring value heads share.
        decay_rank: Rank of the projection to a per-feature decay (Kimi Linear); 0 for one decay per
            head.
        gate_rank: Rank of the output gate's projection; 0 for full rank.
    """

    rule: Literal["decay", "delta"]
    heads: int
    head_dim: int
    num_groups: int
    state_dim: int
    conv_kernel: int = 4
    has_conv_bias: bool = False
    projection_bias: bool = False
    chunk_size: int = 64
    decay_rank: int = 0
    gate_rank: int = 0

    @property
    def num_split_heads(self) -> int:
        """Heads that TP x CP must divide. Mamba-2 replicates its groups; the delta rule cannot."""
        return self.num_groups if self.rule == "delta" else self.heads


class SelectiveScanShape(NamedTuple):
    """The dimensions of a Mamba-1 mixer. Selection norms apply to the time step, B and C."""

    inner_dim: int
    state_dim: int
    dt_rank: int
    conv_kernel: int = 4
    has_conv_bias: bool = True
    projection_bias: bool = False
    has_selection_norms: bool = False


class ShortConvShape(NamedTuple):
    """The dimensions of LFM2's gated short convolution, a mixer without a scan."""

    inner_dim: int
    conv_kernel: int
    has_conv_bias: bool
    projection_bias: bool


MixerShape = ChunkedScanShape | SelectiveScanShape | ShortConvShape


@dataclass(frozen=True, slots=True)
class ChunkedScan(ParameterFree):
    """The chunked recurrence of a Mamba-2 or gated-delta-rule layer over all its heads."""

    name: str
    seq_len: int
    recurrence: ChunkedScanShape

    split = Split.INNER
    is_core_attention = False

    def _kernel(
        self, pass_letter: str, shard: ShardSpec, executed_factor: int, model_factor: int
    ) -> KernelWork:
        """Return the scan's forward or backward pass as one kernel.

        The two factors give its executed FLOP and model FLOP, relative to forward.
        """
        heads = self.recurrence.heads / shard.tp_size
        head_dim = self.recurrence.head_dim
        state_dim = self.recurrence.state_dim
        chunk_size = min(self.recurrence.chunk_size, self.seq_len)
        key_matmuls, value_matmuls, state_matmuls = _MATMUL_COUNTS[self.recurrence.rule]
        macs_per_token = chunk_size * (key_matmuls * state_dim + value_matmuls * head_dim)
        macs_per_token += state_matmuls * state_dim * head_dim
        num_token_heads = heads * shard.samples * self.seq_len
        gemm = gemm_kernel(
            f"{self.name} {pass_letter}",
            rows=chunk_size,
            columns=head_dim,
            inner=state_dim,
            # As many chunk-sized matmuls as give the executed multiply-adds.
            batch=executed_factor
            * num_token_heads
            * macs_per_token
            / (chunk_size * head_dim * state_dim),
            dtype_bytes=shard.dtype_bytes,
        )
        rule = "feature-delta" if self.recurrence.decay_rank else self.recurrence.rule
        key_passes, value_passes, state_passes = _PASS_COUNTS[rule]
        elements = key_passes * state_dim * self.recurrence.num_groups / self.recurrence.heads
        elements += (value_passes + state_passes * state_dim / chunk_size) * head_dim
        return replace(
            gemm,
            kind="grouped",
            flop=gemm.flop * model_factor / executed_factor,
            bytes_accessed=executed_factor * shard.dtype_bytes * num_token_heads * elements,
            launches=executed_factor * _FORWARD_LAUNCHES,
            scan=f"{rule} {pass_letter}",
            serial_chunks=shard.attended_fraction * self.seq_len / chunk_size,
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward scan kernel."""
        return (self._kernel("F", shard, 1, 1),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel for the gradients of queries, keys, values and gates."""
        return (self._kernel("I", shard, 3, 2),)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the convolved queries, keys and values saved for backward."""
        recurrence = self.recurrence
        features = recurrence.heads * recurrence.head_dim
        features += 2 * recurrence.num_groups * recurrence.state_dim
        elements = self.seq_len * features * shard.samples / shard.tp_size
        return shard.dtype_bytes * elements
