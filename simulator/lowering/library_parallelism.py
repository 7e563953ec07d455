"""Where a library's own parallel code differs from the usual scheme of its framework.

Source: transformers 5.27 with accelerate 1.16 and torchtitan 0.2.2, as `simulate validate
--library` records them; torchtitan's `_op_sac_save_list` in `models/*/infra/parallelize.py`.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import takewhile

from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear
from rehearsal.models.transformer_layers.transformer_shape import HF_MODULE_KERNELS
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes, parse_quantity

_MIB = parse_quantity("1 MiB", "B")
_DDP_DEFAULT_BUCKET_MIB = 25


def has_projection_modules(plan: ResolvedPlan) -> bool:
    """Return whether unfused Q, K, V, gate and up projections each have their own parameters."""
    return plan.model.kernels in HF_MODULE_KERNELS or plan.traits.has_projection_modules


def first_bucket_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the size of the first gradient bucket.

    DDP starts with a small one unless a size is passed, and accelerate does not pass the default.
    """
    bucket = plan.synchronization.bucket
    is_default = round(bucket / _MIB) == _DDP_DEFAULT_BUCKET_MIB
    return _MIB if is_default and plan.traits.has_small_first_bucket else bucket


def is_fsdp_block(plan: ResolvedPlan, layer: Layer) -> bool:
    """Return whether a layer is a block that FSDP wraps on its own, outside the root unit."""
    return (layer.measurements or layer).is_block and plan.parallelism.gather != "model"


def shares_frozen_table(plan: ResolvedPlan) -> bool:
    """Return whether a frozen head and its tied embedding are one FSDP unit, as in accelerate."""
    shape = plan.built_model.shape
    model = plan.model
    is_frozen_and_tied = bool(shape and shape.tied and plan.built_model.layers[0].frozen_operators)
    is_transformers = model.kernels in HF_MODULE_KERNELS
    return is_frozen_and_tied and is_transformers and plan.has_dtensor_parameters


def without_unused_input_gradient(plan: ResolvedPlan, model: Model) -> Model:
    """Drop the input gradient of the first block's projections under LoRA.

    Nothing before them is trained, so under Transformers' TP they need no all-reduce. Checkpointing
    makes Transformers compute that gradient anyway.

    Limits: without TP, supervised plans keep these GEMMs.
    """
    embeddings = [*takewhile(lambda layer: layer.role == "embedding", model.layers)]
    is_frozen = plan.model.lora_rank and not any(layer.parameters for layer in embeddings)
    is_single_gpu_layer = plan.parallelism.tensor == 1 and plan.training.objective != "supervised"
    is_dropped = is_single_gpu_layer or plan.uses_transformers_tp
    if not is_frozen or plan.parallelism.recompute != "none" or not is_dropped:
        return model
    block, *other_layers = model.layers[len(embeddings) :]
    unused = [op for op in block.operators if isinstance(op, Linear)][:1]
    if is_single_gpu_layer:  # the adapters of those projections read the same input
        until_attention = takewhile(lambda op: not op.is_core_attention, block.operators)
        unused += [op for op in until_attention if isinstance(op, Linear) and is_lora_a(op)]
    operators = tuple(
        replace(op, needs_input_gradient=False) if isinstance(op, Linear) and op in unused else op
        for op in block.operators
    )
    return replace(model, layers=(*embeddings, replace(block, operators=operators), *other_layers))


def is_lora_a(linear: Linear) -> bool:
    """Return whether a linear layer is the first of a LoRA adapter's two."""
    return linear.name.endswith("adapter down")


def resends_moe_tokens(plan: ResolvedPlan) -> bool:
    """Return whether per-operator checkpointing recomputes the experts' all-to-alls.

    torchtitan 0.2 saves their outputs for DeepSeek, Llama 4 and gpt-oss, but not for Qwen3.
    """
    shape = plan.built_model.shape
    if not plan.traits.gathers_moe_tokens or shape is None or shape.experts is None:
        return False
    return not (shape.experts.shared_ffn_hidden or shape.traits.has_sinks)
