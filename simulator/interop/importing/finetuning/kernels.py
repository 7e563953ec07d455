"""Import a fine-tuning job's kernels for attention, the loss and the other layers."""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import match_first, parse_bool
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT

_ATTENTION_KERNELS = {
    r"(flash.att(entio)?n|fa)_?3": "flash-3",
    r"^(flash_attention_2|fa2|flash_attn|true)$|/flash-attn2?\b": "flash-2",
    r"^sdpa?$": "sdpa",
    r"^xformers$": "efficient",
    r"^(flex(_attention)?|triton)$": "triton",
}
"""The plan's kernel by a pattern of the job's, which may name a repository on the Hub."""
_LIGER_LAYERS = ("rope", "rms_norm", "rms_norm_gated", "glu_activation", "swiglu", "layer_norm")
_DEFAULT_LOSS_CHUNKS = 8  # in torchtune and Axolotl
_CUT_LOSS_CHUNKS = 64
"""Cut cross-entropy stores no logits. With this many chunks, they no longer set the peak."""


def read_kernels(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Set the kernels of the job's layers, loss and attention."""
    liger_flags = [settings.get_bool(f"liger_{name}") for name in _LIGER_LAYERS]
    has_fused_loss = settings.get_bool("liger_fused_linear_cross_entropy")
    if settings.get_bool(
        TRAINER_OPTIONS["model.kernels=liger"],
        LLAMA_FACTORY.option_names["model.kernels=liger"],
        "use_liger",
    ):
        builder.set("model.kernels", "liger")
    elif any(liger_flags) or has_fused_loss:
        builder.set("model.kernels", "liger")
        builder.set("model.fused_loss", None if has_fused_loss else False)
    else:
        mode = settings.get_text(TRAINER_OPTIONS["model.kernels=compiled"], "compile")
        is_compiled = mode == "auto" or parse_bool(mode)
        builder.set("model.kernels", "compiled" if is_compiled else None)
    _read_loss(settings, builder)
    _read_attention(settings, builder)


def _read_loss(settings: TrackedSettings, builder: PlanBuilder) -> None:
    is_chunked = re.search("chunked|linearcrossentropy", settings.get_text("loss._component_"))
    if settings.get_bool("cut_cross_entropy"):
        builder.set("model.fused_loss", True)
        builder.set("model.loss_chunks", _CUT_LOSS_CHUNKS, "cut cross-entropy stores no logits")
    elif is_chunked or settings.get_bool("chunked_cross_entropy"):
        num_chunks = settings.get_int("loss.num_output_chunks", "chunked_cross_entropy_num_chunks")
        builder.set("model.loss_chunks", num_chunks or _DEFAULT_LOSS_CHUNKS)
    elif settings.get_int("celoss_parallel_size") or any(
        map(settings.get_bool, ("liger_cross_entropy", "flash_attn_cross_entropy"))
    ):
        builder.set("model.fused_loss", True)


def _read_attention(settings: TrackedSettings, builder: PlanBuilder) -> None:
    options = (
        TRAINER_OPTIONS["training.attention_kernel"],
        SWIFT.option_names["training.attention_kernel"],
        LLAMA_FACTORY.option_names["training.attention_kernel"],
        *("flash_attention", "use_flash_attn", "use_flash_attention_2"),
    )
    kernel = settings.get_text(*options)
    for name in ("xformers", "sdp", "flex", "eager"):  # Axolotl's switches
        if settings.get_bool(f"{name}_attention") and kernel in {"", "false"}:
            kernel = name
    if kernel in {"eager", "disabled"}:
        builder.set("model.attention", "materialized")
    elif plan_kernel := match_first(_ATTENTION_KERNELS, kernel):
        builder.set("training.attention_kernel", plan_kernel)
    elif kernel not in {"", "auto", "false"}:
        builder.warn(settings.describe(*options), "the default attention kernel is assumed")
