"""The buffers that an MoE token dispatcher allocates once and shares between all layers.

* NCCL's all-to-all has none. It sends ordinary tensors, which `layer_memory` counts.
* Megatron's all-gather keeps one tensor for the tokens of all EP ranks.
* DeepEP has a queue of fixed length for each channel and peer, whatever the batch size.
* HybridEP has room for the case that all EP ranks send all their tokens to one GPU.

DeepEP and HybridEP bypass torch's allocator, so only `nvidia-smi` shows their buffers.

Limits: DeepEP has its default of 20 SMs. The internal memory of NVSHMEM is not counted.

Source: Megatron-Core 0.21, `moe/token_dispatcher.py` and `moe/fused_a2a.py`; deepseek-ai/DeepEP
@dd758ca, `csrc/legacy/config.hpp` and `deep_ep/buffers/legacy.py`; @94a9f8f, `csrc/hybrid_ep`.
"""

from __future__ import annotations

from math import ceil, inf
from typing import NamedTuple

from rehearsal.models.experts.moe import TokenExchange, gathered_tp_size
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, distinct_layers
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes, Count

_DEEPEP_CHANNELS = 10  # two SMs each
_DEEPEP_NVLINK_PEERS = 8
_DEEPEP_NVLINK_SLOTS = {8: 256, 64: 288, 96: 480, 128: 560, inf: 720}  # by the most ranks
_DEEPEP_RDMA_SLOTS = 2 * 128  # to send and to receive
_DEEPEP_SLOT_METADATA: Bytes = 128 * (8 + 4 + 4)  # expert indices, routing weights, FP8 scales
_PROBABILITY_BYTES = 4


class DispatcherBuffers(NamedTuple):
    """The bytes that a dispatcher keeps on one GPU, as tensors and outside torch's allocator."""

    tensors: Bytes = 0.0
    external: Bytes = 0.0


def estimate_dispatcher_buffers(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...]
) -> DispatcherBuffers:
    """Return the buffers of a pipeline rank, which are sized for its largest MoE layer."""
    buffers = (
        _size_buffers(plan.moe_dispatcher, op, apply_layer_overrides(plan, layer, plan.shard_spec))
        for layer in distinct_layers(stages)
        for op in layer.operators
        if isinstance(op, TokenExchange)
    )
    return max(buffers, default=DispatcherBuffers())


def _size_buffers(dispatcher: str, exchange: TokenExchange, shard: ShardSpec) -> DispatcherBuffers:
    num_ranks = shard.experts.ep_size * gathered_tp_size(shard)
    if num_ranks == 1:
        return DispatcherBuffers()
    match dispatcher:
        case "allgather":
            return DispatcherBuffers(num_ranks * exchange.token_bytes(shard) / shard.sp_size)
        case "deepep":
            token_bytes = shard.dtype_bytes * exchange.features
            return DispatcherBuffers(external=_deepep_bytes(token_bytes, num_ranks))
        case "hybridep":
            return DispatcherBuffers(external=_hybridep_bytes(exchange, shard, num_ranks))
    return DispatcherBuffers()


def _deepep_bytes(token_bytes: Bytes, num_ranks: Count) -> Bytes:
    queue_length = next(n for limit, n in _DEEPEP_NVLINK_SLOTS.items() if num_ranks <= limit)
    num_slots = queue_length * min(num_ranks, _DEEPEP_NVLINK_PEERS)
    if num_ranks > _DEEPEP_NVLINK_PEERS:
        num_slots += _DEEPEP_RDMA_SLOTS * ceil(num_ranks / _DEEPEP_NVLINK_PEERS)
    return _DEEPEP_CHANNELS * num_slots * (token_bytes + _DEEPEP_SLOT_METADATA)


def _hybridep_bytes(exchange: TokenExchange, shard: ShardSpec, num_ranks: Count) -> Bytes:
    """Return the NVLink buffer, which dispatch and combine share, and the RDMA buffers.

    Between NVLink domains, the dispatch stages the GPU's own tokens and receives those of one peer
    in each other domain. The combine both sends and receives the latter amount.
    """
    num_domains = ceil(shard.experts.ep_size / shard.experts.dispatch_group_size)
    num_batches = num_ranks + (1 + 3 * (num_domains - 1) if num_domains > 1 else 0)
    token_bytes = shard.dtype_bytes * exchange.features
    token_bytes += _PROBABILITY_BYTES * exchange.num_experts / num_domains
    return num_batches * shard.samples * exchange.tokens / shard.sp_size * token_bytes
