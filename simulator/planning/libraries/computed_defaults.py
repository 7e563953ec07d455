"""Library defaults that depend on the plan, and that several families share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Device

SectionValues = Mapping[str, Mapping[str, Any]]
LibraryDefaults = Mapping[str, object]
"""Defaults by dotted key. A function gets the values so far; None means no default."""

SDPA_KERNELS = ("sdpa", "cudnn", "efficient")
"""The values of `training.attention_kernel` that Transformers reaches through SDPA."""
FLASH_PACKAGE_KERNELS = ("flash-1", "flash-2", "flash-3", "ck")
"""Those that it reaches through FlashAttention's own packages."""

RL_OBJECTIVES = ("grpo", "ppo")
"""The objectives whose policy trains on its own responses."""


def compute_dtype(values: SectionValues) -> str | None:
    """Return the training precision if it is fp16, bf16 or fp32, otherwise None."""
    precision = values["training"]["precision"]
    return precision if precision in {"fp16", "bf16", "fp32"} else None


def uses_tensor_parallelism(values: SectionValues) -> bool:
    """Return whether the TP size exceeds 1."""
    return bool(values["parallelism"]["tensor"] > 1)


def _default_context_balance(values: SectionValues) -> bool | None:
    parallelism = values["parallelism"]
    has_chunks = parallelism["context"] > 1 and parallelism["context_method"] != "ulysses"
    return False if has_chunks else None


CONTIGUOUS_CP: LibraryDefaults = {"parallelism.context_balanced": _default_context_balance}
"""The default of a library that gives each CP rank one contiguous chunk of the sequence."""


def lookup_devices(values: SectionValues) -> list[Device]:
    """Return the plan's device types; none if one is invalid, which validation reports.

    A job has one set of options, so a default must suit all of them.
    """
    try:
        cluster = values["cluster"]
        names = [cluster["device"]]
        if cluster["groups"] or cluster["stragglers"]:
            names += [group.device for group in cluster["groups"] if group.nodes]
            names += [straggler.device for straggler in cluster["stragglers"] if straggler.device]
        return list(map(load_device, names))
    except (KeyError, UnknownHardwareError):
        return []


def device_fuses_kernels(values: SectionValues) -> bool:
    """Return whether the devices' compiler fuses kernels under every library."""
    return {device.has_compiler for device in lookup_devices(values)} == {True}


def fused_attention(values: SectionValues) -> str | None:
    """Select PyTorch's fused attention, except for BERT, whose scripts predate it."""
    model = values["model"]
    is_bert = "bert" in f"{model['family']} {model['name']}"
    return None if is_bert else "flash"


def transformers_attention(values: SectionValues) -> str:
    """Return the `model.attention` that Hugging Face transformers uses for the model.

    That is "materialized" without SDPA support, and "masked" if SDPA gets a mask tensor for a
    sliding window, selected keys or a position bias. Otherwise it is "flash".
    """
    shape = build_model(ModelSection.model_construct(**values["model"])).shape
    kernel = values["training"].get("attention_kernel")
    if shape is None:
        return "flash"
    is_refused = kernel in FLASH_PACKAGE_KERNELS and not shape.has_hf_flash_attention
    if kernel not in {None, *SDPA_KERNELS} and not is_refused:
        return "flash"
    if shape.modeling and not shape.modeling.has_sdpa:
        return "materialized"
    is_masked = shape.has_masked_blocks and values["parallelism"]["context"] == 1
    return "masked" if is_masked else "flash"


def lookup_shape(values: SectionValues) -> TransformerShape | None:
    """Return the shape of the plan's model; None if it is no transformer, or is invalid."""
    model = ModelSection.model_construct(**values["model"])
    return build_model(model).shape if is_transformer(model) else None


def is_transformer(model: object) -> bool:
    """Return whether a `[model]` section describes a valid transformer."""
    if not isinstance(model, ModelSection):
        return False
    try:
        return build_model(model).attention != "none"
    except (AssertionError, ValueError):  # validation reports these
        return False
