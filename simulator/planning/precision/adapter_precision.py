"""Choose the precision of LoRA adapters, and of their weights and gradients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models.transformer_layers.transformer_shape import HF_MODULE_KERNELS
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.topologies.hardware import FULL_PRECISIONS


def with_adapter_precision(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the default of `model.adapter_precision`, and keep fp32 adapters' states in fp32."""
    model = sections["model"]
    training = sections["training"]
    is_valid = isinstance(model, ModelSection) and isinstance(training, TrainingSection)
    if not is_valid or model.lora_rank is None:
        return dict(sections)
    # Liger does not replace PEFT's LoRA layer, and Unsloth keeps its weights in fp32 too.
    is_peft = model.kernels in HF_MODULE_KERNELS and not training.traits.casts_parameters
    precision = model.adapter_precision or ("autocast" if is_peft else "base")
    if training.precision in FULL_PRECISIONS:  # there is nothing to cast
        precision = "base"
    # A plan has one dtype for all that it trains. PEFT does not upcast `modules_to_save`, which
    # outweigh the adapters; fp16 scripts must do so for the loss scaler.
    has_16_bit_copies = model.modules_to_save and training.precision != "fp16"
    if precision != "base" and not has_16_bit_copies:
        keys = {"parameter_precision", "gradient_precision"}
        if training.gradient_buffers:  # DDP's buckets have the dtype of the gradients
            keys.add("gradient_buffers")
        training = training.with_derived(**dict.fromkeys(keys - training.model_fields_set, "fp32"))
    if precision != (model.adapter_precision or "base"):
        model = model.with_derived(adapter_precision=precision)
    return {**sections, "model": model, "training": training}
