"""The memory that fp32 weights add to a model that is otherwise stored in 16 bits.

Transformers keeps some modules of a model in fp32, such as routers and Hy4's LM head. PEFT's
`prepare_model_for_kbit_training` upcasts every weight that is not quantized. The hidden states
and the MLP's activations then are fp32 too, because bitsandbytes returns the dtype of its input.
In both cases, autocast saves a 16-bit copy of the head for the backward pass.

Limits: the kernels that read these tensors are timed at the training precision.

Source: transformers 5.27, `_keep_in_fp32_modules_strict` of each model; peft 0.22,
`utils/other.py`; jobs with bitsandbytes 0.50 on the mock GPU.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Linear, Split
from rehearsal.simulator.lowering.layers.per_layer_sharding import block_input_bytes
from rehearsal.simulator.lowering.stage_partition import count_operator_params, frozen_weight_bytes
from rehearsal.simulator.memory.model_states import ModelStateBytes, state_bytes_per_param
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes

_FP32_BYTES = get_dtype_bytes("fp32")
_HEAD = "logits"


def fp32_module_bytes(plan: ResolvedPlan, layer: Layer) -> ModelStateBytes:
    """Return what the modules that Transformers keeps in fp32 add to a layer's states on a GPU."""
    names = _list_fp32_modules(plan)
    if not names or plan.training.offload_parameters:
        return ModelStateBytes(0.0, 0.0, 0.0)
    tp_size = plan.parallelism.tensor
    zero_stage = plan.layer_settings(layer).zero_stage
    num_frozen, num_trained = (
        sum(count_operator_params(op, tp_size) for op in operators if op.name in names)
        for operators in (layer.frozen_operators, layer.operators)
    )
    frozen_bytes = (_FP32_BYTES - plan.frozen_dtype_bytes) * num_frozen
    if plan.sharding and zero_stage == 3:
        frozen_bytes /= plan.sharding.num_shards
    growth = _FP32_BYTES / plan.param_dtype_bytes - 1
    weights, gradients, optimizer = state_bytes_per_param(plan, zero_stage).times(
        growth * num_trained
    )
    # Without master weights, the optimizer's states have the dtype of their parameter.
    has_own_dtype = plan.optimizer.state_precision != plan.param_precision
    return ModelStateBytes(weights + frozen_bytes, gradients, 0.0 if has_own_dtype else optimizer)


def upcast_activation_bytes(
    plan: ResolvedPlan, layer: Layer, shard: ShardSpec, recompute: str
) -> tuple[Bytes, Bytes]:
    """Return what fp32 weights add to a layer's saved and to its recomputed bytes."""
    if not layer.has_backward:
        return 0.0, 0.0
    if not layer.is_block:
        return _cast_head_bytes(plan, layer, shard), 0.0
    if not plan.has_upcast_frozen_weights:
        return 0.0, 0.0
    # With these kernels, the operators have an fp32 residual stream already.
    is_counted = plan.model.kernels == "huggingface-autocast"
    growth = 0.0 if is_counted else _FP32_BYTES / plan.dtype_bytes - 1
    if plan.uses_bitsandbytes:
        added_bytes = growth * sum(_iter_widened_bytes(layer, shard))
    else:  # autocast saves its copy of each weight
        added_bytes, _ = frozen_weight_bytes(plan, layer, plan.dtype_bytes, include_tied=False)
    if recompute == "full":
        return growth * block_input_bytes(layer, shard), added_bytes
    return added_bytes, 0.0


def _iter_widened_bytes(layer: Layer, shard: ShardSpec) -> Iterator[Bytes]:
    """Yield the size of each 16-bit tensor that a quantized block saves again, or in fp32."""
    for operator in layer.operators:
        if operator.split is Split.NONE:
            # Adapters no longer share their input: autocast makes a copy for each.
            if isinstance(operator, Linear) and not (operator.is_frozen or operator.saves_input):
                yield replace(operator, saves_input=True).saved_bytes(shard)
        elif isinstance(operator, Elementwise) and operator.cast_elements:  # the MLP's activation
            yield operator.saved_bytes(shard)


def _cast_head_bytes(plan: ResolvedPlan, layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the 16-bit copy that autocast makes of an fp32 head."""
    model_bytes = plan.frozen_dtype_bytes if plan.model.lora_rank else plan.param_dtype_bytes
    is_kept = _HEAD in _list_fp32_modules(plan) and model_bytes < _FP32_BYTES
    if plan.traits.casts_parameters or not (is_kept or plan.has_upcast_frozen_weights):
        return 0.0
    heads = (op for op in layer.operators if isinstance(op, Linear) and op.name == _HEAD)
    return sum(plan.dtype_bytes * op.in_features * op.out_features / shard.tp_size for op in heads)


def _list_fp32_modules(plan: ResolvedPlan) -> tuple[str, ...]:
    """Return the operators that stay in fp32. DeepSpeed and FSDP1 give all weights one dtype."""
    shape = plan.built_model.shape
    modeling = shape.hf_implementation if shape else None
    if modeling is None or (plan.traits.casts_parameters and not plan.has_dtensor_parameters):
        return ()
    return modeling.fp32_modules
