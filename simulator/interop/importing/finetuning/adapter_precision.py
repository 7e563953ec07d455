"""Read the precision of a fine-tuning job's LoRA adapters."""

from __future__ import annotations

from rehearsal.models.lora import AdapterPrecision
from rehearsal.simulator.interop.importing.finetuning.tool_defaults import (
    TORCHTUNE,
    FinetuningTool,
)
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings


def read_adapter_precision(
    settings: TrackedSettings, tool: FinetuningTool
) -> AdapterPrecision | None:
    """Return `base` if the job's adapters run without casts, or None for the plan's default."""
    keeps_fp32 = settings.get_bool("autocast_adapter_dtype", "peft_autocast_adapter_dtype")
    return "base" if tool is TORCHTUNE or keeps_fp32 is False else None
