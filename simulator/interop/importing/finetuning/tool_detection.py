"""Identify the tool that runs a fine-tuning job, and its release."""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.simulator.interop.importing.finetuning.llama_factory import V1_MARKERS
from rehearsal.simulator.interop.importing.finetuning.rlhf_libraries import find_rlhf_tool
from rehearsal.simulator.interop.importing.finetuning.spellings import LORA_TARGET_OPTIONS
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.versions import Releases, find_releases, list_records
from rehearsal.simulator.planning.libraries.tool_record import Tool
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT
from rehearsal.simulator.planning.libraries.tools.torchtune import TORCHTUNE
from rehearsal.simulator.planning.libraries.tools.trl import TRL

_SWIFT_NAMES = {
    *SWIFT.option_names.accepted("model.name"),
    SWIFT.option_names["training.attention_kernel"],
    *("dataset", "torch_dtype", "model_type"),
}
_LLAMA_FACTORY_METHOD = LLAMA_FACTORY.option_names["method"]
_LLAMA_FACTORY_NAMES = {
    *(
        LLAMA_FACTORY.option_names[f"model.{name}"]
        for name in ("sequence_length", "lora_targets", "quantization")
    ),
    *(_LLAMA_FACTORY_METHOD, "stage", "template", "plot_loss", "dataset_dir"),
}
_AXOLOTL_NAMES = {
    AXOLOTL.option_names["model.sequence_length"],
    AXOLOTL.option_names["method"],
    "datasets",
}
_TRL_NAMES = {"dataset_text_field", "packing", "use_peft", "max_length", "beta", "loss_type"}
_TRL_SCRIPT = re.compile(r"\btrl[./]scripts[./]|^examples/scripts/")
_TRL_CHECKPOINTING_SINCE = (0, 22)


def detect_tool(
    values: Mapping[str, object], files: JobFiles, launch: LaunchCommand | None
) -> Tool | None:
    """Identify a job's tool by its settings and command; None for a custom Trainer script."""
    names = set(values)
    launchers, words = (launch.launchers, launch.words) if launch else (set(), ())
    if "model._component_" in names:
        return TORCHTUNE
    # Custom scripts borrow single names, so it takes a launcher or several names.
    has_swift_method = names & {*SWIFT.option_names.accepted("method"), "rlhf_type"}
    if "swift" in launchers or (has_swift_method and len(names & _SWIFT_NAMES) > 1):
        return SWIFT
    has_stage = "stage" in names and names & {"template", _LLAMA_FACTORY_METHOD}
    if (
        launchers & {"llamafactory-cli", "lmf"}
        or has_stage
        or names >= V1_MARKERS
        or len(names & _LLAMA_FACTORY_NAMES) > 2
    ):
        return LLAMA_FACTORY
    if AXOLOTL.option_names["model.name"] in names and names & _AXOLOTL_NAMES:
        return AXOLOTL
    is_trl_program = names & _TRL_NAMES and find_releases(TRL.name, files, launch) != Releases()
    has_chunked_loss = values.get("loss_type") == "chunked_nll"
    if (
        "trl" in launchers
        or has_chunked_loss
        or is_trl_program
        or any(map(_TRL_SCRIPT.search, words))
    ):
        return TRL
    return find_rlhf_tool(words)


def guess_trl_defaults(releases: Releases, settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Guess the keys for which TRL's defaults differ from the Trainer's.

    Call this after reading the model, and before reading the precision and checkpointing.
    """
    remark = "the default of recent TRL versions"
    builder.guess("training.precision", "bf16", remark)
    if TRL.finetuning.has_checkpointing and releases.end > _TRL_CHECKPOINTING_SINCE:
        builder.guess("parallelism.recompute", "full", remark)
    key = "model.lora_targets"
    shape = builder.build_shape()
    has_default_targets = builder.is_guess(key) and not settings.values.keys() & LORA_TARGET_OPTIONS
    if has_default_targets and shape and (targets := TRL.finetuning.select_lora_targets(shape)):
        builder.replace_with_guess(key, list(targets), "PEFT's default for most models")


def _read_fp32_base(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Keep LoRA's frozen weights in fp32, as TRL's scripts load them without DeepSpeed."""
    values = builder.values
    has_lora = "model.lora_rank" in values and "model.quantization" not in values
    library = values.get("training.library")
    if not has_lora or settings.get_text("torch_dtype", "dtype") not in {"", "float32"}:
        return
    note = "without a 16-bit --dtype, TRL loads the frozen weights in fp32"
    if library in {"hf-ddp", "hf-ddp-5"}:
        builder.set("training.library", "hf-ddp", note)
        builder.set("training.frozen_precision", "fp32", note)
    elif library == "hf-fsdp":
        builder.set("training.parameter_precision", "fp32", note)
    if library in {"hf-ddp", "hf-ddp-5", "hf-fsdp"}:
        builder.set("model.adapter_precision", "base", note)


def read_tool(
    tool: Tool, releases: Releases, settings: TrackedSettings, builder: PlanBuilder
) -> None:
    """Set `training.tool` to the job's release, which in TRL decides whether it holds logits."""
    newest, *earlier = [tool] if tool.superseded_in else list_records(tool, releases)
    key = "model.fused_loss"
    has_liger = builder.values.get("model.kernels") == "liger"
    if tool is TRL:
        _read_fp32_base(settings, builder)
        if builder.is_guess(key):
            builder.unset(key)
        is_supervised = builder.values.get("training.objective", "supervised") == "supervised"
        if is_supervised and (loss := settings.get_text("loss_type")):
            builder.set(key, has_liger or loss.startswith("chunked"))
        if earlier and key not in builder.values and not has_liger:
            remark = (
                "the job names no version; TRL's loss holds all logits up to trl-1.6 in SFT, and up"
                " to trl-1.14 in DPO and GRPO"
            )
            builder.guess("training.tool", newest.name, remark)
    builder.set_default("training.tool", newest.name, "")
