"""Import ms-swift's `megatron sft`: a Hugging Face checkpoint with Megatron-LM's options."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.finetuning.model import (
    read_model,
)
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, infer_launch_size
from rehearsal.simulator.interop.importing.megatron.fields import (
    to_megatron_options,
)
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron_job
from rehearsal.simulator.interop.importing.megatron.parallelism import read_parallel_sizes
from rehearsal.simulator.interop.importing.objective import read_objective
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl.grpo_trainer import (
    list_grpo_options,
    read_grpo_objective,
    read_grpo_rollout,
)
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.tools.swift import MEGATRON_DEFAULTS, SWIFT

_SWIFT_OPTION = re.compile(
    r"model.*|.*dataset.*|(max_)?length|pa(cking|dding_free)|lora_.*|target_.*|(train|tuner)_type"
    r"|freeze_.*|modules_to_save|.*epochs|system|template|use_hf|loss_scale|load_from_cache_file"
    r"|merge_lora|report_to|truncation_strategy|lazy_tokenize|streaming|rlhf_type"
)
"""The options that `swift sft` has too. The others are Megatron-LM's."""


def read_megatron_swift(launch: LaunchCommand, files: JobFiles, builder: PlanBuilder) -> None:
    """Fill in a plan from a `megatron sft`, `megatron pt` or `megatron rlhf` command."""
    stated_size = infer_launch_size(launch, builder)
    config = files.get("fine-tuning")
    values: dict[str, Any] = {
        **MEGATRON_DEFAULTS,
        **(config.content if config else {}),
        **launch.options.consume_unread(),
    }
    # A converted checkpoint is named after its model.
    values.setdefault("model", values.pop("mcore_model", None) or values.get("load"))
    is_fp16 = str(values.pop("torch_dtype", "")) == "float16" or _is_on(values.get("fp16"))
    values["fp16" if is_fp16 else "bf16"] = True
    is_grpo = values.get("rlhf_type") == builder.values.get("training.objective", "grpo") == "grpo"
    grpo_names = list_grpo_options(SWIFT) if is_grpo else ()
    names = [name for name in values if _SWIFT_OPTION.fullmatch(name) or name in grpo_names]
    settings = TrackedSettings({name: values.pop(name) for name in names})
    options, grpo = to_megatron_options(values), ToolOptions(settings, SWIFT, builder)
    if is_grpo:
        settings.values.setdefault(SWIFT.option_names["vllm"], True)
        read_grpo_objective(grpo)
    read_parallel_sizes(options, builder)
    read_model(settings, replace(SWIFT.finetuning, has_lora=False), files, builder)
    read_objective(settings, SWIFT.finetuning, launch, files, builder)
    builder.may_resize = False
    read_megatron_job(options, stated_size, files, builder)
    if is_grpo:
        read_grpo_rollout(grpo, launch, has_global_batch=True)
    builder.set("training.tool", SWIFT.name)
    settings.report_unused(builder, report_unused_setting)
    launch.options.warn_about_unknown(builder)


def _is_on(value: object) -> bool:
    return str(value).lower() == "true"
