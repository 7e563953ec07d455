"""Block-scaled weight copies that Transformer Engine caches during a step.

The weights that share a scale lie along the GEMM's reduction dimension. It differs between the
forward and the backward pass, so each needs its own copy. torchao caches nothing.

Limits: the copies are spread evenly over all parameters. Parameters stored only in low precision
(`--fp8-param-gather`) are not modelled.
"""

from __future__ import annotations

from rehearsal.simulator.planning.low_precision import LOW_PRECISION_FORMATS
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.topologies.units import Bytes


def caches_quantized_weights(plan: ResolvedPlan) -> bool:
    """Return whether quantized weights are cached for the whole step."""
    kernels = plan.model.kernels
    is_megatron_default = kernels in {None, "library"} and not plan.traits.defaults_to_eager_kernels
    return kernels == "engine" or is_megatron_default


def quantized_copy_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the size of the block-scaled copies per model parameter [B]."""
    quant_format = LOW_PRECISION_FORMATS.get(plan.training.precision)
    if quant_format is None or not quant_format.block_size or not caches_quantized_weights(plan):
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
    return 2 * quant_format.bytes_per_element * quantized_params / model.parameters
