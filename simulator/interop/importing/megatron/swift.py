"""Import ms-swift's `megatron sft`: a Hugging Face checkpoint with Megatron-LM's options.

Source: modelscope/ms-swift @3602360a, `swift/megatron/arguments/` and `examples/ray/`.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.finetuning.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.finetuning.swift import translate_swift
from rehearsal.simulator.interop.importing.finetuning.variants import read_variants
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, infer_launch_size
from rehearsal.simulator.interop.importing.megatron.finetuning import (
    merge_values,
    read_checkpoint_model,
    split_values,
)
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron_job
from rehearsal.simulator.interop.importing.objective import read_objective
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl.grpo_trainer import (
    read_grpo_objective,
    read_grpo_rollout,
)
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.planning.libraries.tools.swift import MEGATRON_DEFAULTS, SWIFT

_ADAPTER_OPTIONS = ("adapters", "ref_adapters", "mcore_adapter", "mcore_ref_adapter")
_CONFIG_MARKERS = {"model", "dataset", "micro_batch_size", "global_batch_size"}
_WITHOUT_OPTIONS = {
    "batch.padding": "longest",
    "parallelism.zero": 0,
    "parallelism.recompute": "none",
}
"""The plan values of a job that turns off options which ms-swift has on by default."""


def is_megatron_swift(files: JobFiles, launch: LaunchCommand | None) -> bool:
    """Return whether a job has the `megatron` launcher, or is a config for it."""
    if launch:
        return "megatron" in launch.launchers
    config = files.get("fine-tuning")
    return config is not None and config.content.keys() >= _CONFIG_MARKERS


def read_megatron_swift(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Fill in a plan from a `megatron sft`, `megatron pt` or `megatron rlhf` job."""
    # Collect the job's values, and split them into ms-swift's settings and Megatron-LM's options.
    stated_size = infer_launch_size(launch, builder) if launch else ClusterSize()
    values = {**MEGATRON_DEFAULTS, **merge_values(files, launch)}
    is_grpo = values.get("rlhf_type") == builder.values.get("training.objective", "grpo") == "grpo"
    if isinstance(values.get("train"), dict):
        stated_size = _read_ray_groups(values, builder, is_grpo=is_grpo)
    _derive_options(values)
    variables = values.pop("ENV") if isinstance(values.get("ENV"), dict) else {}
    if launch:
        variables = {**variables, **launch.environment}
    translate_swift(values, variables)
    settings, options = split_values(values)

    # The model comes from a Hugging Face checkpoint, and the layout from Megatron-LM's options.
    grpo = ToolOptions(settings, SWIFT, builder)
    if is_grpo:
        settings.values.setdefault(SWIFT.option_names["vllm"], True)
        read_grpo_objective(grpo)
    defaults = replace(SWIFT.finetuning, has_lora=any(map(values.get, _ADAPTER_OPTIONS)))
    read_checkpoint_model(settings, options, defaults, files, builder)
    read_objective(settings, defaults, launch, files, builder)
    read_megatron_job(options, stated_size, files, builder)
    for key, value in _WITHOUT_OPTIONS.items():
        builder.set_default(key, value, "")
    if not options.has("apply-rope-fusion"):
        remark = "RoPE is modelled as fused, but is slower without --apply_rope_fusion true"
        builder.guess("model.kernels", "engine", remark)
    read_variants(settings, launch, builder)

    if is_grpo:  # the rollout needs the trainer's GPUs and batch, which are known by this point
        read_grpo_rollout(grpo, launch, has_global_batch=True)
    builder.set("training.tool", SWIFT.name)
    settings.report_unused(builder, report_unused_setting)
    if launch:
        launch.options.warn_about_unknown(builder)


def _derive_options(values: dict[str, Any]) -> None:
    """Set the options that ms-swift derives from others."""
    # A converted checkpoint is named after its model.
    values.setdefault("model", values.pop("mcore_model", None) or values.get("load"))
    dtype = values.pop("torch_dtype", None)
    if dtype != "float32":
        values["fp16" if dtype == "float16" or parse_bool(values.get("fp16")) else "bf16"] = True
    if values["attention_backend"] == "auto":  # Transformer Engine then prefers cuDNN
        values["attention_backend"] = "fused"
    if values.get("optimizer") == "muon":
        values["use_distributed_optimizer"] = False


def _read_ray_groups(values: dict[str, Any], builder: PlanBuilder, *, is_grpo: bool) -> ClusterSize:
    """Move the options of a Ray job's worker groups to the top level; return the trainer's size."""
    values.pop("use_ray", None)
    values |= flatten_config(values.pop("train"))
    size = ClusterSize.from_gpu_count(max(0, parse_int(values.pop("gpus", 0)) or 0))
    if is_grpo and isinstance(values.get("rollout"), dict):
        values |= flatten_config(values.pop("rollout"))
        values["vllm_mode"] = "colocate"  # the mode in which the job has the engine's options
        num_gpus = parse_int(values.pop("gpus", None))
        if not re.search(
            r"train[^]]*rollout|rollout[^]]*train", str(values.pop("colocate_groups", ""))
        ):
            builder.set("rollout.gpus", num_gpus)
    return size
