"""Block-scaled weight copies that Transformer Engine caches during a step.

The weights that share a scale lie along the GEMM's reduction dimension. It differs between the
forward and the backward pass, so each needs its own copy. torchao caches nothing.

With `fp8_param_gather`, the two copies replace the bf16 weight. Under per-tensor scaling, a weight
and its transpose then take the same two bytes.

Limits: the copies are spread evenly over all parameters. The transpose counts on every GPU type.

Source: Megatron-LM @d98e8a64, `core/fp8_utils.py`, `post_all_gather_processing`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.shard_spec import build_quantization_spec
from rehearsal.simulator.planning.specs.sharding import quantized_param_fraction, stores_fp8_params
from rehearsal.units import Bytes


def quantized_copy_bytes(plan: ResolvedPlan) -> Bytes:
    """Return what the block-scaled copies add per model parameter [B]."""
    quantization = build_quantization_spec(plan.source)
    if quantization is None or not quantization.is_cached:
        return 0.0
    replaced_bytes = plan.dtype_bytes if stores_fp8_params(plan.source) else 0
    added_bytes = 2 * quantization.operand_bytes - replaced_bytes
    return added_bytes * quantized_param_fraction(plan.source, plan.built_model)
