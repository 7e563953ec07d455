"""Block-scaled weight copies that Transformer Engine caches during a step.

The weights that share a scale lie along the GEMM's reduction dimension. It differs between the
forward and the backward pass, so each needs its own copy. torchao caches nothing.

Limits: the copies are spread evenly over all parameters. Parameters stored only in low precision
(`--fp8-param-gather`) are not modelled.
"""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.topologies.units import Bytes


def quantized_copy_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the size of the block-scaled copies per model parameter [B]."""
    quantization = plan.shard_spec.quantization
    if quantization is None or not quantization.is_cached:
        return 0.0
    model = plan.built_model
    blocks = [layer for layer in model.layers if layer.role == "block"]
    expert_params = sum(layer.expert_parameters for layer in blocks)
    block_params = sum(layer.parameters for layer in blocks)
    params_by_scope = {
        "all": block_params,
        "experts": expert_params,
        "dense": block_params - expert_params,
    }
    quantized_params = params_by_scope[plan.training.quantized]
    return 2 * quantization.operand_bytes * quantized_params / model.parameters
