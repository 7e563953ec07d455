"""Peak memory of every plan of a batch, in closed form."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum, where
from rehearsal.simulator.lowering.replicas.sharding.holding import divided_states
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.replicas.states import (
    bucket_bytes,
    step_bytes,
    whole_states,
)
from rehearsal.simulator.prediction.batch.context import Context
from rehearsal.simulator.prediction.batch.held import Moments, messages, waiting
from rehearsal.topologies.units import Bytes, Count


def peak_memory(context: Context) -> Bytes:
    """Memory of the fuller of first and last rank [B]."""
    step = step_bytes(context.plan)
    peaks = [
        _state_bytes(context, parameters)
        + maximum(activations + gradients, step * _updated(context, parameters))
        for parameters, activations, gradients in zip(
            context.parameters(), _activations(context), waiting(context), strict=True
        )
    ]
    profile = context.pricer.profile
    return (1 + profile.allocator_share) * maximum(*peaks) + profile.device_overhead


def _activations(context: Context) -> tuple[Bytes, Bytes]:
    """Activations, gradients on their way and messages on first and last rank [B]."""
    splits, layers = context.splits, context.layers
    embedding, block, head = layers.embedding, layers.block, layers.head
    pipeline, chunks, microbatches = (
        splits.pipeline,
        splits.chunks,
        context.microbatches,
    )
    blocks = block.kept * context.blocks / chunks
    is_gpipe = context.plan.parallelism.schedule == "gpipe"
    depth = microbatches if is_gpipe else minimum(microbatches, pipeline)
    warm_up = 2 * (pipeline - 1) + (chunks - 1) * pipeline + 1
    in_flight = where(chunks > 1, minimum(warm_up, microbatches * chunks), depth)
    is_single = pipeline == 1
    first_chunk = where(chunks > 1, minimum(microbatches, 2 * pipeline), depth)
    first = in_flight * blocks + first_chunk * embedding.kept
    # The last rank turns round at once, but for GPipe and a single round of chunks.
    is_all_first = (chunks > 1) & (microbatches == pipeline)
    if is_gpipe:
        is_all_first = is_all_first | (chunks == 1)
    ending = where(is_all_first, microbatches * chunks, (chunks - 1) * pipeline + 1)
    last = minimum(ending, microbatches * chunks) * blocks
    sent = messages(context)
    # The head's backward comes first; a block's, when the head is done with one.
    without = where(is_all_first, microbatches - 1, 0.0) * head.kept
    heads = where(is_all_first, microbatches, 1.0) * head.kept
    ends = _fullest(context, sent, heads, without)
    in_block = maximum(
        block.during + sent.block, block.during + sent.next_block - block.kept
    )
    first = first + where(is_single, ends, in_block)
    # What a single rank gathers last is beside the first layer's activations alone.
    table = where(is_single, embedding.kept + embedding.during + sent.embedding, 0.0)
    return maximum(first, table), last + where(is_single, 0.0, ends)


def _fullest(context: Context, sent: Moments, heads: Bytes, without: Bytes) -> Bytes:
    """What the backward of the head or of a block behind it adds [B]."""
    block, head = context.layers.block, context.layers.head
    moments = (
        heads + head.during + sent.head,
        without + block.during + sent.block,
        without + block.during + sent.next_block - block.kept,
    )
    return reduce(maximum, moments)


def _state_bytes(context: Context, parameters: Count) -> Bytes:
    """Bytes of the states of a rank's parameters [B]."""
    plan, splits = context.plan, context.splits
    experts = context.experts
    dense = parameters - experts
    is_several = splits.replicas > 1
    whole = sum(whole_states(context.dividing(0).plan)) * parameters
    if not context.zero:
        return whole + where(is_several, bucket_bytes(plan), 0.0) * dense
    rule = sharding_of(plan)
    assert rule
    shards, expert_shards = splits.replicas, splits.replicas / splits.expert
    rule = replace(rule, shards=shards, expert_shards=expert_shards)  # type: ignore[arg-type]  # many
    of_dense = sum(divided_states(plan, rule, context.zero, of_experts=False))
    of_experts = sum(divided_states(plan, rule, context.zero, of_experts=True))
    return where(is_several, of_dense * dense + of_experts * experts, whole)


def _updated(context: Context, parameters: Count) -> Count:
    """Parameters that a device's optimizer updates [1]."""
    return context.divided(parameters) if context.zero else parameters
