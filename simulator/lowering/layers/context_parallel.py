"""Attention under context parallelism over c GPUs.

==========  =====================================================================
ring        c steps, each with the KV block of one GPU
  forward   every step but the last overlaps with sending KV to the next GPU
  backward  in reverse: the first step sends KV, the last sends KV gradients, and
            the others send both, because gradients accumulate along the ring
all-gather  one attention kernel over all keys and values
  forward   all-gather of KV
  backward  all-gather again, since only the local KV was saved, then a
            reduce-scatter of the KV gradients
ulysses     each GPU attends over full sequences with 1 / c of the heads
  forward   all-to-alls of Q, K and V, then of the output; KV heads are
            replicated first until c divides them
  backward  the same all-to-alls of the gradients, in reverse
==========  =====================================================================

Under every method, Megatron's linear-attention and Mamba-2 layers switch to a shard of the heads,
as Ulysses does. torchtitan's keep their tokens and exchange states.

Limits: remote keys and values are transient, and do not count as saved activations.

Source: ring, Liu et al., arXiv:2310.01889, section 3 (from memory), with the messages
of TransformerEngine's context_parallel.py, AttnFuncWithCPAndKVP2P; all-gather, Llama 3,
arXiv:2407.21783, section 3.3.2, and AttnFuncWithCPAndKVAllGather of the same file;
Ulysses, Jacobs et al., arXiv:2309.14509, section 3 (from memory).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import ceil, lcm
from typing import NamedTuple

from rehearsal.models.attention_layers.context_parallel import (
    ScoreBlock,
    full_score_block,
    ring_score_blocks,
)
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.attention_layers.state_space_scan import ChunkedScan
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.simulator.formulas.scalar_or_array import minimum
from rehearsal.simulator.planning.sections.value_types import ContextMethod
from rehearsal.simulator.primitives.workload import (
    Message,
    OverlappedMessage,
    Pattern,
    Repeat,
    SequenceItem,
)
from rehearsal.units import Bytes


class ContextParallelOptions(NamedTuple):
    """Settings of context-parallel attention.

    Fields:
        is_balanced: Whether each GPU has a chunk from both ends of the sequence.
        is_eager: Whether eager PyTorch merges the ring steps, in fp32.
        exchanges_states: Whether recurrent layers exchange their states instead of their tokens.
        num_samples: The samples that lie end to end in the sequence that the ranks divide.
    """

    method: ContextMethod = "ring"
    is_balanced: bool = True
    is_eager: bool = False
    exchanges_states: bool = False
    num_samples: float = 1.0


def cp_attention_forward(
    attention: FlashAttention, shard: ShardSpec, options: ContextParallelOptions
) -> list[SequenceItem]:
    """Return the forward kernels and messages of context-parallel attention."""
    if options.method == "ulysses":
        *inputs, output = _ulysses_all_to_alls(attention, shard)
        return [*inputs, *attention.forward(replace(shard, cp_size=1)), output]
    kv_bytes = attention.key_value_bytes(shard)
    if options.method == "all-gather":
        tile = _all_gather_tile(attention, shard, options)
        all_gather = _kv_message("all-gather", shard.cp_size * kv_bytes)
        return [all_gather, attention.forward_block(tile, shard)]
    local_tile, remote_tile = _ring_tiles(attention, shard, options)
    remote_kernels = (
        attention.forward_block(remote_tile, shard),
        attention.merge_outputs_kernel(shard, is_eager=options.is_eager),
    )
    kernels = ((attention.forward_block(local_tile, shard),), remote_kernels, remote_kernels)
    return _build_ring_steps((kv_bytes, kv_bytes, None), kernels, shard)


def cp_attention_backward(
    attention: FlashAttention, shard: ShardSpec, options: ContextParallelOptions
) -> list[SequenceItem]:
    """Return the backward kernels and messages of context-parallel attention."""
    if options.method == "ulysses":
        *inputs, output = _ulysses_all_to_alls(attention, shard)
        return [output, *attention.backward_input(replace(shard, cp_size=1)), *inputs]
    kv_bytes = attention.key_value_bytes(shard)
    if options.method == "all-gather":
        tile = _all_gather_tile(attention, shard, options)
        return [
            # The forward pass saved only the local keys and values.
            _kv_message("all-gather", shard.cp_size * kv_bytes),
            attention.backward_block(tile, shard),
            _kv_message("reduce-scatter", shard.cp_size * kv_bytes),
        ]
    local_tile, remote_tile = _ring_tiles(attention, shard, options)
    kernel = attention.backward_block(remote_tile, shard)
    accumulate_kernel = attention.merge_gradients_kernel(shard, is_eager=options.is_eager)
    kernels = (
        (kernel,),
        (kernel, accumulate_kernel),
        (attention.backward_block(local_tile, shard), accumulate_kernel),
    )
    return _build_ring_steps((kv_bytes, 2 * kv_bytes, kv_bytes), kernels, shard)


def cp_scan_forward(
    scan: ChunkedScan, shard: ShardSpec, options: ContextParallelOptions
) -> list[SequenceItem]:
    """Return the forward kernel and messages of a context-parallel recurrent layer."""
    if options.exchanges_states:
        return [_state_all_gather(scan, shard, options), *scan.forward(_shorten_chain(shard))]
    *inputs, output = _scan_all_to_alls(scan, shard)
    return [*inputs, *scan.forward(shard), output]


def cp_scan_backward(
    scan: ChunkedScan, shard: ShardSpec, options: ContextParallelOptions
) -> list[SequenceItem]:
    """Return the backward kernel and messages of a context-parallel recurrent layer."""
    if options.exchanges_states:
        return [
            _state_all_gather(scan, shard, options),
            *scan.backward_input(_shorten_chain(shard)),
        ]
    *inputs, output = _scan_all_to_alls(scan, shard)
    return [output, *scan.backward_input(shard), *inputs]


def _shorten_chain(shard: ShardSpec) -> ShardSpec:
    """Return the shard of a scan that passes states only along the rank's own tokens."""
    return replace(shard, attended_fraction=minimum(shard.attended_fraction, 1 / shard.cp_size))


def _state_all_gather(
    scan: ChunkedScan, shard: ShardSpec, options: ContextParallelOptions
) -> Message:
    """Return the all-gather of the fp32 affine maps that each chunk applies to the state.

    Limits: the kernels that compute and compose the maps are not counted.

    Source: attention-gym 0.0.17, `linear/context_parallel.py`, which torchtitan 0.4.0 calls.
    """
    recurrence = scan.recurrence
    map_elements = (recurrence.head_dim + recurrence.state_dim) * recurrence.state_dim
    num_chunks = shard.cp_size * (2 if options.is_balanced else 1)
    size = 4.0 * num_chunks * recurrence.heads / shard.tp_size * map_elements
    return Message("state all-gather", "all-gather", "context", size)


def _scan_all_to_alls(scan: ChunkedScan, shard: ShardSpec) -> list[Message]:
    """Return the all-to-alls from a shard of the tokens to a shard of the heads, and back.

    The gated delta rule sends its whole input projection at once. Mamba-2 sends the five parts
    separately, and repeats its groups until each rank has one.

    Source: Megatron-LM @d98e8a64, `core/ssm/gated_delta_net/common.py` and
    `core/ssm/mamba_context_parallel.py`.
    """
    recurrence = scan.recurrence
    heads = recurrence.heads / shard.tp_size
    values = heads * recurrence.head_dim
    keys = max(recurrence.num_groups / shard.tp_size, shard.cp_size) * recurrence.state_dim
    if recurrence.rule == "delta":
        decay = values if recurrence.decay_rank else heads
        features = {"state inputs": 2 * keys + 2 * values + heads + decay}
    else:
        features = {"state z": values, "state x": values, "state B": keys, "state C": keys}
        features["state dt"] = heads
    bytes_per_feature = shard.dtype_bytes * shard.samples * scan.seq_len
    return [
        Message(f"{name} all-to-all", "all-to-all", "context", bytes_per_feature * count)
        for name, count in {**features, "state output": values}.items()
    ]


def ulysses_bytes(attention: FlashAttention, shard: ShardSpec) -> dict[str, Bytes]:
    """Return the per-GPU bytes of each Ulysses all-to-all, in forward order."""
    heads = attention.heads / shard.tp_size
    kv_heads = lcm(
        ceil((attention.kv_heads or attention.heads) / shard.tp_size), int(shard.cp_size)
    )
    bytes_per_feature = shard.dtype_bytes * shard.samples * attention.seq_len
    v_head_dim = attention.v_head_dim or attention.head_dim
    return {
        "queries": bytes_per_feature * heads * attention.head_dim,
        "keys": bytes_per_feature * kv_heads * attention.head_dim,
        "values": bytes_per_feature * kv_heads * v_head_dim,
        "attention output": bytes_per_feature * heads * v_head_dim,
    }


def _ulysses_all_to_alls(attention: FlashAttention, shard: ShardSpec) -> list[Message]:
    return [
        Message(f"{name} all-to-all", "all-to-all", "context", size)
        for name, size in ulysses_bytes(attention, shard).items()
    ]


def _all_gather_tile(
    attention: FlashAttention, shard: ShardSpec, options: ContextParallelOptions
) -> ScoreBlock:
    return full_score_block(
        attention.seq_len,
        shard.cp_size,
        is_causal=attention.is_causal,
        is_balanced=options.is_balanced,
        num_samples=options.num_samples,
    )


def _ring_tiles(
    attention: FlashAttention, shard: ShardSpec, options: ContextParallelOptions
) -> tuple[ScoreBlock, ScoreBlock]:
    return ring_score_blocks(
        attention.seq_len,
        shard.cp_size,
        is_causal=attention.is_causal,
        is_balanced=options.is_balanced,
        num_samples=options.num_samples,
    )


def _build_ring_steps(
    message_sizes: Sequence[Bytes | None],
    step_kernels: Sequence[tuple[KernelWork, ...]],
    shard: ShardSpec,
) -> list[SequenceItem]:
    """Build the steps of ring attention, each overlapping its kernels with a KV transfer.

    Both lists describe the first, middle and last step. A size of None sends nothing.
    """
    first_step, middle_step, last_step = (
        [*kernels]
        if size is None
        else [OverlappedMessage(_kv_message("neighbour-exchange", size), kernels)]
        for size, kernels in zip(message_sizes, step_kernels, strict=True)
    )
    num_middle_steps = shard.cp_size - 2
    middle_steps = [Repeat(tuple(middle_step), num_middle_steps)] if num_middle_steps > 0 else []
    return [*first_step, *middle_steps, *last_step]


def _kv_message(pattern: Pattern, kv_bytes: Bytes) -> Message:
    return Message(f"keys and values {pattern}", pattern, "context", kv_bytes)
