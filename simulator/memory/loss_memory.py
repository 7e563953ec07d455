"""The extra memory of the loss during its backward pass.

torch's `cross_entropy` saves the log-softmax in fp32. Its backward then holds two more
fp32 tensors: the gradients of the log-softmax and of the logits. Megatron-LM's
vocabulary-parallel loss overwrites a single fp32 copy, and then casts it. With a 16-bit
`model.loss_precision`, all of these have the dtype of the logits.

The kernels of Transformer Engine, Liger and FlashAttention write the gradient over the 16-bit
logits, so these exist once. A compiled loss needs both tensors, because Inductor does not overwrite
the inputs of a compiled function. So does a chunked loss, whose previous chunk is still referenced
while the next is computed.

torch's loss needs the whole vocabulary. Without DTensor's `loss_parallel`, every TP rank
all-gathers the logits and computes the same loss. With it, the backward pass holds a third
temporary.

Limits: that all-gather and the repeated loss are in the step time only if `loss_parallel` is set.
Transformer Engine @d0067d0d saves a separate fp32 gradient; predict it with `fused_loss = false`.

Source: torch 2.13 and transformers 5.27 on fake tensors; Megatron-Core 0.21,
`te_parallel_cross_entropy`; Liger 0.8.7, `ops/cross_entropy.py`. FlashAttention's
`inplace_backward` and the two buffers of Megatron-LM's `_gather_along_last_dim` are from memory.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.elementwise.elementwise_functions import Loss
from rehearsal.models.fine_tuning.objective_heads import (
    TILE_TOKENS,
    TILE_VOCABULARY,
    ObjectiveLoss,
    find_logits,
)
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Linear
from rehearsal.models.transformer_layers.transformer_shape import UNFUSED_BACKENDS
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes

_FP32_BYTES = 4.0


class LossSetup(NamedTuple):
    """How a plan runs torch's `cross_entropy`. Fused losses ignore it.

    Fields:
        is_gathered: Whether every TP rank has the logits of the whole vocabulary.
        is_dtensor: Whether sharded logits go through DTensor's `loss_parallel`.
    """

    is_gathered: bool = False
    is_dtensor: bool = False


class LogitsMemory(NamedTuple):
    """The bytes by which the loss changes the memory of the output head.

    Fields:
        extra_saved: Correction to the loss operator's `saved_bytes`.
        temporaries: Live during the backward pass of the loss.
        gather_buffers: Freed all-gather buffers of the logits, too small for the allocator to
            reuse.
        chunking_savings: Logit gradients that a chunked loss does not hold at once.
        forward_temporaries: The logits and their fp32 copy, which the forward pass then frees.
        overwritten: Saved logits that become their own gradient.
    """

    extra_saved: Bytes = 0.0
    temporaries: Bytes = 0.0
    gather_buffers: Bytes = 0.0
    chunking_savings: Bytes = 0.0
    forward_temporaries: Bytes = 0.0
    overwritten: Bytes = 0.0


def get_loss_setup(plan: ResolvedPlan) -> LossSetup:
    """Return whether the plan's loss all-gathers the logits, or reads them as DTensors."""
    training = plan.training
    kernels = plan.model.kernels
    is_parallel = training.loss_parallel
    if is_parallel is None:
        is_parallel = bool(
            plan.traits.uses_torch_tp or training.library or kernels not in UNFUSED_BACKENDS
        )
    return LossSetup(not is_parallel, plan.has_dtensor_parameters)


def logits_memory(
    layer: Layer, shard: ShardSpec, min_fp32_copies: float, setup: LossSetup
) -> LogitsMemory:
    """Return the memory that a layer's loss adds on one GPU, if it has a loss."""
    loss = layer.operators[-1]
    if not isinstance(loss, Elementwise) or not isinstance(loss.function, Loss):
        return LogitsMemory()
    if isinstance(loss, ObjectiveLoss):
        return _objective_logits_memory(layer, loss, shard, setup)
    linears = (op for op in reversed(layer.operators) if isinstance(op, Linear))
    linear = next(linears, None)
    if linear is None:  # an image loss, as in U-Net, has no logits
        return LogitsMemory()
    num_logits = shard.samples * linear.rows_per_sample * linear.out_features / shard.tp_size
    logits_per_chunk = num_logits / loss.function.num_chunks
    size_factor = 1.0
    gather_buffers = 0.0
    forward_temporaries = 0.0
    transient_bytes = loss.transient_bytes(shard)
    # A fused loss has no temporaries and ignores `setup`.
    if loss.temporary_bytes:
        loss_bytes = shard.dtype_bytes if loss.scales_with_dtype else _FP32_BYTES
        if setup.is_gathered:
            size_factor = shard.tp_size
            if shard.tp_size > 1:
                gather_buffers = 2 * shard.dtype_bytes * logits_per_chunk * shard.tp_size
        elif setup.is_dtensor and shard.tp_size > 1:
            transient_bytes = transient_bytes + loss_bytes * logits_per_chunk
        local_logits = logits_per_chunk * (shard.tp_size if setup.is_gathered else 1)
        bytes_per_logit = shard.dtype_bytes
        if shard.dtype_bytes < loss_bytes:  # the loss casts the logits
            bytes_per_logit += _FP32_BYTES
        forward_temporaries = bytes_per_logit * local_logits
    declared_bytes = _FP32_BYTES * (min_fp32_copies - 1) * num_logits
    return LogitsMemory(
        extra_saved=(size_factor - 1) * loss.saved_bytes(shard),
        temporaries=max(size_factor * transient_bytes, declared_bytes),
        gather_buffers=gather_buffers,
        chunking_savings=shard.dtype_bytes * (num_logits - logits_per_chunk),
        forward_temporaries=forward_temporaries,
        overwritten=_overwritten_bytes(loss, shard),
    )


def evaluation_logits_bytes(plan: ResolvedPlan, head: Layer) -> Bytes:
    """Return the bytes of a language model's logits and their copies without gradients.

    In evaluation, Liger returns the logits unless it gets `skip_logits`, and Unsloth always does.
    """
    shape = plan.built_model.shape
    shard = plan.shard_spec
    loss = head.operators[-1]
    if shape is None or shape.is_classifier or isinstance(loss, ObjectiveLoss):
        return loss.saved_bytes(shard)
    tool = TOOLS.get(plan.training.tool or "")
    skips_logits = plan.model.kernels == "liger" and tool and tool.evaluates_with_liger_loss
    has_liger_loss = shape.has_liger and plan.model.loss_chunks is None
    # An unfused loss holds the logits, their fp32 cast and, unless chunked, the log-softmax.
    upcast_size = _bytes_with_fp32_copy(shard)
    if shape.has_fused_loss and (skips_logits or not has_liger_loss):
        size = shard.dtype_bytes / shape.loss_chunks
    elif shape.loss_chunks > 1 and not has_liger_loss:  # Transformers returns all logits
        size = upcast_size / (1 if shape.hf_implementation else shape.loss_chunks)
    elif shape.upcasts_logits:
        size = upcast_size + _FP32_BYTES
    else:
        size = upcast_size
    linear = find_logits(head)
    num_shards = 1 if get_loss_setup(plan).is_gathered else shard.tp_size
    return size * shard.samples * linear.rows_per_sample * linear.out_features / num_shards


def _overwritten_bytes(loss: Elementwise, shard: ShardSpec) -> Bytes:
    function = loss.function
    is_reused = isinstance(function, Loss) and function.is_in_place and function.num_chunks == 1
    return loss.saved_bytes(shard) if is_reused else 0.0


def objective_loss_bytes(head: Layer, shard: ShardSpec, setup: LossSetup) -> tuple[Bytes, Bytes]:
    """Return what a post-training loss holds in its forward pass, and its peak on top of that."""
    loss = head.operators[-1]
    if not isinstance(loss, ObjectiveLoss):
        return 0.0, 0.0
    if loss.is_tiled:
        return 0.0, _tile_bytes(find_logits(head), shard)
    share = shard.samples / (1 if setup.is_gathered else shard.tp_size)
    return share * loss.held_bytes, share * loss.peak_bytes


def _bytes_with_fp32_copy(shard: ShardSpec) -> Bytes:
    """Return the bytes of an element that exists both in the compute dtype and in fp32."""
    if shard.dtype_bytes < _FP32_BYTES:
        return _FP32_BYTES + shard.dtype_bytes
    return _FP32_BYTES


def _objective_logits_memory(
    head: Layer, loss: ObjectiveLoss, shard: ShardSpec, setup: LossSetup
) -> LogitsMemory:
    if not loss.is_tiled:
        size_factor = shard.tp_size if setup.is_gathered else 1
        extra_saved = (size_factor - 1) * loss.saved_bytes(shard)
        temporaries = size_factor * loss.transient_bytes(shard)
        return LogitsMemory(extra_saved, temporaries, overwritten=_overwritten_bytes(loss, shard))
    linear = find_logits(head)
    num_tokens = shard.samples * linear.rows_per_sample
    columns = linear.out_features / shard.tp_size
    hidden_elements = num_tokens * linear.in_features
    weight_elements = 0.0 if linear.is_frozen else linear.in_features * columns
    # Both gradients are accumulated in fp32, and then cast.
    grad_bytes = _bytes_with_fp32_copy(shard) * (hidden_elements + weight_elements)
    extra_saved = 0.0
    if linear.is_frozen:  # the scored hidden states are a copy, which a frozen head saves too
        extra_saved = shard.dtype_bytes * hidden_elements / shard.sp_size
    return LogitsMemory(
        extra_saved=extra_saved,
        temporaries=_tile_bytes(linear, shard) + grad_bytes,
        chunking_savings=shard.dtype_bytes * num_tokens * columns,
    )


def _tile_bytes(logits: Linear, shard: ShardSpec) -> Bytes:
    rows = min(shard.samples * logits.rows_per_sample, TILE_TOKENS)
    return shard.dtype_bytes * rows * min(logits.out_features / shard.tp_size, TILE_VOCABULARY)
