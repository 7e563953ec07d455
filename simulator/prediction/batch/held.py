"""What messages of ZeRO-2 and 3 hold beside the passes of a rank, in closed form.

The same as `held_bytes` of `lowering/replicas/sharding/visits.py`, at the moments that
can be the fullest: the backward of the head, of the first block behind it and of the
second, and of the embedding.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.cost_models.formulas.elementwise import (
    ceil,
    maximum,
    minimum,
    where,
)
from rehearsal.simulator.lowering.replicas.sharding.holding import saved_by_sharding
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding, sharding_of
from rehearsal.simulator.prediction.batch.context import Context
from rehearsal.topologies.units import Bytes, Count


class Moments(NamedTuple):
    """Gathered parameters, and gradients that are or will be reduced [B each]."""

    head: Bytes = 0.0
    block: Bytes = 0.0
    next_block: Bytes = 0.0
    embedding: Bytes = 0.0


def messages(context: Context) -> Moments:
    """Bytes at each of these moments."""
    if context.zero < 2:
        return Moments()
    found = _buckets(context) if context.zero == 2 else _units(context)
    is_several = context.splits.replicas > 1
    return Moments(*(where(is_several, each, 0.0) for each in found))


def _units(context: Context) -> Moments:
    """Units of ZeRO-3: gathered, gathered ahead, and with gradients on their way."""
    layers, is_single = context.layers, context.splits.pipeline == 1
    element, gradient = context.element, context.gradient_element
    embedding, block, head = (
        part.parameters for part in (layers.embedding, layers.block, layers.head)
    )
    # A shared table stays from forward to backward, if it is on one rank.
    is_shared = (context.tied > 0) * is_single
    root = where(is_shared, embedding + head, 0.0)
    own_head = where(is_shared, 0.0, head)
    reduced = context.is_reduced_each
    following = where(
        context.blocks > 1, block, embedding - where(is_shared, embedding, 0)
    )
    both = element + gradient
    in_head = element * (root + own_head + block) + reduced * both * own_head
    in_block = element * (root + block + following)
    first = in_block + reduced * (gradient * maximum(block, own_head) + element * block)
    second = in_block + reduced * both * block
    last = where(is_shared, root, embedding)
    table = element * last + reduced * (
        gradient * maximum(last, block) + element * last
    )
    fresh = reduced * layers.head.fresh, reduced * layers.block.fresh
    return Moments(in_head - fresh[0], first - fresh[1], second - fresh[1], table)


def _buckets(context: Context) -> Moments:
    """Two buckets of ZeRO-2, the largest that follow each other."""
    first, _ = context.parameters()
    pair = context.gradient_element * _largest_pair(context)
    size = context.is_reduced_each * minimum(pair, _saved(context, first))
    return Moments(size, size, size, size)


def sharding(context: Context) -> Sharding:
    """How states are sharded, with an array of group sizes."""
    rule, splits = sharding_of(context.plan), context.splits
    assert rule
    shards, expert_shards = splits.replicas, splits.replicas / splits.expert
    return replace(rule, shards=shards, expert_shards=expert_shards)  # type: ignore[arg-type]  # many


def _saved(context: Context, parameters: Count) -> Bytes:
    """Whole gradients of a rank less its shards of them [B]."""
    rule = sharding(context)
    return saved_by_sharding(context.plan, rule, parameters, context.experts)


def _largest_pair(context: Context) -> Count:
    """Gradients of two buckets in a row, where all layers are on one rank [1]."""
    layers, blocks = context.layers, context.blocks
    least = context.plan.synchronization.bucket / context.gradient_element
    embedding, block, head = (
        part.parameters for part in (layers.embedding, layers.block, layers.head)
    )
    # Blocks that the head's bucket takes, then those of each other one, and the rest.
    with_head = minimum(maximum(ceil((least - head) / block), 0.0), blocks)
    each = ceil(least / block)
    full = (blocks - with_head) // each
    left = blocks - with_head - full * each
    opening = head + with_head * block
    usual = where(full > 0, each * block, 0.0)
    closing = left * block + embedding
    before = where(full > 0, usual, opening)
    pairs = opening + where(full > 0, usual, closing), before + closing
    again = where(context.microbatches > 1, closing + opening, 0.0)
    twice = where(full > 1, 2 * usual, 0.0)
    return maximum(maximum(*pairs), maximum(again, twice))


def waiting(context: Context) -> tuple[Bytes, Bytes]:
    """Whole gradients that wait for a last micro-batch, on first and last rank [B].

    A pipeline keeps them up to the last micro-batch of a stage, under ZeRO-3 up to that
    of all its stages (`lowering/replicas/sharding/rule.py`).

    Limits: under ZeRO-3 with few micro-batches the peak is taken to be over before they
    are all there.
    """
    splits, layers = context.splits, context.layers
    first, last = context.parameters()
    if context.zero < 2:
        return 0.0, 0.0
    of_first, of_last = (_saved(context, each) / each for each in (first, last))
    if context.zero == 2:
        # A rank goes back through its last chunk first.
        others = layers.block.parameters * context.blocks * (1 - 1 / splits.chunks)
        table = where(splits.chunks > 1, layers.embedding.parameters, 0.0)
        first, last = first - others - table, last - others
    else:
        rounds = where(splits.chunks > 1, 2 * splits.pipeline, splits.pipeline + 1)
        share = where(context.microbatches >= rounds, 1.0, 0.0)
        first, last = share * first, share * last
    kept = (splits.replicas > 1) * (1 - context.is_reduced_each)
    return kept * of_first * first, kept * of_last * last
