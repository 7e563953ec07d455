"""What a training objective adds to supervised training: pairs, frozen models and a critic."""

from __future__ import annotations

from typing import Literal

from rehearsal.simulator.planning.libraries.computed_defaults import RL_OBJECTIVES
from rehearsal.simulator.planning.model_setup.model_builder import FINETUNING_KEYS, build_model
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.training import TrainingSection, is_model_path

Role = Literal["policy", "reference", "critic"]
"""A model of a job. The policy is the plan's own; the teacher of distillation is a reference."""

_SHARED_KEYS = (
    "sequence_length",
    "vocabulary",
    "attention",
    "kernels",
    "fused_loss",
    "loss_precision",
    "loss_chunks",
)
"""The keys of `[model]` that also apply to a reference of another architecture."""


def is_reinforcement_learning(training: TrainingSection) -> bool:
    """Return whether the policy trains on responses that it has generated."""
    return training.objective in RL_OBJECTIVES


def sequences_per_sample(training: TrainingSection) -> int:
    """Return 2 for DPO, whose samples are a chosen and a rejected sequence, and otherwise 1."""
    return 2 if training.objective == "dpo" else 1


def has_reference(training: TrainingSection) -> bool:
    """Return whether a frozen reference model or teacher runs during training."""
    is_absent = training.reference_model in {False, "precomputed"}
    return training.objective != "supervised" and not is_absent


def runs_reference_in_step(training: TrainingSection) -> bool:
    """Return whether the reference runs in each micro-batch, and not in a phase of its own."""
    return has_reference(training) and not is_reinforcement_learning(training)


def reference_shares_weights(model: ModelSection, training: TrainingSection) -> bool:
    """Return whether the reference is the policy with its LoRA adapters disabled."""
    return model.lora_rank is not None and training.reference_model in {None, True}


def other_reference_name(training: TrainingSection) -> str | None:
    """Return the name or path of a reference that is not derived from the policy."""
    name = training.reference_model
    return name if isinstance(name, str) and name not in {"copy", "precomputed"} else None


def _has_vision_encoder(section: ModelSection) -> bool:
    try:
        shape = build_model(section).shape
    except ValueError:  # validation reports it
        return False
    return shape is not None and shape.vision is not None


def build_reference_section(model: ModelSection, training: TrainingSection) -> ModelSection:
    """Build the `[model]` table of the reference; it is the policy's if they share weights."""
    name = other_reference_name(training)
    if name is not None:
        values = {key: getattr(model, key) for key in _SHARED_KEYS}
        values["file" if is_model_path(name) else "name"] = name
        values["load_encoders"] = model.load_encoders
        if model.images_per_sample is not None and _has_vision_encoder(ModelSection(**values)):
            values |= model.model_dump(include={"images_per_sample", "image_pixels", "image_tiles"})
        return ModelSection(**values)
    is_base_model = not (model.lora_rank or model.fake_quantization)
    if is_base_model or reference_shares_weights(model, training):
        return model
    return model.with_derived(**dict.fromkeys(FINETUNING_KEYS))
