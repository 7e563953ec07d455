"""The activations that TRL's offloading leaves on the GPU.

Its hook offloads a tensor when the first operator saves it. If another operator saves the same
storage soon after, the hook keeps the tensor itself. That happens to the fp32 input of a norm that
is written out in PyTorch, and to a 16-bit input that several GEMMs, or attention and a GEMM, save.
With checkpointing, only a layer's input is saved, and only once.

Source: TRL 1.20, `pack_tensor` in `models/activation_offloading.py`, which Axolotl uses too.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Linear
from rehearsal.models.transformer_layers.hf_implementation import LLAMA
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes


def kept_activation_bytes(plan: ResolvedPlan, layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the saved bytes of a block's micro-batch that stay on the GPU despite offloading."""
    shape = plan.built_model.shape
    if shape is None or not _has_trl_hook(plan) or plan.layer_settings(layer).recompute != "none":
        return 0.0
    kept_bytes = sum(dict(_iter_shared_inputs(layer, shard, shape)).values())
    for operator, operator_shard in iter_operator_shards(layer, shard):
        if isinstance(operator, Elementwise) and operator.twice_saved_bytes:
            share = operator.twice_saved_bytes / operator.activation_bytes
            kept_bytes += share * operator.saved_bytes(operator_shard)
    return kept_bytes


def _has_trl_hook(plan: ResolvedPlan) -> bool:
    """Return whether a Trainer offloads, as it also does on DeepSpeed. RL tools have own hooks."""
    runs_trainer = plan.traits.runs_hf_trainer or plan.traits.has_zero_3_hooks
    return runs_trainer and plan.source.rollout is None


def _iter_shared_inputs(
    layer: Layer, shard: ShardSpec, shape: TransformerShape
) -> Iterator[tuple[str, Bytes]]:
    """Yield the name and input bytes of each linear layer whose input is saved more than once."""
    modeling = shape.hf_implementation or LLAMA
    is_cast = shape.kernels == "huggingface-autocast"  # each module then saves a copy of its own
    is_shared = {
        "qkv": not (modeling.fuses_qkv or is_cast),
        "gate up": not (modeling.fuses_gate_up or is_cast),
        "projection": shape.has_fused_attention and not modeling.concatenates_rope,
    }
    base_name = ""
    for operator, operator_shard in iter_operator_shards(layer, shard):
        if not isinstance(operator, Linear):
            continue
        if operator.is_frozen:
            base_name = operator.name
        elif is_shared.get(operator.name):
            yield operator.name, operator.saved_bytes(operator_shard)
        elif is_shared.get(base_name) and not operator.saves_input:  # a second adapter
            yield base_name, replace(operator, saves_input=True).saved_bytes(operator_shard)
