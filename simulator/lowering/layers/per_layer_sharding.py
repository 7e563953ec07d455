"""Per-layer overrides of expert and context parallelism, and the collectives they add.

A layer that opts out of context parallelism computes all tokens on every rank. Its forward pass
all-gathers the input and passes on the local slice. Its backward pass reduce-scatters the input
gradient, because each rank's loss covers only its own tokens. Slicing takes no time.

Limits: each such layer all-gathers, even directly after another. Hardware FLOP utilization (HFU)
excludes the replicated FLOP, as it does for layers replicated across TP ranks.

Source: the conjugates of Megatron's operator g, Korthikanti et al., arXiv:2205.05198, section
4.2.2, applied along the sequence.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Split
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import samples_per_sequence
from rehearsal.simulator.primitives.workload import Message, Pattern, SequenceItem
from rehearsal.units import Bytes


def apply_layer_overrides(plan: ResolvedPlan, layer: Layer, shard: ShardSpec) -> ShardSpec:
    """Return `shard` adjusted to the way in which one layer is parallelized."""
    parallelism = plan.parallelism
    if layer.is_vision:
        return _shard_vision_layer(plan, layer, shard)
    if "logits" in layer.tp_replicated:  # the loss then needs no gather either
        shard = replace(shard, tp_size=1)
    if not parallelism.layers:
        return shard
    settings = plan.layer_settings(layer)
    if settings.ep_size < parallelism.ep_replicas:
        shard = replace(shard, experts=replace(shard.experts, ep_size=1, load_imbalance=1.0))
    if settings.cp_size < parallelism.context:
        cp_size = shard.cp_size
        gathered_samples = cp_size * shard.samples
        shard = replace(shard, samples=gathered_samples, cp_size=1, cp_gather_size=cp_size)
    return shard


def _shard_vision_layer(plan: ResolvedPlan, layer: Layer, shard: ShardSpec) -> ShardSpec:
    """Return the work of an encoder or projector layer, which does not depend on the text.

    Sequence and context parallelism split the tokens only after the images are encoded.
    """
    num_sequences = plan.shard_spec.samples * plan.shard_spec.cp_size
    is_sharded = any(operator.split is Split.ROW for operator in layer.operators)
    return replace(
        shard,
        samples=num_sequences * samples_per_sequence(plan.batch, plan.built_model),
        tp_size=shard.tp_size if is_sharded else 1,
        sp_size=1,
        cp_size=1,
        attended_fraction=1,
    )


def block_input_bytes(layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the bytes of a block's input on one GPU, after any CP all-gather.

    A block's input has the size of its output.
    """
    return shard.dtype_bytes * shard.samples * layer.output_elements / shard.sp_size


def cp_input_collective(
    pattern: Pattern, layer: Layer, shard: ShardSpec
) -> tuple[SequenceItem, ...]:
    """Return the collective on a layer's input if the layer opts out of context parallelism."""
    if shard.cp_gather_size == 1:
        return ()
    size = block_input_bytes(layer, shard)
    return (Message(f"tokens {pattern}", pattern, "context", size),)
